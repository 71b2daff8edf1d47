"""Hits against stored bytes, for each value of vLLM's `--prefix-cache-retention-interval`.

It replays a trace in the format of `prefix_tree`. The connector's own planning chooses each
request's checkpoints, and the cache is a model; bench/README.md has its assumptions.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

import click
import numpy as np
from numpy.typing import NDArray

from bench import prefix_tree
from bench.prefix_tree import Array, Trace
from kvorum.client.engines.vllm.formats.row_names import RowGrid, RowGroup
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.formats.row_saves import RowSaves
from kvorum.client.engines.vllm.formats.stored_rows import StoredRows
from kvorum.client.engines.vllm.request_state import Lookup, RequestState
from tests import machine_lock

_FULL: Final = 0
_SPARSE: Final = 1
_STEP_TOKENS: Final = 8_192
"""`--max-num-batched-tokens`."""
_UNUSED: Final[Any] = None
INTERVALS: Final = (0, 32_768, 4_096, 1_024, None)


class Shape(NamedTuple):
    """A model's 16-bit KV over all ranks, as `kvorum plan` derives it from its configuration.

    Attributes:
        token_bytes: in the layers with full attention.
        row_tokens: with windows, as for `--block-size 64`, the resolution of the agent trace.
        sparse_row_bytes: of a row of its windows, or of its state; 0 if it has neither.
        window_tokens: 0 for recurrent state.
    """

    token_bytes: int
    row_tokens: int
    sparse_row_bytes: int
    window_tokens: int = 0


SHAPES: Final = {
    "gpt-oss-120b": Shape(36_864, 64, 64 * 36_864, window_tokens=128),
    "gemma-4-31b": Shape(81_920, 64, 64 * 819_200, window_tokens=1_024),
    "qwen3.5-27b": Shape(65_536, 784, 153_944_064),
}


class Result(NamedTuple):
    """The share of prompt tokens that hit, and all bytes that were written to the cache."""

    hit_ratio: float
    stored_bytes: int


class LruCache:
    """Evicts all that the oldest request was the last to use.

    An item is a kind of run, and the trace's block that has the run's last token.
    """

    PACK, TAIL, SPARSE = range(3)

    def __init__(self, trace: Trace, item_bytes: Sequence[int], capacity_bytes: float) -> None:
        self.stored_bytes = 0
        self._item_bytes = item_bytes
        self._capacity_bytes = capacity_bytes
        self._last_use = np.zeros((len(item_bytes), len(trace.parent)), np.int64)
        self._bytes_by_last_use = np.zeros(len(trace) + 2, np.int64)
        self._now = self._oldest = 1
        self._evicted_bytes = 0

    def has(self, kind: int, blocks: Array) -> bytes:
        """Return a byte for each item: 1 if it is cached, and otherwise 0."""
        return (self._last_use[kind][blocks] >= self._oldest).tobytes()

    def use(self, kind: int, blocks: Array) -> None:
        """Renew distinct items, and store those that are missing."""
        size_bytes, last_use = self._item_bytes[kind], self._last_use[kind][blocks]
        self.stored_bytes += size_bytes * int(np.count_nonzero(last_use < self._oldest))
        np.subtract.at(self._bytes_by_last_use, last_use, size_bytes)
        self._bytes_by_last_use[self._now] += size_bytes * len(blocks)
        self._last_use[kind][blocks] = self._now

    def end_request(self) -> None:
        """Evict down to the capacity."""
        while self.stored_bytes - self._evicted_bytes > self._capacity_bytes:
            self._evicted_bytes += int(self._bytes_by_last_use[self._oldest])
            self._oldest += 1
        self._now += 1


class Engine:
    """Looks prompts up and saves them, without a prefix cache of its own."""

    def __init__(
        self, trace: Trace, shape: Shape, interval: int | None, capacity_bytes: float
    ) -> None:
        tokens = self._row_tokens = shape.row_tokens
        groups = {_FULL: RowGroup(tokens, is_sparse=False, extra_rows=0)}
        if shape.sparse_row_bytes:
            groups[_SPARSE] = RowGroup(tokens, is_sparse=True, extra_rows=0)
        self._window_rows = max(1, -(-shape.window_tokens // tokens))
        self._grid = RowGrid(groups, windows={_SPARSE: self._window_rows})
        has_state = bool(shape.sparse_row_bytes and not shape.window_tokens)
        self._saves_each_step = has_state and interval is None
        model = RowModel(1, 0, [_SPARSE] if has_state else [], retention_tokens=interval)
        self._saves = RowSaves(self._grid, model, _UNUSED)
        self._request = SimpleNamespace(num_prompt_tokens=0, shared_prefix_boundary=0)
        self._state = RequestState[StoredRows](cast("Any", self._request), 0, 0, 0, _UNUSED, 0.0)
        self._pack_rows = self._grid.pack_rows[_FULL]
        self._block_tokens = trace.block_tokens
        row_bytes = tokens * shape.token_bytes
        sizes = (self._pack_rows * row_bytes, row_bytes, shape.sparse_row_bytes)
        self.cache = LruCache(trace, sizes, capacity_bytes)

    def serve(self, chain: NDArray[np.int32]) -> int:
        """Return the tokens that hit of a prompt with these blocks."""
        cache, tokens, pack_rows = self.cache, self._row_tokens, self._pack_rows
        prompt_tokens = len(chain) * self._block_tokens
        last_tokens = np.arange(tokens - 1, prompt_tokens, tokens)
        rows = chain[last_tokens // self._block_tokens].astype(np.int64)
        packs = rows[pack_rows - 1 :: pack_rows]
        leading = _leading(cache.has(cache.PACK, packs)) * pack_rows
        leading += _leading(cache.has(cache.TAIL, rows[leading : leading + pack_rows - 1]))
        hit = self._last_window(rows[:leading]) if self._grid.sparse else leading
        ends = self._checkpoints(prompt_tokens, leading, hit * tokens)
        cache.use(cache.PACK, packs)
        if tails := {row.number for end in ends for row in self._grid.tail(end)}:
            cache.use(cache.TAIL, rows[list(tails)])
        if self._grid.sparse:
            is_used = np.zeros(len(rows), bool)
            for end in (hit * tokens, *ends):
                numbers = self._grid.numbers(_SPARSE, end)
                is_used[numbers.start : numbers.stop] = True
            cache.use(cache.SPARSE, rows[is_used])
        cache.end_request()
        return hit * tokens

    def _last_window(self, rows: Array) -> int:
        """Return the number of rows up to the end of the last whole window or state."""
        present = self.cache.has(self.cache.SPARSE, rows)
        start = present.rfind(b"\1" * self._window_rows)
        return start + self._window_rows if start >= 0 else _leading(present)

    def _checkpoints(self, prompt_tokens: int, leading_rows: int, hit_tokens: int) -> list[int]:
        grid, window = self._grid, self._grid.window(hit_tokens)
        packed_rows = leading_rows - leading_rows % self._pack_rows
        found = StoredRows(grid, {}, {_FULL: leading_rows}, {_FULL: packed_rows})
        found.windows = {hit_tokens: window}
        found.sparse = {row: [] for row in window}
        self._request.num_prompt_tokens = prompt_tokens + 1  # the trace omits its last tokens
        self._state.lookup = Lookup(found, _UNUSED, 0.0, 0, _UNUSED)
        self._saves.plan_checkpoints(self._state, hit_tokens, ())
        ends = self._state.checkpoints.ends
        if self._saves_each_step:  # vLLM offers these states, so they are not planned
            step = grid.round_down(_STEP_TOKENS)
            ends += range(hit_tokens + step, prompt_tokens, step)
        return ends


def _leading(present: bytes) -> int:
    return (present + b"\0").find(0)


def chains_of(trace: Trace) -> list[NDArray[np.int32]]:
    """Return the whole blocks of each request."""
    parent, depth = trace.parent.tolist(), prefix_tree.depth(trace.parent)
    first_request = [-1] * len(parent)
    chains: list[NDArray[np.int32]] = []
    for leaf in trace.leaf.tolist():
        new, block = [], leaf
        while block >= 0 and first_request[block] < 0:
            first_request[block] = len(chains)
            new.append(block)
            block = parent[block]
        chain = np.array(new[::-1], np.int32)
        if block >= 0:
            chain = np.concatenate([chains[first_request[block]][: depth[block]], chain])
        chains.append(chain)
    counts = trace.input_tokens // trace.block_tokens
    return [chain[:count] for chain, count in zip(chains, counts, strict=True)]


def replay(trace: Trace, chains: Sequence[NDArray[np.int32]], engine: Engine) -> Result:
    """Serve all requests, one at a time."""
    hit_tokens = sum(map(engine.serve, chains))
    return Result(hit_tokens / max(1, int(trace.input_tokens.sum())), engine.cache.stored_bytes)


def measure(trace: Trace, models: Sequence[str], capacity_bytes: int) -> Iterator[dict[str, Any]]:
    """Yield a row for each model and interval. In `ideal`, only full attention has any KV."""
    chains = chains_of(trace)
    for model in models:
        shape = SHAPES[model]
        ideal = Shape(shape.token_bytes, trace.block_tokens, sparse_row_bytes=0)
        for name, own, interval in [("ideal", ideal, 0), *((str(x), shape, x) for x in INTERVALS)]:
            row: dict[str, Any] = {"model": model, "interval": name}
            for cache, limit in (("unlimited", np.inf), ("lru", capacity_bytes)):
                row[cache] = replay(trace, chains, Engine(trace, own, interval, limit))._asdict()
            yield row


@click.command()
@click.option(
    "--trace", "path", required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option("--model", "models", multiple=True, type=click.Choice(SHAPES), help="Default: all.")
@click.option("--cache-gib", default=512, type=click.IntRange(1), help="Size of the LRU cache.")
@click.option("--json", "as_json", is_flag=True, help="Print an object on each line.")
def main(path: Path, models: Sequence[str], cache_gib: int, *, as_json: bool) -> None:
    """Print the hit ratio and the stored bytes, with an unlimited cache and with an LRU cache."""
    try:
        trace = prefix_tree.load(path)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    models = models or list(SHAPES)
    if trace.block_tokens > (shortest := min(SHAPES[model].row_tokens for model in models)):
        raise click.UsageError(
            f"the trace's blocks have {trace.block_tokens} tokens: expected at most {shortest}"
        )
    for row in measure(trace, models, cache_gib << 30):
        cells = (
            f"{cache}: {row[cache]['hit_ratio']:6.2%} {row[cache]['stored_bytes'] / 1e12:7.2f} TB"
            for cache in ("unlimited", "lru")
        )
        text = f"{row['model']:<13}{row['interval']:>6}  {'  '.join(cells)}"
        click.echo(json.dumps(row) if as_json else text)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
