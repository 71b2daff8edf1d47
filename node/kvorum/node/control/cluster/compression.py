"""Compression of replicated blocks, applied per namespace while it is cost-effective.

Two things are measured: the share of bytes saved, and the bytes saved per CPU second. At one cent
per gigabyte in each direction between zones and four cents per core-hour, compression breaks even
at 1 MB/s. The threshold is much higher because the CPU has other work.

All streams share one thread, which bounds CPU use and mostly runs without the GIL.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from kvorum.core.fingerprint import Fingerprint
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.parsing.values import split_address
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import Snapshot
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import replication_pb2

if TYPE_CHECKING:
    from kvorum.offload import Offloader

SHARE_MIN: Final = 0.05
"""Minimum share of bytes saved, for a namespace and for a single part."""
SAVED_PER_S_MIN: Final = 16 << 20
"""Minimum bytes saved per CPU second."""
SAMPLE_BYTES: Final = 4 << 20
"""Payload between two evaluations of a namespace."""
SUSPEND_S_MIN: Final = 30.0
SUSPEND_S_MAX: Final = 1_800.0
Coded: TypeAlias = "tuple[CodedPart | None, ...]"
"""A block's compressed parts; None for a part that is sent uncompressed."""

CompressPart: TypeAlias = (
    "Callable[[memoryview, Sequence[int], Fingerprint, Offloader | None], CodedPart | None]"
)
"""Compresses a part with frames of these sizes; returns None if that saves too little."""

WIRE_CODECS: Final = (replication_pb2.WIRE_CODEC_ZSTD, replication_pb2.WIRE_CODEC_LOSSLESS)
"""The codecs that this release can encode and decode."""

_BLOCK_BYTES_MIN: Final = 4 << 10
"""Smaller blocks are not worth the 50 µs that it takes to pass one to the thread."""
_BLOCK_BYTES_MAX: Final = 64 << 20


class CodedPart(NamedTuple):
    """A compressed part.

    Attributes:
        codec: a `kvorum.v1.WireCodec` value.
        sizes: wire size of each frame; equal to the raw size if the frame is not compressed.
        data: the concatenated frames.
    """

    codec: int
    sizes: tuple[int, ...]
    data: bytes


class CompressionPolicy:
    """Decides whether to keep compressing one namespace. Pure.

    After a poor sample, compression is suspended with exponential backoff.
    """

    __slots__ = ("_backoff", "_payload_bytes", "_saved_bytes", "_suspended_until_s", "_took_s")

    def __init__(self) -> None:
        self._payload_bytes = 0
        self._saved_bytes = 0
        self._took_s = 0.0
        self._backoff = Backoff(SUSPEND_S_MIN, SUSPEND_S_MAX)
        self._suspended_until_s = 0.0

    def is_enabled(self, now_s: float) -> bool:
        """Return whether compression is currently enabled."""
        return now_s >= self._suspended_until_s

    def record(self, now_s: float, payload_bytes: int, saved_bytes: int, took_s: float) -> None:
        """Record the result for a block, which took `took_s` of CPU time."""
        self._payload_bytes += payload_bytes
        self._saved_bytes += saved_bytes
        self._took_s += took_s
        if self._payload_bytes < SAMPLE_BYTES:
            return
        is_effective = (
            self._saved_bytes >= SHARE_MIN * self._payload_bytes
            and self._saved_bytes >= SAVED_PER_S_MIN * self._took_s
        )
        if is_effective:
            self._backoff.reset()
        else:
            self._suspended_until_s = now_s + self._backoff.next_s()
        self._payload_bytes = self._saved_bytes = 0
        self._took_s = 0.0


class _Block(NamedTuple):
    sequence: int
    namespace: NamespaceId
    fingerprint: Fingerprint
    parts: Sequence[tuple[memoryview, Sequence[int]]]


class _Compressed(NamedTuple):
    parts: Coded
    took_s: float


class Compressor:
    """Compresses blocks for all replication streams. `mode` is the `pipe_compression` setting."""

    def __init__(self, mode: str, now_s: Callable[[], float] = time.monotonic) -> None:
        self._mode = mode
        self._now_s = now_s
        self._policies = defaultdict[NamespaceId, CompressionPolicy](CompressionPolicy)
        self._pool: ThreadPoolExecutor | None = None

    def applies_to(self, own: Member, peer: Member) -> bool:
        """Return whether the stream from `own` to `peer` should be compressed.

        Cross-zone traffic costs money, but on one machine compression costs more than it saves.
        """
        if self._mode != "auto":
            return self._mode == "on"
        is_near = peer.is_loopback or _host_of(peer) == _host_of(own)
        return peer.zone != own.zone and not is_near

    async def compress(
        self,
        driver: EngineClient,
        snapshots: Mapping[int, Snapshot],
        load_codec: Callable[[], CompressPart],
    ) -> dict[int, Coded]:
        """Return the blocks that shrank, keyed like `snapshots`. The reads must stay open.

        `load_codec` runs on the compression thread, and does not count as time spent compressing.
        """
        blocks = self._select(driver, snapshots)
        if not blocks:
            return {}
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, thread_name_prefix="compressor")
        loop = asyncio.get_running_loop()
        results = await loop.run_in_executor(
            self._pool, _compress, blocks, load_codec, driver.offloader
        )
        for block, (parts, took_s) in zip(blocks, results, strict=True):
            payload_bytes = sum(view.nbytes for view, _ in block.parts)
            saved_bytes = sum(
                view.nbytes - len(part.data)
                for (view, _), part in zip(block.parts, parts, strict=True)
                if part is not None
            )
            policy = self._policies[block.namespace]
            policy.record(self._now_s(), payload_bytes, saved_bytes, took_s)
        return {
            block.sequence: parts
            for block, (parts, _) in zip(blocks, results, strict=True)
            if any(parts)
        }

    async def close(self) -> None:
        """Wait for running compressions, which read the arena."""
        if self._pool is not None:
            await asyncio.to_thread(self._pool.shutdown)

    def _select(self, driver: EngineClient, snapshots: Mapping[int, Snapshot]) -> list[_Block]:
        """Select raw blocks of a suitable size from namespaces that compress well."""
        now_s, chosen = self._now_s(), []
        for sequence, snapshot in snapshots.items():
            namespace, extents = snapshot.block.namespace, snapshot.extents
            size = sum(extent.size for extent in extents)
            if not _BLOCK_BYTES_MIN <= size <= _BLOCK_BYTES_MAX or any(
                extent.codec for extent in extents
            ):
                continue
            if namespace not in self._policies:
                self._forget_deleted(driver)
            record = driver.record(namespace)
            if record is None or not self._policies[namespace].is_enabled(now_s):
                continue
            parts = [(driver.view(extent), extent.frame_sizes) for extent in extents]
            chosen.append(_Block(sequence, namespace, record.fingerprint, parts))
        return chosen

    def _forget_deleted(self, driver: EngineClient) -> None:
        for namespace in list(self._policies):
            record = driver.record(namespace)
            if record is None or record.deleted:
                del self._policies[namespace]


def _compress(
    blocks: Sequence[_Block], load_codec: Callable[[], CompressPart], offloader: Offloader | None
) -> list[_Compressed]:
    """Runs on the compression thread."""
    compress_part = load_codec()
    results = []
    for block in blocks:
        started_s = time.thread_time()
        parts = tuple(
            compress_part(view, frame_sizes, block.fingerprint, offloader)
            for view, frame_sizes in block.parts
        )
        results.append(_Compressed(parts, time.thread_time() - started_s))
    return results


def _host_of(member: Member) -> str:
    return split_address(member.address)[0]
