"""Blocks of any shape, with their bytes, for the tests of the tiers."""

from __future__ import annotations

import asyncio
import hashlib
import mmap
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.tiers.cold.segments.io import LOCK_FILE
from kvorum.node.tiers.cold.segments.retention import LossListener
from kvorum.node.tiers.cold.segments.store import SegmentStore
from kvorum.node.tiers.cold.segments.threads import IoThreads
from kvorum.node.tiers.settings import SegmentSettings

MIB = 1 << 20
SPACE = NamespaceId("default", "ns")
DIGEST = b"\7" * 64


def payload(number: int, size: int) -> bytes:
    """Return bytes that are unique to this number and size."""
    seed = hashlib.sha256(f"{number} {size}".encode()).digest()
    return (seed * (size // len(seed) + 1))[:size]


def block(
    number: int, sizes: Sequence[Sequence[int]] = ((65_536,),), **fields: Any
) -> tuple[ReplicaBlock, list[memoryview]]:
    """Return a block and its parts, in memory that is aligned for direct I/O."""
    parts, checksums = [], []
    for part, frames in enumerate(sizes):
        size = sum(frames)
        memory = memoryview(mmap.mmap(-1, max(size, 1)))[:size]
        memory[:] = payload(number * 1_000 + part, size)
        parts.append(memory)
        checksums.append(frame_checksums(memory, frames))
    made: dict[str, Any] = {
        "namespace": SPACE,
        "fingerprint_digest": DIGEST,
        "key": hashlib.sha3_512(f"key {number}".encode()).digest(),
        "parent": hashlib.sha3_512(f"parent {number}".encode()).digest(),
        "index": number % 16,
        "slot": number % 16_384,
        "group": number + 1,
        "clock": (number + 1) << 16,
        "stored_ms": 1_700_000_000_000 + number,
        "overwrite": False,
        "frame_sizes": tuple(map(tuple, sizes)),
        "frame_crc32c": tuple(checksums),
    }
    return ReplicaBlock(**(made | fields)), parts


def empty_like(parts: Sequence[memoryview]) -> list[memoryview]:
    """Aligned memory of the same sizes, filled with something else."""
    made = []
    for part in parts:
        memory = memoryview(mmap.mmap(-1, max(part.nbytes, 1)))[: part.nbytes]
        memory[:] = b"\xee" * part.nbytes
        made.append(memory)
    return made


async def read_one(
    store: SegmentStore, handle: int, made: ReplicaBlock, parts: Sequence[memoryview]
) -> None:
    """Read one block, and raise its error if there is one."""
    [answer] = await store.read([(handle, made, parts)])
    if answer is not None:
        raise answer


class StoreWithThreads(SegmentStore):
    """A store without a `Drive`, which would own its directory and threads."""

    def __init__(self, settings, now_ms, on_lost):
        settings.directory.mkdir(parents=True, exist_ok=True)
        (settings.directory / LOCK_FILE).touch()
        super().__init__(
            settings, now_ms, LossListener(on_lost, on_lost, lambda _: None), IoThreads(4)
        )

    async def close(self):
        await super().close()
        self._threads.close()


@dataclass(slots=True)
class OpenStore:
    """A segment store, with the blocks that it restored at startup and the handles lost since."""

    store: SegmentStore
    offered: dict[int, ReplicaBlock] = field(default_factory=dict)
    lost: list[int] = field(default_factory=list)

    async def write(self, *numbers: int, size: int = 65_536) -> list[int]:
        """Write blocks of one part and one frame; return their handles."""
        answers = await self.store.write([block(number, ((size,),)) for number in numbers])
        assert [one for one in answers if isinstance(one, KvorumError)] == []
        return [one for one in answers if isinstance(one, int)]

    async def read(self, handle: int, number: int, size: int = 65_536) -> bytes:
        """Read such a block."""
        made, parts = block(number, ((size,),))
        target = empty_like(parts)
        await read_one(self.store, handle, made, target)
        return bytes(target[0])

    def numbers(self) -> set[int]:
        """The blocks that were offered, by the number that they were made from."""
        return {one.group - 1 for one in self.offered.values()}


async def open_cold_store(
    directory: Path, *, refuse: Sequence[int] = (), **settings: Any
) -> OpenStore:
    """Open the directory as a starting node does; blocks numbered in `refuse` are not restored."""
    given = {"bytes_max": 64 * MIB, "segment_bytes": 4 * MIB, "compact_bytes_s": 0} | settings
    lost: list[int] = []
    offered: dict[int, ReplicaBlock] = {}

    def offer(rows: ColdRows) -> list[bool]:
        made = [rows.block(position) for position in range(len(rows.keys))]
        answers = [one.group - 1 not in refuse for one in made]
        pairs = zip(rows.handles, made, answers, strict=True)
        offered.update((handle, one) for handle, one, is_taken in pairs if is_taken)
        return answers

    store = StoreWithThreads(SegmentSettings(directory=directory, **given), lambda: 1, lost.extend)
    await store.start()
    await store.restore(offer)
    return OpenStore(store, offered, lost)


def crash(opened: OpenStore) -> None:
    """Release the directory as a killed process does, without any further write."""
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()
    opened.store._threads.close()
    for thread in opened.store._threads._threads:
        thread.join()
