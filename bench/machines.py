"""Measures a shard's state machine: memory per manifest, time per command and longest pauses.

    python -m bench.machines [--manifests N] [--json]

Times are thread CPU time, which excludes other load on the host. Memory is resident memory.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from kvorum.consensus.machines import Kind, Proposal, ShardMachine
from kvorum.consensus.machines.shard.commands import (
    CommitItem,
    Condition,
    Ownership,
    encode_commit,
    slot_bits,
)
from tests import machine_lock

CLIENT = b"the-bench-client"
BATCH = 64
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


@dataclass
class Figures:
    """The results; all times are CPU time."""

    manifests: int
    bytes_each: float = 0.0
    apply_one_us: float = 0.0
    apply_batched_us: float = 0.0
    freeze_ms: float = 0.0
    snapshot_bytes: int = 0
    snapshot_s: float = 0.0
    snapshot_step_ms_max: float = 0.0
    apply_during_snapshot_ms_max: float = 0.0
    feed_ms_max: float = 0.0
    finish_ms: float = 0.0
    restore_s: float = 0.0
    digests_equal: bool = False


class Log:
    """Builds the commands of one session outside the timed section and applies them."""

    def __init__(self, machine: ShardMachine) -> None:
        self.machine = machine
        self.index = 2
        own = Ownership(1, 2, 3, slot_bits(range(16_384)))
        machine.apply(1, Proposal().command(Kind.OWN, own.encode()))
        opening = Proposal(client=CLIENT, deadline_ms=1_000)
        machine.apply(2, opening.command(Kind.OPEN_SESSION))

    def commit(self, items: int) -> bytes:
        """Return a commit of `items` new blocks, from a session with 100 commands outstanding."""
        self.index += 1
        sequence = self.index - 2
        proposal = Proposal(
            client=CLIENT, sequence=sequence, lowest=max(1, sequence - 100), stamp_ms=self.index,
            deadline_ms=self.index + 1_000,
        )  # fmt: skip
        return proposal.command(Kind.COMMIT, encode_commit(1, [_item() for _ in range(items)]))

    def timed(self, items: int) -> float:
        """Apply one commit; return its CPU seconds."""
        command = self.commit(items)
        return timed(lambda: self.machine.apply(self.index, command))


def _item() -> CommitItem:
    return CommitItem(
        7, os.urandom(64), Condition.IF_ABSENT, 0, os.urandom(32), 4 << 20, 1, 0b011, 5, 1, 9,
        os.urandom(16),
    )  # fmt: skip


def timed(call: Callable[[], object]) -> float:
    """Return the CPU seconds of a call."""
    begun = time.thread_time()
    call()
    return time.thread_time() - begun


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE_BYTES


def measure(manifests: int) -> Figures:
    """Fill a state machine, snapshot it during further commits, and restore the snapshot."""
    figures = Figures(manifests)
    machine = ShardMachine()
    log = Log(machine)
    gc.collect()
    gc.freeze()
    before = resident_bytes()
    batches = [log.timed(BATCH) for _ in range(manifests // BATCH)]
    figures.bytes_each = (resident_bytes() - before) / manifests
    figures.apply_batched_us = sum(batches) / manifests * 1e6
    singles = sorted(log.timed(1) for _ in range(10_000))
    figures.apply_one_us = singles[len(singles) // 2] * 1e6
    expected = machine.digest()
    chunks = _snapshot(log, figures)
    target = _restore(chunks, figures)
    figures.digests_equal = target.digest() == expected
    return figures


def _snapshot(log: Log, figures: Figures) -> list[bytes]:
    chunks: list[bytes] = []
    readers: list[Iterator[bytes]] = []
    figures.freeze_ms = timed(lambda: readers.append(log.machine.snapshot())) * 1e3
    steps, applies = [], []
    while True:
        count = len(chunks)
        steps.append(timed(lambda: chunks.extend(c for c in [next(readers[0], b"")] if c)))
        if len(chunks) == count:
            break
        applies.append(log.timed(16))
    figures.snapshot_bytes = sum(map(len, chunks))
    figures.snapshot_s = sum(steps)
    figures.snapshot_step_ms_max = max(steps) * 1e3
    figures.apply_during_snapshot_ms_max = max(applies) * 1e3
    return chunks


def _restore(chunks: list[bytes], figures: Figures) -> ShardMachine:
    target = ShardMachine()
    restoration = target.restore()
    feeds = [timed(partial(restoration.feed, chunk)) for chunk in chunks]
    figures.feed_ms_max = max(feeds) * 1e3
    figures.finish_ms = timed(restoration.finish) * 1e3
    figures.restore_s = sum(feeds) + figures.finish_ms / 1e3
    return target


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, prog="python -m bench.machines")
    parser.add_argument("--manifests", type=int, default=1_000_000)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    values = asdict(measure(arguments.manifests))
    if arguments.json:
        print(json.dumps(values))
        return
    for name, value in values.items():
        print(f"{name:<30} {value:,.3f}" if isinstance(value, float) else f"{name:<30} {value:,}")


if __name__ == "__main__":
    machine_lock.acquire()
    main()
