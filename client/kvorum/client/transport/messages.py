"""Lookup requests, and the part of a prompt that each node receives."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from kvorum.client.buffers.sources import Source, checksums
from kvorum.client.cluster.metadata import View
from kvorum.client.policy import Consistency
from kvorum.client.results import NodeLease
from kvorum.client.transport.bulk.checksums import copy_summed, frame_sums
from kvorum.client.transport.bulk.shm import Located, Stage
from kvorum.client.transport.rpc import namespace_ref, request_context
from kvorum.core import limits
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.core.miss_reason import MissReason
from kvorum.v1 import bulk, cache_pb2, common_pb2
from kvorum.v1.bulk import PutItem
from kvorum.v1.frames import Frame
from kvorum.v1.put_chunking import pack

_NEW: Final = tuple.__new__


class Question(NamedTuple):
    """One lookup request.

    Attributes:
        view: cluster map and namespace.
        keys: block keys in prompt order, in whole segments except the last.
        lease_ms: lease for the blocks that are present, in milliseconds.
        consistency: how fresh the response must be, on the strong tier.
        mode: side effects on the node.
        successors: the first key after each segment, for `RETAIN` and `ANNOUNCE`.
        quiet: whether the client needs no response.
        is_partial: whether segments are left out, so that places in shared memory are of no use.
    """

    view: View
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
        view: View,
        chain: Chain,
        lease_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Self:
        """Return the lookup of a prompt, up to `LOOKUP_BLOCKS_MAX` blocks."""
        keys, size, lease_ms = chain.keys, view.segment_blocks, round(lease_s * 1000)
        if len(keys) <= size:
            return cls(view, keys, lease_ms, consistency)
        mode = LookupMode.USE if view.strong else LookupMode.PEEK
        keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return cls(view, keys, lease_ms, consistency, mode)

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
        view = self.view
        return cache_pb2.LookupRequest(
            context=request_context(view.map_digest),
            namespace=namespace_ref(view.namespace, view.fingerprint_digest),
            keys=self.keys,
            lease_ms=self.lease_ms,
            describe=self.mode <= LookupMode.PEEK,
            consistency=self.consistency.number,
            mode=cache_pb2.LookupMode.ValueType(self.mode),
            successor_keys=self.successors,
        )


class Seen(NamedTuple):
    """What one node says about one block; `miss` is None if it holds the block."""

    miss: MissReason | None
    group: int = 0
    size_bytes: int = 0
    parts: int = 0
    zones: tuple[str, ...] = ()


class LookupAnswer(NamedTuple):
    """What one node says about a prompt.

    Attributes:
        blocks: one entry for each key of the request, None where the node is not responsible.
        lease: its promise for the blocks that are present; None without one.
        transport: how the answer came; see `kvorum.client.settings.Transport`.
        staleness_s: seconds that it may be old.
        located: where all blocks lie, if the node shares its memory and has them all.
        present: after `RETAIN`, the number of blocks that were retained.
    """

    blocks: Sequence[Seen | None]
    lease: NodeLease | None
    transport: str
    staleness_s: float = 0.0
    located: Located | None = None
    present: int = 0


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive blocks with the same replicas, nearest first."""

    begin: int
    end: int
    replicas: tuple[str, ...]


