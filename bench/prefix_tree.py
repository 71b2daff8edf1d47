"""Request traces as prefix trees, the input of the eviction simulator.

A trace file (`.npz`) holds a tree of blocks and the last block of each request: `node_parent_delta`
(a block's parent is its index minus the delta; -1 is no parent), `leaf`, `ts_ms`, `input_len` in
tokens, and `meta`, a JSON object with `block_size` in tokens.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvorum.tools.plan.simulation import Runs

Array = NDArray[np.int64]
_FIELDS = ("meta", "node_parent_delta", "leaf", "ts_ms", "input_len")


@dataclass(frozen=True)
class Trace:
    """Requests in time order.

    Attributes:
        name: the file's stem.
        block_tokens: tokens per full block.
        parent: each block's parent, which has a smaller index; -1 for none.
        leaf: each request's last block; -1 for none.
        ts_ms: each request's arrival time.
        input_tokens: each request's prompt length.
    """

    name: str
    block_tokens: int
    parent: Array
    leaf: Array
    ts_ms: Array
    input_tokens: Array

    def __len__(self) -> int:
        return len(self.leaf)

    def part(self, start: int, stop: int) -> Trace:
        """Return the requests from `start` up to `stop`, over the same tree."""
        cut = slice(start, stop)
        return Trace(
            self.name,
            self.block_tokens,
            self.parent,
            self.leaf[cut],
            self.ts_ms[cut],
            self.input_tokens[cut],
        )


def load(path: Path) -> Trace:
    """Read a trace.

    Raises:
        ValueError: the file lacks a required field or is inconsistent.
    """
    with np.load(path, allow_pickle=False) as archive:
        missing = [name for name in _FIELDS if name not in archive.files]
        if missing:
            raise ValueError(f"{path} is not a block trace: missing {', '.join(missing)}")
        meta: dict[str, Any] = json.loads(bytes(archive["meta"]))
        delta, leaf, ts_ms, tokens = (archive[name].astype(np.int64) for name in _FIELDS[1:])
    parent = np.arange(len(delta), dtype=np.int64) - delta
    if not len(leaf) == len(ts_ms) == len(tokens):
        raise ValueError(
            f"{path}: leaf, ts_ms and input_len differ in length: {len(leaf)}, {len(ts_ms)}, "
            f"{len(tokens)}"
        )
    if (
        (delta <= 0).any()
        or (parent < -1).any()
        or (leaf < -1).any()
        or (leaf >= len(parent)).any()
    ):
        raise ValueError(f"{path}: a parent or leaf index is out of range")
    if (np.diff(ts_ms) < 0).any():
        raise ValueError(f"{path}: ts_ms is not in ascending order")
    return Trace(path.stem, int(meta["block_size"]), parent, leaf, ts_ms, tokens)


def coarsen(trace: Trace, factor: int) -> Trace:
    """Merge every `factor` blocks into one, dropping incomplete blocks."""
    depths = depth(trace.parent)
    new_of = np.full(len(depths), -1, np.int64)
    above: list[int] = []
    parent_of = trace.parent.tolist()
    for block, deep in enumerate(depths.tolist()):
        parent = parent_of[block]
        inherited = -1 if parent < 0 else int(new_of[parent])
        if deep % factor == 0:
            new_of[block] = len(above)
            above.append(inherited)
        else:
            new_of[block] = inherited
    leaf = np.where(trace.leaf >= 0, new_of[np.maximum(trace.leaf, 0)], -1)
    return Trace(
        f"{trace.name}/{factor}",
        trace.block_tokens * factor,
        np.asarray(above, np.int64),
        leaf,
        trace.ts_ms,
        trace.input_tokens,
    )


def depth(parent: Array) -> Array:
    """Return the length of each block's chain, including the block itself."""
    deep = np.ones(len(parent), np.int64)
    jump = parent.copy()
    # Pointer jumping: after n rounds, each block has counted up to 2 ** n blocks.
    while (live := np.flatnonzero(jump >= 0)).size:
        target = jump[live]
        deep[live] += deep[target]
        jump[live] = jump[target]
    return deep


def join(warm: Trace, measured: Trace) -> tuple[Trace, int]:
    """Concatenate two traces; return the result and the number of warm-up requests.

    The traces share blocks only if one tree is a prefix of the other. The second trace is shifted
    so that it starts no earlier than the first one ends.

    Raises:
        ValueError: the block sizes differ.
    """
    if warm.block_tokens != measured.block_tokens:
        raise ValueError(
            f"block size mismatch: {warm.block_tokens} tokens in the warm-up trace, "
            f"{measured.block_tokens} in the measured trace"
        )
    common = min(len(warm.parent), len(measured.parent))
    if np.array_equal(warm.parent[:common], measured.parent[:common]):
        parent = max(warm.parent, measured.parent, key=len)
        leaf = measured.leaf
    else:
        offset = len(warm.parent)
        moved = np.where(measured.parent >= 0, measured.parent + offset, -1)
        parent = np.concatenate([warm.parent, moved])
        leaf = np.where(measured.leaf >= 0, measured.leaf + offset, -1)
    end_ms = int(warm.ts_ms[-1]) if len(warm) else 0
    start_ms = int(measured.ts_ms[0]) if len(measured) else 0
    return (
        Trace(
            measured.name,
            measured.block_tokens,
            parent,
            np.concatenate([warm.leaf, leaf]),
            np.concatenate([warm.ts_ms, measured.ts_ms + max(0, end_ms - start_ms)]),
            np.concatenate([warm.input_tokens, measured.input_tokens]),
        ),
        len(warm),
    )


def runs(trace: Trace) -> Runs:
    """Group the trace's blocks into runs."""
    parent, count = trace.parent, len(trace.parent)
    deep = depth(parent)
    asked = trace.leaf >= 0
    leaves = trace.leaf[asked]
    partial = np.zeros(count, bool)
    partial[leaves[deep[leaves] * trace.block_tokens > trace.input_tokens[asked]]] = True
    # A run ends where a request ends, where the tree forks, and before a block that is not full.
    is_end = np.zeros(count, bool)
    is_end[leaves] = True
    has_parent = parent >= 0
    is_end |= np.bincount(parent[has_parent], minlength=count) > 1
    is_end[parent[partial & has_parent]] = True
    is_first = ~has_parent | is_end[np.maximum(parent, 0)]
    head = np.where(is_first, np.arange(count), parent)
    while not is_first[head].all():
        head = head[head]
    number = np.cumsum(is_first) - 1
    run_of = number[head]
    firsts = np.flatnonzero(is_first)
    above = parent[firsts]
    return Runs(
        parent=np.where(above >= 0, run_of[np.maximum(above, 0)], -1).tolist(),
        length=np.bincount(run_of, minlength=len(firsts)).tolist(),
        start=(deep[firsts] - 1).tolist(),
        is_partial=partial[firsts].tolist(),
        leaf=np.where(asked, run_of[np.maximum(trace.leaf, 0)], -1).tolist(),
        reach=np.where(asked, deep[np.maximum(trace.leaf, 0)], 0).tolist(),
    )


def working_set(trace: Trace) -> int:
    """Return the number of distinct blocks that the trace's requests use."""
    named = np.zeros(len(trace.parent), bool)
    named[trace.leaf[trace.leaf >= 0]] = True
    parent = trace.parent
    front = np.flatnonzero(named)
    while front.size:
        above = np.unique(parent[front])
        above = above[above >= 0]
        front = above[~named[above]]
        named[front] = True
    return int(named.sum())
