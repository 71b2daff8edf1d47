"""Store requests, independent of the transport that carries them."""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.buffers.sources import Source, checksums, positions_of
from kvorum.client.transport.rpc import namespace_ref
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core.checksum import FrameSums, packed_checksums
from kvorum.core.keys import Chain, slot_of
from kvorum.core.owners import split_writer
from kvorum.core.structures.columns import records, split
from kvorum.core.structures.runs import split_rows
from kvorum.native import accelerated
from kvorum.v1 import cache_pb2, common_pb2
from kvorum.v1.context import request_context
from kvorum.v1.frames import Frame
from kvorum.v1.put_chunking import pack
from kvorum.wire.connections.shared_memory import StagingArea
from kvorum.wire.frames.frame_sizes import CRC_BYTES
from kvorum.wire.frames.writes import IF_ABSENT, OVERWRITE, PutItem

_FLATTEN: Final = itertools.chain.from_iterable
_SIZE: Final = attrgetter("size")
_FRAMES: Final = attrgetter("frame_sizes")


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
        if split_writer(self.writer)[1]:  # a write ID would take the owner's place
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
        if isinstance(source, DeferredBlocks):
            frame_checksums: Sequence[int] = (source.checksum(position),)
        else:
            frame_checksums = checksums(source.runs(position), sizes)
        return cache_pb2.PutItem(
            block=common_pb2.BlockRef(key=chain.keys[index], slot=chain.slot(index)),
            parent=chain.parent(index),
            index=0 if chain.independent else index,
            part=self.part,
            parts=self.meta.fingerprint.parts,
            frame_sizes=sizes,
            frame_crc32c=frame_checksums,
            codec=source.codec,
        )

    def batch(
        self,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        handle: int,
        sent: Callable[[int], None],
        stage_bytes: int = 0,
    ) -> PutBatch:
        """Return the blocks as a bulk batch, for a connection with this much staging area."""
        meta, positions = self.meta, positions_of(indices, self.first_block)
        frames = list(map(source.frame_sizes, positions))
        gather, known = None, b""
        if isinstance(source, DeferredBlocks):
            if source.fits_stage(len(indices), stage_bytes):
                gather = partial(source.gather_to_stage, positions)
            else:
                known = _packed(list(map(source.checksum, positions)))
        runs = [] if gather else list(map(source.runs, positions))
        items = put_items(
            chain, indices, frames, meta.segment_blocks, self.part, meta.parts, source.codec
        )
        condition = OVERWRITE if self.overwrite else IF_ABSENT
        writer = self._writer(indices)
        may_use_trailer = not (meta.strong or known)
        return PutBatch(
            items, runs, writer, condition, handle, sent, may_use_trailer, gather, known
        )

    def payload(
        self, source: Source, indices: Sequence[int]
    ) -> Iterator[Frame[cache_pb2.PutRequest]]:
        """Return the gRPC messages that carry the blocks' bytes."""
        return pack(split_rows(source.runs(index - self.first_block)) for index in indices)


@accelerated(PutItem)
def put_items(  # noqa: PLR0913, PLR0917  # positional for the native function
    chain: Chain,
    indices: Sequence[int],
    frames: Sequence[tuple[int, ...]],
    segment_blocks: int,
    part: int,
    parts: int,
    codec: int,
) -> list[PutItem]:
    """Return the items for the blocks at `indices`, with zeros for their checksums and offsets."""
    items = []
    for index, sizes in zip(indices, frames, strict=True):
        depth = 0 if chain.independent else index
        slot = slot_of(chain.keys[index - index % segment_blocks])
        place = chain.keys[index], chain.parent(index), depth, slot, part, parts
        checksums = bytes(CRC_BYTES * len(sizes))
        items.append(PutItem(*place, sizes, checksums, codec=codec, size=sum(sizes)))
    return items


@dataclass(slots=True)
class PutBatch:
    """The items of one bulk PUT or COMMIT, with the caller's buffers for each in `runs`.

    Their offsets and checksums are zeros until they are sent.

    Attributes:
        sent: receives the number of bytes sent.
        gather: instead of `runs`, writes the payload to an offset of the staging area, and returns
            the checksums.
        known_checksums: those of all frames of `runs`, packed, if the caller has computed them.
        pieces: the buffers of all items, in order.
        frames: the sizes of the frames of all items, in order.
        size: total payload bytes.
    """

    items: Sequence[PutItem]
    runs: Sequence[Sequence[memoryview]]
    writer: str
    condition: int
    handle: int
    sent: Callable[[int], None] = field(default=lambda _: None)
    may_use_trailer: bool = True
    gather: Callable[[StagingArea, int], Sequence[int]] | None = None
    known_checksums: bytes = b""
    pieces: list[memoryview] = field(init=False)
    frames: list[int] = field(init=False)
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.pieces = list(_FLATTEN(self.runs))
        self.frames = list(_FLATTEN(map(_FRAMES, self.items)))
        self.size = sum(self.frames)

    def with_checksums(self) -> list[PutItem]:
        """Return the items with their checksums filled in."""
        packed = self.known_checksums or packed_checksums(self.pieces, self.frames)
        return self._completed(packed, [0] * len(self.items))

    def copy_to_stage(self, stage: StagingArea, begin: int) -> list[PutItem]:
        """Copy the payload to `stage`; return the items with offsets and checksums filled in."""
        offsets = list(accumulate(map(_SIZE, self.items), initial=begin))
        end = offsets.pop()
        if self.gather is not None:
            return self._completed(_packed(self.gather(stage, begin)), offsets)
        sums = FrameSums(self.frames)
        sums.copy(self.pieces, (stage.array.data[begin:end],))
        return self._completed(self.known_checksums or sums.packed, offsets)

    def _completed(self, checksums: bytes, offsets: Sequence[int]) -> list[PutItem]:
        *places, frames, _, if_groups, codecs, _, sizes = zip(*self.items, strict=True)
        each = split(checksums, list(map(CRC_BYTES.__mul__, map(len, frames))))
        fields = zip(*places, frames, each, if_groups, codecs, offsets, sizes, strict=True)
        return records(PutItem, fields)


def _packed(checksums: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(checksums)}I", *checksums)
