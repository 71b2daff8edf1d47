"""Runs the operations on a cluster, and checks that each took the path that its name says."""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

import numpy as np

from bench.host import cluster, engines, no_payload, node_setup, results, threads
from bench.host.cluster import HOME, REMOTE, Hosts, HostSettings
from bench.host.engines import Engine, Prompt
from bench.host.results import DISK_LOAD, LOCAL_LOAD, REMOTE_LOAD, STORE, Row
from bench.host.shapes import SHAPES
from kvorum.client.ops import tallies
from kvorum.core import limits

_MIB: Final = 1 << 20
_ARENA_FACTOR: Final = 1.2
"""The arena holds one batch of prompts and a margin, so the next batch evicts most of it."""
_DRIVES: Final = 4
_FLOW_BYTES_PER_S: Final = 16_000_000
"""Low enough that two cores can encrypt for some dozen flows."""
_VOCABULARY: Final = 100_000
_RETRIES: Final = 8
_ANNOUNCE_S: Final = 2.0
"""The time in which the member learns of a host's new blocks."""
_TALLY_S: Final = tallies.HOME_DELAY_S + 0.3
"""The time in which clients report the reads for which they have sent no request."""

_SHARES: Final = {
    STORE: {"shared_memory": (0.95, math.inf), "evicted": (0.5, math.inf), "written": (0.9, 1.5)},
    LOCAL_LOAD: {"shared_memory": (0.95, math.inf), "read": (0, 0.02), "network": (0, 0.02)},
    DISK_LOAD: {"shared_memory": (0.95, math.inf), "read": (0.5, 1.5), "network": (0, 0.02)},
    REMOTE_LOAD: {"shared_memory": (0.95, math.inf), "read": (0, 0.02), "network": (0.95, 1.5)},
}
"""The range of each of `_shares` in which an operation has taken its path."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """What to measure; see the command's flags."""

    shapes: Sequence[str]
    lengths: Sequence[int]
    operations: Collection[str]
    parts: Collection[str]
    real_bytes: int


def rows(selection: Selection) -> Iterator[Row]:
    """Yield each row once it has been measured."""
    threads.publish_names()
    engines.patch_device_copies()
    if results.BYTES in selection.parts:
        for name in selection.shapes:
            yield from _with_real_bytes(name, selection)
    if results.FLOWS in selection.parts and REMOTE_LOAD in selection.operations:
        yield from _flows(selection)
    if results.SERIAL in selection.parts and set(selection.operations) != {REMOTE_LOAD}:
        no_payload.patch_client()  # last, because it cannot be undone
        for name in selection.shapes:
            yield from _without_payload(name, selection)


def _with_real_bytes(name: str, selection: Selection) -> Iterator[Row]:
    is_remote = REMOTE_LOAD in selection.operations
    settings = HostSettings(
        count=1 + is_remote,
        arena_bytes=_arena_bytes(selection.real_bytes),
        drives=1,
        disk_bytes=max(4 * selection.real_bytes, 2 << 30),
    )
    with cluster.running(settings) as hosts, _Run(results.BYTES, name, hosts, selection) as run:
        home = run.start_engines(HOME, 1)
        remote = run.start_engines(REMOTE, 1) if is_remote else []
        tokens = _tokens_in(selection.real_bytes, name)
        run.warm_up(home, remote, tokens)
        yield from run.measure(home, remote, tokens, count=1)


