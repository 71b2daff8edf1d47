"""Both ends of `HoldPins`, with which a host has the members write pins and their blocks."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.core import error_fields, limits
from kvorum.core.errors import KvorumError, OverloadedError, UnavailableError
from kvorum.core.validation import check_count
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.holders.peers import blocks_message
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.engine.events.cluster import (
    PINS_MAX,
    FindSavedPins,
    GetPinRoom,
    ListPrefixes,
    MergePins,
    PinMark,
)
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import edge_pb2, host_pb2, replication_pb2

_CHECK_S: Final = 0.25


@dataclass(slots=True)
class Offered:
    """What the replicas did with some pins, by key.

    Attributes:
        copies: the number of pins on disks, counted for each replica.
        written: a replica has them on disk.
        pending: a replica has taken them, but needs another offer to copy or write them.
        ended: a replica knows of their end, at this HLC timestamp.
        errors: why a replica has not taken them.
    """

    copies: int = 0
    written: set[bytes] = field(default_factory=set)
    pending: set[bytes] = field(default_factory=set)
    ended: dict[bytes, int] = field(default_factory=dict)
    errors: defaultdict[bytes, list[KvorumError]] = field(default_factory=lambda: defaultdict(list))

    def add(self, keys: Sequence[bytes], result: host_pb2.HoldPinsResponse | KvorumError) -> None:
        """Add a replica's response to the pins of `keys`."""
        if isinstance(result, KvorumError):
            for key in keys:
                self.errors[key].append(result)
            return
        saved = {keys[at] for at in result.saved}
        ended = {keys[at]: clock for at, clock in result.ended.items()}
        self.copies += len(saved)
        self.written |= saved
        self.pending |= set(keys).difference(saved, ended)
        self.ended |= ended


def replicas_of(cluster_map: ClusterMap, record: NamespaceRecord, slot: int) -> tuple[Member, ...]:
    """Return the members that keep a slot's pins."""
    return cluster_map.replicas(slot, record.policy.replicas or limits.REPLICAS_DEFAULT)


async def pins_request(
    driver: EngineClient,
    own: host_pb2.Host,
    record: NamespaceRecord,
    pins: Sequence[PinMark],
    lag_ms: int | None,
) -> host_pb2.HoldPinsRequest:
    """Return the request for some of this node's pins, without its `context`."""
    blocks = await driver.apply(ListPrefixes(record.id, tuple(pin.key for pin in pins)))
    # One segment after another, so that the first blocks to be written form a prefix.
    order = {slot: at for at, slot in enumerate(dict.fromkeys(pin.slot for pin in pins))}
    blocks = tuple(sorted(blocks, key=lambda block: order.get(block.slot, 0)))
    slots = {block.key: block.slot for block in blocks[: limits.LOOKUP_BLOCKS_MAX]}
    return host_pb2.HoldPinsRequest(
        host=own,
        blocks=blocks_message(record, slots),
        created=record.created,
        marks=[replication_pb2.PinMark(**pin._asdict()) for pin in pins],
        lag_ms=lag_ms,
    )


async def offer_pins(  # the request, and how to reach the members
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    cluster_map: ClusterMap,
    channels: PeerChannels,
    is_reachable: Callable[[Member], bool],
    timeout_s: float,
) -> Offered:
    """Send each pin to its reachable replicas. Anti-entropy gives the others their copies."""
    slots = defaultdict[Member, set[int]](set)
    for slot in {mark.slot for mark in request.marks}:
        for member in replicas_of(cluster_map, record, slot):
            slots[member].add(slot)
    offered = Offered()

    async def call(member: Member, part: host_pb2.HoldPinsRequest) -> host_pb2.HoldPinsResponse:
        peer = channels.peer(member)
        calling = asyncio.create_task(peer.call(peer.host.HoldPins, part, timeout_s))
        try:
            while is_reachable(member):
                if (await asyncio.wait([calling], timeout=_CHECK_S))[0]:
                    return calling.result()
        finally:
            calling.cancel()
        raise UnavailableError("it does not respond")

    async def offer(member: Member) -> None:
        part = _part_of(request, slots[member])
        keys = [mark.key for mark in part.marks]
        try:
            offered.add(keys, await call(member, part))
        except KvorumError as error:
            offered.add(keys, error)

    async with asyncio.TaskGroup() as group:
        for member in slots:
            group.create_task(offer(member))
    return offered


def _part_of(request: host_pb2.HoldPinsRequest, slots: Collection[int]) -> host_pb2.HoldPinsRequest:
    blocks = edge_pb2.EdgeBlocks(
        tenant=request.blocks.tenant,
        namespace=request.blocks.namespace,
        blocks=[block for block in request.blocks.blocks if block.slot in slots],
    )
    return host_pb2.HoldPinsRequest(
        context=request.context,
        host=request.host,
        blocks=blocks,
        created=request.created,
        marks=[mark for mark in request.marks if mark.slot in slots],
        lag_ms=_lag_ms(request),
    )


def _lag_ms(request: host_pb2.HoldPinsRequest) -> int | None:
    return request.lag_ms if request.HasField("lag_ms") else None


async def hold_pins(
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    driver: EngineClient,
    remote: RemoteBlocks,
) -> host_pb2.HoldPinsResponse:
    """Copy, pin and write a host's blocks on a member, as far as the call's time allows.

    Raises:
        OverloadedError: they do not all fit, so none was copied.
        KvorumError: the disk has failed.
    """
    check_count(request.marks, PINS_MAX, "marks")
    check_count(request.blocks.blocks, limits.LOOKUP_BLOCKS_MAX, "blocks", low=0)
    # A mark with the size 0 would request no copy.
    marks = tuple(
        PinMark(one.key, one.slot, one.clock, True, max(one.size_bytes, 1), one.ttl_ms)
        for one in request.marks
    )
    await _check_room(record, marks, driver, remote)
    # The marks go first, so that each copy is pinned as it arrives.
    found = await driver.apply(MergePins(record.id, record.created, marks, _lag_ms(request)))
    if found.lacking:
        slots = {block.key: block.slot for block in request.blocks.blocks}
        # It also ends when the arena is full. Blocks that are written make room for the next call.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                await remote.copy(record, slots, request.host)
    saved = await driver.apply(FindSavedPins(record.id, marks, COPY_SHARE * remaining_s()))
    refused = set(range(len(marks))).difference(saved, found.unpinned)
    return host_pb2.HoldPinsResponse(refused=sorted(refused), saved=saved, ended=found.unpinned)


async def _check_room(
    record: NamespaceRecord, marks: Sequence[PinMark], driver: EngineClient, remote: RemoteBlocks
) -> None:
    """A part of a prefix would take the room of other pins, until the caller has undone it."""
    # Read first, so that blocks which another call pins meanwhile are not counted twice.
    room_bytes = await driver.apply(GetPinRoom(record.id))
    stats = await remote.describe_own(record, [mark.key for mark in marks], 0)
    new = [mark for mark, stat in zip(marks, stats, strict=True) if not stat.pinned]
    if (needed_bytes := sum(mark.size_bytes for mark in new)) > room_bytes:
        raise OverloadedError(
            f"cannot pin {needed_bytes} more bytes: a member has room for {room_bytes} "
            "on its disks and within the quotas",
            field=error_fields.PINNED_MAX,
            hint="unpin blocks, give the members' disks more space, or raise the quota",
        )
