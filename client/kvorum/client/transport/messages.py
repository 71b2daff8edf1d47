"""Lookup and store requests and responses, independent of the transport that carries them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, NamedTuple, Self

from kvorum.client.buffers.shm import ShmLocations, StagingArea
from kvorum.client.buffers.sources import Source, checksums
from kvorum.client.metadata import ClusterMetadata
from kvorum.client.policy import Consistency
from kvorum.client.results import NodeLease
from kvorum.client.transport.rpc import namespace_ref, request_context
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.core.miss_reason import MissReason
from kvorum.core.runs import split_rows
from kvorum.v1 import bulk, cache_pb2, common_pb2
from kvorum.v1.bulk import PutItem
from kvorum.v1.bulk.frame_sizes import CRC_BYTES
from kvorum.v1.frames import Frame
from kvorum.v1.put_chunking import pack

_NEW: Final = tuple.__new__  # skips the NamedTuple constructor


class LookupQuery(NamedTuple):
    """One lookup request.

    Attributes:
        keys: block keys in prompt order, in whole segments except the last.
        mode: side effects on the node.
        successors: the first key after each segment, for `RETAIN` and `ANNOUNCE`.
        quiet: whether the client needs no response.
        is_partial: whether segments are omitted or other nodes are queried too. Shared-memory
            locations would then be unused, and the node would count them as reads.
    """

    meta: ClusterMetadata
    keys: tuple[bytes, ...]
    lease_ms: int
    consistency: Consistency = Consistency.LINEARIZABLE
    mode: LookupMode = LookupMode.USE
    successors: tuple[bytes, ...] = ()
    quiet: bool = False
    is_partial: bool = False

    @classmethod
    def of(
        cls,
        meta: ClusterMetadata,
        chain: Chain,
        lease_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Self:
        """Return the lookup of a prompt, up to `LOOKUP_BLOCKS_MAX` blocks."""
        keys, size, lease_ms = chain.keys, meta.segment_blocks, round(lease_s * 1000)
        if len(keys) <= size or chain.independent:
            return cls(meta, keys, lease_ms, consistency)
        mode = LookupMode.USE if meta.strong else LookupMode.PEEK
        keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return cls(meta, keys, lease_ms, consistency, mode)

    def for_node(self, node: str, spans: Sequence[Span]) -> Self:
        """Return the request for one node: only the segments that it is a replica of."""
        keys: list[bytes] = []
        successors: list[bytes] = []
        for span in spans:
            if node in span.replicas:
                keys += self.keys[span.begin : span.end]
                successors += self.keys[span.end : span.end + 1]
        return self._replace(
            keys=tuple(keys),
            is_partial=len(keys) < len(self.keys),
            lease_ms=0 if self.mode is LookupMode.PEEK else self.lease_ms,
            successors=tuple(successors) if self.mode > LookupMode.PEEK else (),
        )

    def message(self) -> cache_pb2.LookupRequest:
        """Return the gRPC message."""
        meta = self.meta
        return cache_pb2.LookupRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            keys=self.keys,
            lease_ms=self.lease_ms,
            describe=self.mode <= LookupMode.PEEK,
            consistency=self.consistency.number,
            mode=cache_pb2.LookupMode.ValueType(self.mode),
            successor_keys=self.successors,
        )


class BlockInfo(NamedTuple):
    """One node's report on one block; `miss` is None if it holds the block."""

    miss: MissReason | None
    group: int = 0
    size_bytes: int = 0
    parts: int = 0
    zones: tuple[str, ...] = ()