class PutCall(NamedTuple):
    """What all calls of one store have in common.

    Attributes:
        view: what is known of the cluster.
        part: which part of each block is stored.
        writer: name of the group of workers whose parts belong together.
        overwrite: whether blocks that are there are replaced.
        first_block: position in the chain of the source's first block.
    """

    view: View
    part: int
    writer: str
    overwrite: bool
    first_block: int

    async def opening(
        self, chain: Chain, source: Source, indices: Sequence[int]
    ) -> Frame[cache_pb2.PutRequest]:
        """Return the message that opens a store of these blocks, with their checksums."""
        items = []
        for index in indices:
            items.append(self._item(chain, source, index))
            await asyncio.sleep(0)  # lookups beside this store have milliseconds, not more
        condition = (
            cache_pb2.PUT_CONDITION_OVERWRITE
            if self.overwrite
            else cache_pb2.PUT_CONDITION_IF_ABSENT
        )
        opening = cache_pb2.PutOpen(
            context=request_context(self.view.map_digest),
            namespace=namespace_ref(self.view.namespace, self.view.fingerprint_digest),
            items=items,
            condition=condition,
            writer=self.writer,
        )
        return Frame(cache_pb2.PutRequest(open=opening))

    def _item(self, chain: Chain, source: Source, index: int) -> cache_pb2.PutItem:
        position = index - self.first_block
        sizes = source.frame_sizes(position)
        return cache_pb2.PutItem(
            block=common_pb2.BlockRef(key=chain.keys[index], slot=chain.slot(index)),
            parent=chain.parent(index),
            index=index,
            part=self.part,
            parts=self.view.fingerprint.parts,
            frame_sizes=sizes,
            frame_crc32c=checksums(source.runs(position), sizes),
            codec=source.codec,
        )

    def offer(
        self,
        chain: Chain,
        source: Source,
        indices: Sequence[int],
        handle: int,
        sent: Callable[[int], None],
    ) -> Offer:
        """Return what a store of these blocks offers to a node over the bulk plane."""
        items, runs = [], []
        part, parts, first = self.part, self.view.fingerprint.parts, self.first_block
        size, codec, segment, slot = self.view.segment_blocks, source.codec, -1, 0
        for index in indices:
            if index // size != segment:
                segment, slot = index // size, slot_of(chain.keys[index - index % size])
            sizes = source.frame_sizes(index - first)
            pieces = source.runs(index - first)
            parent = chain.parent(index)
            items.append(
                bulk.PutItem(
                    chain.keys[index], parent, index, slot, part, parts, sizes, b"", 0, codec, 0,
                    sum(sizes),
                )
            )  # fmt: skip
            runs.append(pieces)
        condition = bulk.OVERWRITE if self.overwrite else bulk.IF_ABSENT
        return Offer(items, runs, self.writer, condition, handle, sent)

    def payload(
        self, source: Source, indices: Sequence[int]
    ) -> Iterator[Frame[cache_pb2.PutRequest]]:
        """Return the messages that carry the blocks."""
        return pack(source.runs(index - self.first_block) for index in indices)


@dataclass(slots=True)
class Offer:
    """What is offered to one node.

    Attributes:
        items: what is stored, with the `size` of each; `offset` and checksums are filled in when
            the offer goes.
        runs: the bytes of each item, in the caller's memory.
        writer: name of the group of workers whose parts belong together.
        condition: when to store.
        handle: the namespace on the channel.
        sent: is told how many bytes went, as they go.
    """

    items: Sequence[PutItem]
    runs: Sequence[Sequence[memoryview]]
    writer: str
    condition: int
    handle: int
    sent: Callable[[int], None] = field(default=lambda _: None)

    @property
    def size(self) -> int:
        """Bytes of all items."""
        return sum([item.size for item in self.items])

    def summed(self) -> list[PutItem]:
        """Return the items with the checksums of their bytes."""
        return [
            _completed(item, frame_sums(runs, item.frame_sizes), 0)
            for item, runs in zip(self.items, self.runs, strict=True)
        ]

    def staged(self, stage: Stage, begin: int) -> list[PutItem]:
        """Copy the items' bytes to a staging area; return the items with their checksums."""
        items, at = [], begin
        for item, runs in zip(self.items, self.runs, strict=True):
            end = at + item.size
            sums = copy_summed(stage.octets[at:end], runs, item.frame_sizes)
            items.append(_completed(item, sums, at))
            at = end
        return items


def _completed(item: PutItem, sums: bytes, offset: int) -> PutItem:
    """Return an item with its checksums and its offset."""
    key, parent, index, slot, part, parts, sizes, _, if_group, codec, _, size = item
    return _NEW(
        PutItem, (key, parent, index, slot, part, parts, sizes, sums, if_group, codec, offset, size)
    )
