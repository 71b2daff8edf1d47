"""Thrift: whether compressing a namespace's blocks for the way to a peer pays. Pure.

Two things are measured on the blocks themselves: the share of their bytes that is saved, and what a
second of processor time saves. Bytes between zones are dear: at one cent for a gigabyte in each
direction and four for an hour of a core, compressing and expanding pay from 1 MB a second on. The
bound is far above that, since the processor has other things to do.

Compressor: has blocks compressed for the pipes, in one thread, for as long as it pays.

Whoever bounds a processor's time bounds it here: all pipes of a node share the thread, which leaves
the interpreter's lock alone most of the time. What is compressed at once is what a pipe reads at
once.
"""

from __future__ import annotations

import asyncio
import importlib
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import NamespaceId, Snapshot
from kvorum.placement import Member, split_address
from kvorum.v1 import replication_pb2

if TYPE_CHECKING:
    from kvorum.core.fingerprint import Fingerprint
    from kvorum.node.replication.wire_codec import CodedPart

SHARE_MIN: Final = 0.05
"""Share of its bytes that compression must save of a namespace, and of a part."""
SAVED_PER_S_MIN: Final = 16 << 20
"""Bytes that a second of processor time must save."""
SAMPLE_BYTES: Final = 4 << 20
"""Payload after which a namespace is judged."""
REST_S_MIN: Final = 30.0
REST_S_MAX: Final = 1_800.0
Coded: TypeAlias = "tuple[CodedPart | None, ...]"
"""The parts of a block as they travel; None for one that travels as it is."""

WIRE_CODECS: Final = (replication_pb2.WIRE_CODEC_ZSTD, replication_pb2.WIRE_CODEC_LOSSLESS)
"""What this release compresses by, and expands."""

_BLOCK_BYTES_MIN: Final = 4 << 10
"""Smaller blocks cost more than they save: it takes some 50 µs to hand one to a thread."""
_BLOCK_BYTES_MAX: Final = 64 << 20


class CompressionPolicy:
    """What compression came to for one namespace, and whether to go on.

    One that does not pay is left alone, and tried again after a time that doubles.
    """

    __slots__ = ("_payload_bytes", "_rest_s", "_resting_until_s", "_saved_bytes", "_took_s")

    def __init__(self) -> None:
        self._payload_bytes = 0
        self._saved_bytes = 0
        self._took_s = 0.0
        self._rest_s = REST_S_MIN
        self._resting_until_s = 0.0

    def is_worth(self, now_s: float) -> bool:
        """Return whether to compress the next blocks."""
        return now_s >= self._resting_until_s

    def note(self, now_s: float, payload_bytes: int, saved_bytes: int, took_s: float) -> None:
        """Take in what became of some blocks, and judge once there is enough of them.

        Args:
            now_s: the time.
            payload_bytes: their size.
            saved_bytes: how much smaller they became.
            took_s: processor time that it took.
        """
        self._payload_bytes += payload_bytes
        self._saved_bytes += saved_bytes
        self._took_s += took_s
        if self._payload_bytes < SAMPLE_BYTES:
            return
        is_thrifty = (
            self._saved_bytes >= SHARE_MIN * self._payload_bytes
            and self._saved_bytes >= SAVED_PER_S_MIN * self._took_s
        )
        if is_thrifty:
            self._rest_s = REST_S_MIN
        else:
            self._resting_until_s = now_s + self._rest_s
            self._rest_s = min(2 * self._rest_s, REST_S_MAX)
        self._payload_bytes = self._saved_bytes = 0
        self._took_s = 0.0


class _Block(NamedTuple):
    sequence: int
    namespace: NamespaceId
    fingerprint: Fingerprint
    parts: Sequence[tuple[memoryview, Sequence[int]]]


class _Made(NamedTuple):
    parts: Coded
    took_s: float


class Compressor:
    """Compresses for all pipes of a node.

    Args:
        mode: a value of the setting `pipe_compression`.
        now_s: seconds of a clock that never runs backwards.
    """

    def __init__(self, mode: str, now_s: Callable[[], float] = time.monotonic) -> None:
        self._mode = mode
        self._now_s = now_s
        self._thrifts = defaultdict[NamespaceId, CompressionPolicy](CompressionPolicy)
        self._pool: ThreadPoolExecutor | None = None

    def serves(self, own: Member, peer: Member) -> bool:
        """Return whether the pipe from one member to another is to carry compressed blocks.

        Between zones bytes cost money; on one machine they cost less than compressing them.
        """
        if self._mode != "auto":
            return self._mode == "on"
        is_near = peer.is_loopback or _host_of(peer) == _host_of(own)
        return peer.zone != own.zone and not is_near

    async def compress(
        self, driver: AsyncDriver, snapshots: Mapping[int, Snapshot]
    ) -> dict[int, Coded]:
        """Return those blocks that became smaller, by the key that they have in `snapshots`.

        The reads must stay open until then.
        """
        blocks = self._chosen(driver, snapshots)
        if not blocks:
            return {}
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, thread_name_prefix="compressor")
        loop = asyncio.get_running_loop()
        made = await loop.run_in_executor(self._pool, _compress, blocks)
        for block, (parts, took_s) in zip(blocks, made, strict=True):
            payload_bytes = sum(view.nbytes for view, _ in block.parts)
            saved_bytes = sum(
                view.nbytes - len(part.data)
                for (view, _), part in zip(block.parts, parts, strict=True)
                if part is not None
            )
            thrift = self._thrifts[block.namespace]
            thrift.note(self._now_s(), payload_bytes, saved_bytes, took_s)
        return {
            block.sequence: parts
            for block, (parts, _) in zip(blocks, made, strict=True)
            if any(parts)
        }

    async def close(self) -> None:
        """Wait for what is under way: it reads the arena."""
        if self._pool is not None:
            await asyncio.to_thread(self._pool.shutdown)

    def _chosen(self, driver: AsyncDriver, snapshots: Mapping[int, Snapshot]) -> list[_Block]:
        """Return what is worth trying: raw blocks of some size, of namespaces where it pays."""
        now_s, chosen = self._now_s(), []
        for sequence, snapshot in snapshots.items():
            namespace, extents = snapshot.block.namespace, snapshot.extents
            size = sum(extent.size for extent in extents)
            if not _BLOCK_BYTES_MIN <= size <= _BLOCK_BYTES_MAX or any(
                extent.codec for extent in extents
            ):
                continue
            record = driver.record(namespace)
            if record is None or not self._thrifts[namespace].is_worth(now_s):
                continue
            parts = [(driver.view(extent), extent.frame_sizes) for extent in extents]
            chosen.append(_Block(sequence, namespace, record.fingerprint, parts))
        return chosen


def _compress(blocks: Sequence[_Block]) -> list[_Made]:
    """Compress blocks; takes the thread that it is called in."""
    coding: Any = importlib.import_module("kvorum.node.replication.wire_codec")
    made = []
    for block in blocks:
        begun_s = time.thread_time()
        parts = tuple(
            coding.compress_part(view, frame_sizes, block.fingerprint)
            for view, frame_sizes in block.parts
        )
        made.append(_Made(parts, time.thread_time() - begun_s))
    return made


def _host_of(member: Member) -> str:
    return split_address(member.address)[0]