class LookupResponse(NamedTuple):
    """One node's response to a lookup.

    Attributes:
        blocks: one entry per key; None where the node neither owns nor has the block.
        located: set if the node shares its memory and holds all blocks.
        present: after `RETAIN`, the number of blocks retained.
    """

    blocks: Sequence[BlockInfo | None]
    lease: NodeLease | None
    transport: str
    staleness_s: float = 0.0
    located: ShmLocations | None = None
    present: int = 0


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive blocks with the same replicas, nearest first.

    `cache` names the first of them if it is an edge node or a mirror, whose misses and failures say
    nothing about why a block is missing.
    """

    begin: int
    end: int
    replicas: tuple[str, ...]
    cache: str | None = None


class PutContext(NamedTuple):
    """Parameters shared by all requests of one store. The source starts at `first_block`."""

    meta: ClusterMetadata
    part: int
    writer: str
    overwrite: bool
    first_block: int
    attempt: WriteAttempt | None = None

    def _writer(self, indices: Sequence[int]) -> str:
        """Return a request's write ID if it can have one, else the name of the writer."""
        if self.attempt is None or not self.meta.strong or self.meta.fingerprint.parts > 1:
            return self.writer
        return self.attempt.next_id(indices) or self.writer

    async def open_message(
        self, chain: Chain, source: Source, indices: Sequence[int]
    ) -> Frame[cache_pb2.PutRequest]:
        """Return the first gRPC message of a put, with the blocks' checksums."""
        items = []
        for index in indices:
            items.append(self._item(chain, source, index))
            await asyncio.sleep(0)  # checksumming must not delay concurrent lookups
        return self._opening(items, indices)

    def blocking_open_message(
        self, chain: Chain, source: Source, indices: Sequence[int]
    ) -> Frame[cache_pb2.PutRequest]:
        """Like `open_message`, for a thread."""
        return self._opening([self._item(chain, source, index) for index in indices], indices)

    def _opening(
        self, items: Sequence[cache_pb2.PutItem], indices: Sequence[int]
    ) -> Frame[cache_pb2.PutRequest]:
        condition = (
            cache_pb2.PUT_CONDITION_OVERWRITE
            if self.overwrite
            else cache_pb2.PUT_CONDITION_IF_ABSENT
        )
        opening = cache_pb2.PutOpen(
            context=request_context(self.meta.map_digest),
            namespace=namespace_ref(self.meta.namespace, self.meta.fingerprint_digest),
            items=items,
            condition=condition,
            writer=self._writer(indices),
        )
        return Frame(cache_pb2.PutRequest(open=opening))

    def _item(self, chain: Chain, source: Source, index: int) -> cache_pb2.PutItem:
        position = index - self.first_block
        sizes = source.frame_sizes(position)
        return cache_pb2.PutItem(
            block=common_pb2.BlockRef(key=chain.keys[index], slot=chain.slot(index)),
            parent=chain.parent(index),
            index=0 if chain.independent else index,
            part=self.part,
            parts=self.meta.fingerprint.parts,
            frame_sizes=sizes,
            frame_crc32c=checksums(source.runs(position), sizes),
            codec=source.codec,
        )

    def batch(
        self,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        handle: int,
        sent: Callable[[int], None],
    ) -> PutBatch:
        """Return the blocks as a bulk batch."""
        items, runs = [], []
        part, parts, first = self.part, self.meta.fingerprint.parts, self.first_block
        size, codec, segment, slot = self.meta.segment_blocks, source.codec, -1, 0
        for index in indices:
            if index // size != segment:
                segment, slot = index // size, slot_of(chain.keys[index - index % size])
            sizes = source.frame_sizes(index - first)
            pieces = source.runs(index - first)
            parent, depth = chain.parent(index), 0 if chain.independent else index
            key, total = chain.keys[index], sum(sizes)
            item = (key, parent, depth, slot, part, parts, sizes, b"", 0, codec, 0, total)
            items.append(_NEW(PutItem, item))
            runs.append(pieces)
        condition = bulk.OVERWRITE if self.overwrite else bulk.IF_ABSENT
        return PutBatch(
            items, runs, self._writer(indices), condition, handle, sent, not self.meta.strong
        )

    def payload(
        self, source: Source, indices: Sequence[int]
    ) -> Iterator[Frame[cache_pb2.PutRequest]]:
        """Return the gRPC messages that carry the blocks' bytes."""
        return pack(split_rows(source.runs(index - self.first_block)) for index in indices)


@dataclass(slots=True)
class PutBatch:
    """The items of one bulk PUT or COMMIT, with the caller's buffers for each in `runs`.

    Offsets and checksums are filled in on sending. `sent` receives the number of bytes sent.
    """

    items: Sequence[PutItem]
    runs: Sequence[Sequence[memoryview]]
    writer: str
    condition: int
    handle: int
    sent: Callable[[int], None] = field(default=lambda _: None)
    may_use_trailer: bool = True

    @property
    def size(self) -> int:
        """Total payload bytes."""
        return sum([item.size for item in self.items])

    @property
    def pieces(self) -> list[memoryview]:
        """The buffers of all items, in order."""
        return [run for runs in self.runs for run in runs]

    def with_checksums(self) -> list[PutItem]:
        """Return the items with their checksums filled in."""
        sums = self._new_sums()
        sums.update(*self.pieces)
        return self._completed(sums.packed, [0] * len(self.items))

    def copy_to_stage(self, stage: StagingArea, begin: int) -> list[PutItem]:
        """Copy the payload to `stage`; return the items with checksums and offsets filled in."""
        offsets = list(accumulate([item.size for item in self.items], initial=begin))
        sums, end = self._new_sums(), offsets.pop()
        sums.copy(self.pieces, (stage.array.data[begin:end],))
        return self._completed(sums.packed, offsets)

    def _new_sums(self) -> FrameSums:
        return FrameSums([size for item in self.items for size in item.frame_sizes])

    def _completed(self, checksums: bytes, offsets: Sequence[int]) -> list[PutItem]:
        items, end = [], 0
        for item, offset in zip(self.items, offsets, strict=True):
            begin, end = end, end + CRC_BYTES * len(item.frame_sizes)
            items.append(with_checksums_at(item, checksums[begin:end], offset))
        return items


def with_checksums_at(item: PutItem, sums: bytes, offset: int) -> PutItem:
    """Return a copy of `item` with these checksums and this offset."""
    key, parent, index, slot, part, parts, sizes, _, if_group, codec, _, size = item
    return _NEW(
        PutItem, (key, parent, index, slot, part, parts, sizes, sums, if_group, codec, offset, size)
    )
