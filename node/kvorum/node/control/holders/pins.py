"""Both ends of `HoldPins`, with which hosts and members send each other pins and their blocks."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.validation import check_count
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.copies.fills import FILL_S_MAX
from kvorum.node.control.holders.peers import blocks_message
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, host_leases_ms
from kvorum.node.engine.events.cluster import (
    PINS_MAX,
    FindSavedPins,
    GetPinRoom,
    ListChangedPins,
    ListPrefixes,
    MergePins,
    PinMark,
)
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import edge_pb2, host_pb2, replication_pb2

_LOG: Final = logging.getLogger(__name__)

OFFER_S_MAX: Final = 30.0
"""The longest pause between two offers of the pins that a host keeps, unless it has very many."""
_CHECK_S: Final = 0.25


class Offered(NamedTuple):
    """What the members did with some pins, by key.

    Attributes:
        taken: a member has not refused them: it has them itself, or has given them to a host.
        written: a replica has them on disk.
        saved: all replicas have them on disk.
        ended: a replica knows of their end, at this HLC timestamp.
    """

    taken: set[bytes]
    written: set[bytes]
    saved: set[bytes]
    ended: dict[bytes, int]


class PinChanges:
    """Finds the host namespaces whose pins have changed, with one request for all of them.

    Attributes:
        unlisted: the serial after which each has changes. Callers remove what they have handled.
    """

    def __init__(self, driver: EngineClient) -> None:
        self.unlisted: dict[NamespaceId, int] = {}
        self._driver = driver
        self._after = 0
        self._on_hosts: Mapping[NamespaceId, int] = {}

    async def collect(self) -> None:
        """Add the changes since the last call. If the request fails, the next call adds them."""
        try:
            names, last = await self._driver.apply(ListChangedPins(self._after))
        except KvorumError as error:
            _LOG.debug("cannot list the changed pins: %s", error)
            return
        on_hosts = host_leases_ms(self._driver.records())
        if on_hosts is not self._on_hosts:
            self.unlisted = {name: at for name, at in self.unlisted.items() if name in on_hosts}
            if self._after:  # a namespace can have pins from when it had another locality
                self.unlisted |= dict.fromkeys(on_hosts.keys() - self._on_hosts.keys(), 0)
        for name in filter(on_hosts.__contains__, names):
            self.unlisted.setdefault(name, self._after)
        self._after, self._on_hosts = last, on_hosts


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
    # One segment after another, so that a node with little room gets whole prefixes.
    order = {slot: at for at, slot in enumerate(dict.fromkeys(pin.slot for pin in pins))}
    blocks = tuple(sorted(blocks, key=lambda block: order.get(block.slot, 0)))
    slots = {block.key: block.slot for block in blocks[: limits.LOOKUP_BLOCKS_MAX]}
    sizes = {block.key: block.size_bytes for block in blocks}
    # The mark of a block that is only on disk has no size.
    pins = [pin._replace(size_bytes=pin.size_bytes or sizes.get(pin.key, 0)) for pin in pins]
    return host_pb2.HoldPinsRequest(
        host=own,
        blocks=blocks_message(record, slots),
        created=record.created,
        marks=[replication_pb2.PinMark(**pin._asdict()) for pin in pins],
        lag_ms=lag_ms,
    )


async def offer_pins(
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    cluster_map: ClusterMap,
    channels: PeerChannels,
    is_reachable: Callable[[Member], bool],
) -> Offered:
    """Send each pin to its reachable replicas. Anti-entropy gives the others their copies."""
    slots = defaultdict[Member, set[int]](set)
    for slot in {mark.slot for mark in request.marks}:
        for member in filter(is_reachable, replicas_of(cluster_map, record, slot)):
            slots[member].add(slot)
    taken = set[bytes]()
    drives, ended = Counter[bytes](), dict[bytes, int]()

    async def offer(member: Member) -> None:
        peer, part = channels.peer(member), _part_of(request, slots[member])
        try:
            response = await peer.call(peer.host.HoldPins, part, FILL_S_MAX)
        except KvorumError as error:
            _LOG.debug("cannot pass pins on: node=%s: %s", member.name, error)
            return
        refused = set(response.refused)
        taken.update(mark.key for at, mark in enumerate(part.marks) if at not in refused)
        drives.update(part.marks[at].key for at in response.saved)
        ended.update({part.marks[at].key: clock for at, clock in response.ended.items()})

    async with asyncio.TaskGroup() as group:
        members = {group.create_task(offer(member)): member for member in slots}
        pending = set(members)
        while pending:
            _, pending = await asyncio.wait(pending, timeout=_CHECK_S)
            for task in pending:
                if not is_reachable(members[task]):
                    task.cancel()
    saved = {
        mark.key
        for mark in request.marks
        if drives[mark.key] == len(replicas_of(cluster_map, record, mark.slot))
    }
    return Offered(taken, set(drives), saved, ended)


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
    """Take another node's pins. They go first, so that each copy is pinned as it arrives."""
    check_count(request.marks, PINS_MAX, "marks")
    check_count(request.blocks.blocks, limits.LOOKUP_BLOCKS_MAX, "blocks", low=0)
    marks = _marks_of(request)
    found = await driver.apply(MergePins(record.id, record.created, marks, _lag_ms(request)))
    if found.lacking:
        room_bytes = await driver.apply(GetPinRoom(record.id))
        slots = _blocks_to_copy(request.blocks, [marks[at] for at in found.lacking], room_bytes)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                await remote.copy(record, slots, request.host)
    stats = await remote.describe_own(record, [mark.key for mark in marks], 0)
    refused = [at for at, stat in enumerate(stats) if not stat.pinned and at not in found.unpinned]
    return host_pb2.HoldPinsResponse(refused=refused, ended=found.unpinned)


async def save_pins(
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    driver: EngineClient,
    response: host_pb2.HoldPinsResponse,
) -> None:
    """Wait until a member has written the pins of `hold_pins`, and refuse those that it has not."""
    event = FindSavedPins(record.id, _marks_of(request), COPY_SHARE * remaining_s())
    with contextlib.suppress(KvorumError):  # with a failing disk, none is saved
        response.saved.extend(await driver.apply(event))
    settled = {*response.saved, *response.ended}
    response.refused[:] = [at for at in range(len(request.marks)) if at not in settled]


def _marks_of(request: host_pb2.HoldPinsRequest) -> tuple[PinMark, ...]:
    # A mark with the size 0 would request no copy.
    return tuple(
        PinMark(one.key, one.slot, one.clock, True, max(one.size_bytes, 1), one.ttl_ms)
        for one in request.marks
    )


def _blocks_to_copy(
    offered: edge_pb2.EdgeBlocks, lacking: Sequence[PinMark], room_bytes: int
) -> dict[bytes, int]:
    """Return the slots of the leading blocks that fit. The others would only evict blocks."""
    sizes = {mark.key: mark.size_bytes for mark in lacking}
    totals = list(accumulate(sizes.get(block.key, 0) for block in offered.blocks))
    return {block.key: block.slot for block in offered.blocks[: bisect_right(totals, room_bytes)]}