def _without_payload(name: str, selection: Selection) -> Iterator[Row]:
    shape, lengths = SHAPES[name], selection.lengths
    # Every engine gets a prompt of the shortest length.
    batch_tokens = max(*lengths, shape.engines * min(lengths))
    batch_bytes = batch_tokens * shape.token_bytes
    settings = HostSettings(
        count=1,
        arena_bytes=_arena_bytes(batch_bytes),
        drives=_DRIVES,
        disk_bytes=8 << 40,
        environment={node_setup.NO_PAYLOAD: "1"},
    )
    with cluster.running(settings) as hosts, _Run(results.SERIAL, name, hosts, selection) as run:
        home = run.start_engines(HOME, shape.engines)
        run.warm_up(home, [], batch_tokens // 4 // shape.engines)
        for tokens in lengths:
            yield from run.measure(home, [], tokens, count=batch_tokens // tokens)


def _flows(selection: Selection) -> Iterator[Row]:
    settings = HostSettings(
        count=2,
        arena_bytes=4 * selection.real_bytes,  # so that a lack of room limits no copy
        environment={node_setup.FLOW_BYTES_PER_S: str(_FLOW_BYTES_PER_S)},
    )
    with cluster.running(settings) as hosts:
        for name in selection.shapes:
            with _Run(results.FLOWS, name, hosts, selection) as run:
                yield run.count_flows(_tokens_in(selection.real_bytes, name))


def _arena_bytes(batch_bytes: int) -> int:
    return math.ceil(_ARENA_FACTOR * batch_bytes / _MIB) * _MIB


def _tokens_in(size_bytes: int, name: str) -> int:
    return size_bytes // SHAPES[name].token_bytes


def _reduced(prompts: list[Prompt]) -> list[Prompt]:
    """Return the later half of several prompts. Of one, drop the tail, which is evicted first."""
    if len(prompts) > 1:
        return prompts[len(prompts) // 2 :]
    blocks = len(prompts[0]) // limits.BLOCK_TOKENS_DEFAULT
    return [prompts[0][: (blocks - blocks // 8) * limits.BLOCK_TOKENS_DEFAULT]]


class _Run(contextlib.ExitStack):
    """One shape in one part of the benchmark. It closes its engines."""

    def __init__(self, part: str, name: str, hosts: Hosts, selection: Selection) -> None:
        super().__init__()
        self._part = part
        self._name = name
        self._shape = SHAPES[name]
        self._hosts = hosts
        self._selection = selection
        self._random = np.random.default_rng(0)
        self._callers = self.enter_context(ThreadPoolExecutor(self._shape.engines, "scheduler"))

    def start_engines(self, host: int, count: int) -> list[Engine]:
        """Return new engines on a host."""
        started = []
        for _ in range(count):
            engine = Engine(
                self._name,
                self._shape,
                self._hosts.connector_options(host),
                has_payload=self._part != results.SERIAL,
            )
            self.callback(engine.close)
            started.append(engine)
        return started

    def warm_up(self, home: list[Engine], remote: list[Engine], tokens: int) -> None:
        """Open the connections, allocate the buffers, and fill the arenas' margins."""
        prompts = self._prompts(tokens, len(home))
        self._run(STORE, home, prompts)
        self._run(LOCAL_LOAD, home, prompts)
        if remote:
            self._run(REMOTE_LOAD, remote, prompts)
        self._hosts.wait_until_written()

    def measure(
        self, home: list[Engine], remote: list[Engine], tokens: int, count: int
    ) -> Iterator[Row]:
        """Store a batch that evicts an earlier one, and load both."""
        selected = self._selection.operations
        earlier, later = self._prompts(tokens, count), self._prompts(tokens, count)
        self._run(STORE, home, earlier)
        self._hosts.wait_until_written()
        stored = self._timed(STORE, home, later)
        if STORE in selected:
            yield stored
        if LOCAL_LOAD in selected or remote:
            loaded, in_arena = self._load_from_arena(home, later)
            if LOCAL_LOAD in selected:
                yield loaded
            if remote:
                yield self._timed(REMOTE_LOAD, remote, in_arena)
        if DISK_LOAD in selected:
            yield self._timed(DISK_LOAD, home, earlier)

    def _load_from_arena(
        self, home: list[Engine], prompts: list[Prompt]
    ) -> tuple[Row, list[Prompt]]:
        """Return a local load and its prompts, which are less if the node has evicted some."""
        row = self._timed(LOCAL_LOAD, home, prompts)
        for _ in range(_RETRIES):
            if not row["shares"]["read"]:
                break
            prompts = _reduced(prompts)
            row = self._timed(LOCAL_LOAD, home, prompts)
        return row, prompts

    def count_flows(self, tokens: int) -> Row:
        """Return the rate of one remote hit in units of one connection's rate."""
        [home], remote = self.start_engines(HOME, 1), self.start_engines(REMOTE, 1)
        prompts = self._prompts(tokens, 1)
        self._run(STORE, [home], prompts)
        time.sleep(_ANNOUNCE_S)
        before, started_s = self._hosts.counters(), time.monotonic()
        moved = self._run(REMOTE_LOAD, remote, prompts)
        seconds = time.monotonic() - started_s
        row = self._row(REMOTE_LOAD, prompts, moved, before)
        return row | {"flows": round(row["gb"] * 1e9 / seconds / _FLOW_BYTES_PER_S, 1)}

    def _prompts(self, tokens: int, count: int) -> list[Prompt]:
        blocks = max(tokens // limits.BLOCK_TOKENS_DEFAULT, 1)
        shape = (count, blocks * limits.BLOCK_TOKENS_DEFAULT)
        return list(self._random.integers(_VOCABULARY, size=shape, dtype=np.uint32))

    def _run(self, operation: str, callers: list[Engine], prompts: list[Prompt]) -> int:
        """Divide the prompts among engines that work at the same time; return the tokens moved."""

        def work(at: int) -> int:
            call = callers[at].store if operation == STORE else callers[at].load
            return sum(map(call, prompts[at :: len(callers)]))

        return sum(self._callers.map(work, range(len(callers))))

    def _timed(self, operation: str, callers: list[Engine], prompts: list[Prompt]) -> Row:
        """The CPU time includes the writes to the drives that follow the operation."""
        involved = (HOME, REMOTE) if operation == REMOTE_LOAD else (HOME,)
        pids, before = self._hosts.pids(involved), self._hosts.counters()
        cpu_before = threads.cpu_seconds(pids)
        moved = self._run(operation, callers, prompts)
        if operation in (STORE, REMOTE_LOAD):
            self._hosts.wait_until_written(involved[-1:])
        used = threads.since(cpu_before, threads.cpu_seconds(pids))
        if operation != STORE:
            time.sleep(_TALLY_S)
        row = self._row(operation, prompts, moved, before)
        return row | results.costs(used, row["gb"])

    def _row(
        self, operation: str, prompts: list[Prompt], moved: int, before: list[Counter[str]]
    ) -> Row:
        """Return what all rows have. `errors` says why a row's figures are not valid."""
        tokens = sum(map(len, prompts))
        size_bytes = tokens * self._shape.token_bytes
        changes = [new - old for old, new in zip(before, self._hosts.counters(), strict=True)]
        shares = _shares(operation, changes, size_bytes)
        errors = [f"moved {moved} of {tokens} tokens"] if moved != tokens else []
        for name, (least, most) in _SHARES[operation].items():
            if not least <= shares[name] <= most:
                errors.append(f"the share {name} is {shares[name]}, expected {least} to {most}")
        return {
            "part": self._part,
            "shape": self._name,
            "operation": operation,
            "prompt_tokens": len(prompts[0]),
            "gb": size_bytes / 1e9,
            "shares": shares,
            "errors": errors,
        }


def _shares(operation: str, changes: list[Counter[str]], size_bytes: int) -> dict[str, float]:
    """Return the share of an operation that the nodes counted on each path."""
    own = changes[REMOTE if operation == REMOTE_LOAD else HOME]
    read_bytes = own["bulk_shared_bytes_out"] + own["located_bytes"]
    counted = {
        "shared_memory": own["bulk_shared_bytes_in"] if operation == STORE else read_bytes,
        "written": own["cold_written_bytes"],
        "read": changes[HOME]["cold_read_bytes"],
        "network": changes[HOME]["bulk_bytes_out"],
    }
    shares = {name: value / size_bytes for name, value in counted.items()}
    if operation == STORE:
        shares["evicted"] = own["chilled_blocks"] / max(own["stored_blocks"], 1)
    return {name: round(share, 2) for name, share in shares.items()}
