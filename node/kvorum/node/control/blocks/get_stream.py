"""Streams block parts from the arena to a gRPC caller without copying.

Each item is verified before its first byte is sent. Items are opened in batches of about 4 MiB and
released once gRPC has copied them, so a slow reader pins little memory and only for the duration of
its call.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from struct import unpack
from typing import Final, TypeAlias

from kvorum.core.checksum import verify
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import ChecksumError, NamespaceNotFoundError, OverloadedError
from kvorum.node.control.blocks.frame_packer import GetWriter, Send
from kvorum.node.control.rpc.proto_conversion import check_frame_range, miss_value
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.blocks import BeginReadBatch, CorruptPart, EndRead, PartSpan
from kvorum.node.engine.events.tiers import Cold
from kvorum.node.ipc.messages import PromoteCold
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

CopyAbsent: TypeAlias = "Callable[[dict[bytes, int]], Awaitable[None]]"
"""Copies blocks from other nodes, given their slots by key."""

_LOG: Final = logging.getLogger(__name__)

_CODING: Final = "kvorum.node.tiers.warm_codec"
_LOSSLESS: Final = 1  # `Codec.LOSSLESS`; the codecs are imported only when needed
_GRANTED_BYTES: Final = 4 << 20
_GRANTED_ITEMS_MAX: Final = 64
_KEPT_REASONS: Final = frozenset({Miss.FINGERPRINT, Miss.CHECKSUM})


class _Part:
    """The requested frames of one open part."""

    def __init__(self, span: PartSpan, item: cache_pb2.GetItem, data: memoryview) -> None:
        end = item.frame_end or len(span.frame_sizes)
        start = sum(span.frame_sizes[: item.frame_begin])
        checksums = unpack(f"<{len(span.frame_sizes)}I", span.frame_crc32c)
        self.group = span.group
        self.codec = span.codec
        self.frame_sizes = span.frame_sizes[item.frame_begin : end]
        self.frame_crc32c = checksums[item.frame_begin : end]
        self.data = data[start : start + sum(self.frame_sizes)]


class GetStream:
    """One `Get` call.

    `send` passes a frame to gRPC, which has copied the payload when it returns. `lease_broken`
    means that the reader's lease is from another incarnation of this node, so misses are reported
    as STALE_EPOCH. `is_compacted` means that nodes may have encoded blocks of `raw` namespaces.
    """

    def __init__(
        self,
        driver: EngineClient,
        namespace: NamespaceId,
        fingerprint_digest: bytes,
        send: Send,
        *,
        lease_broken: bool,
        is_compacted: bool = False,
    ) -> None:
        self._driver = driver
        self._namespace = namespace
        self._fingerprint_digest = fingerprint_digest
        self._send = send
        self._lease_broken = lease_broken
        self._is_compacted = is_compacted
        self._granted: set[int] = set()
        self._packed: set[int] = set()
        self._part_bytes = _GRANTED_BYTES

    async def run(
        self,
        items: Sequence[cache_pb2.GetItem],
        owned: Sequence[bool],
        copy_absent: CopyAbsent | None = None,
    ) -> None:
        """Send every item in order, and release all grants however the call ends.

        Items that this shard does not own are reported as STALE_EPOCH.

        Raises:
            InvalidArgumentError: a frame range exceeds its part.
        """
        writer = GetWriter(self._send_and_release)
        try:
            for batch in self._batches(len(items)):
                if copy_absent is not None:
                    blocks = [items[index].block for index in batch if owned[index]]
                    await copy_absent({block.key: block.slot for block in blocks})
                answers = await self._begin(items, owned, batch)
                for index in batch:
                    span = answers.get(index, Miss.STALE_EPOCH)
                    await self._send_item(writer, index, items[index], span)
                self._packed.update(self._granted)
            await writer.flush()
        finally:
            for grant_id in self._granted:
                self._driver.post(EndRead(grant_id))

    def _batches(self, count: int) -> Iterator[range]:
        """Split the items into batches of about 4 MiB, estimated from the last part's size."""
        start = 0
        while start < count:
            size = max(_GRANTED_BYTES // self._part_bytes, 1)
            end = min(start + min(size, _GRANTED_ITEMS_MAX), count)
            yield range(start, end)
            start = end

    async def _begin(
        self, items: Sequence[cache_pb2.GetItem], owned: Sequence[bool], batch: range
    ) -> dict[int, PartSpan | Miss]:
        indices = [index for index in batch if owned[index]]
        try:
            answers = await self._open_reads(items, indices)
            cold = [index for index, reply in answers.items() if isinstance(reply, Cold)]
            if cold:
                keys = tuple({items[index].block.key: None for index in cold})
                await self._promote(keys)
                answers |= await self._open_reads(items, cold)
        except NamespaceNotFoundError:
            if not self._lease_broken:
                raise
            return {}  # the restarted node does not know the namespace yet: all STALE_EPOCH
        # A block that is still cold was not read in time.
        return {i: Miss.OFFLOADED if isinstance(a, Cold) else a for i, a in answers.items()}

    async def _promote(self, keys: tuple[bytes, ...]) -> None:
        """Read cold blocks. An overloaded data process results in a miss, not an error."""
        try:
            await self._driver.apply(PromoteCold(self._namespace, keys))
        except OverloadedError as error:
            _LOG.debug("cold block promotion skipped: %s", error)

    async def _open_reads(
        self, items: Sequence[cache_pb2.GetItem], indices: Sequence[int]
    ) -> dict[int, PartSpan | Miss | Cold]:
        wanted = [items[index] for index in indices]
        reply = await self._driver.apply(
            BeginReadBatch(
                self._namespace,
                self._fingerprint_digest,
                [(item.block.key, item.part, item.group) for item in wanted],
            )
        )
        if reply.grant_id:
            self._granted.add(reply.grant_id)
        for span in reply.answers:
            if isinstance(span, PartSpan):
                self._part_bytes = span.size
        return dict(zip(indices, reply.answers, strict=True))

    async def _send_item(
        self, writer: GetWriter, index: int, item: cache_pb2.GetItem, span: PartSpan | Miss
    ) -> None:
        if isinstance(span, Miss):
            await self._send_miss(writer, index, span)
            return
        check_frame_range(index, item, len(span.frame_sizes))
        part = _Part(span, item, self._driver.span(span.offset, span.size))
        may_decode = self._is_compacted and part.codec == _LOSSLESS
        if may_decode:
            # The result gets new checksums, so the verified bytes must not change. The decoding
            # thread may also outlive the read grant.
            part.data = memoryview(bytes(part.data))
        try:
            verify(part.data, part.frame_sizes, part.frame_crc32c)
        except ChecksumError:
            key = item.block.key
            self._driver.post(CorruptPart(self._namespace, key, item.part, span.group, span.offset))
            await self._send_miss(writer, index, Miss.CHECKSUM)
            return
        if may_decode:
            await self._undo_compaction(part)
        header = cache_pb2.ItemHeader(
            frame_sizes=part.frame_sizes,
            frame_crc32c=part.frame_crc32c,
            group=part.group,
            codec=part.codec,
        )
        await writer.write(index, header, part.data)

    async def _undo_compaction(self, part: _Part) -> None:
        """Decode a part of a `raw` namespace, whose readers need not have a decoder."""
        record = self._driver.record(self._namespace)
        if record is None or record.policy.codec not in (0, CodecPolicy.RAW.number):
            return
        raw = await asyncio.to_thread(
            lambda: importlib.import_module(_CODING).decode_part(
                record.fingerprint, part.data, part.frame_sizes, self._driver.offloader
            )
        )
        if raw is not None:  # otherwise a client stored these bytes, and gets them back
            part.data, part.frame_sizes, part.frame_crc32c = raw
            part.codec = 0

    async def _send_miss(self, writer: GetWriter, index: int, miss: Miss) -> None:
        if self._lease_broken and miss not in _KEPT_REASONS:
            miss = Miss.STALE_EPOCH
        header = cache_pb2.ItemHeader(miss=miss_value(miss))
        await writer.write_empty(cache_pb2.GetChunk(item=index, header=header))

    async def _send_and_release(self, frame: Frame[cache_pb2.GetResponse]) -> None:
        """Send a frame and release the batches that it completes."""
        await self._send(frame)
        for grant_id in self._packed:
            self._granted.discard(grant_id)
            self._driver.post(EndRead(grant_id))
        self._packed.clear()
