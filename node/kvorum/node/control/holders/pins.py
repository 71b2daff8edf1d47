"""Both ends of `HoldPins`, with which a host passes pins and their blocks to the members."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import DrainingError, KvorumError, UnavailableError
from kvorum.core.validation import check_count
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.copies.fills import FILL_S_MAX
from kvorum.node.control.holders.remote_blocks import RemoteBlocks
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events import PINS_MAX, MergePins, NamespaceRecord, PinMark
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import edge_pb2, host_pb2

_LOG: Final = logging.getLogger(__name__)

_CHECK_S: Final = 0.25


def replicas_of(cluster_map: ClusterMap, record: NamespaceRecord, slot: int) -> tuple[Member, ...]:
    """Return the members that keep a slot's pins."""
    return cluster_map.replicas(slot, record.policy.replicas or limits.REPLICAS_DEFAULT)


async def offer_pins(
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    cluster_map: ClusterMap,
    channels: PeerChannels,
    is_reachable: Callable[[Member], bool],
) -> set[bytes]:
    """Send each pin to its replicas; return the keys that all which serve now hold.

    Anti-entropy gives the other replicas their copies.
    """
    slots = defaultdict[Member, set[int]](set)
    for slot in {mark.slot for mark in request.marks}:
        for member in filter(is_reachable, replicas_of(cluster_map, record, slot)):
            slots[member].add(slot)
    offered, refused = set[bytes](), set[bytes]()

    async def offer(member: Member) -> None:
        peer, part = channels.peer(member), _part_of(request, slots[member])
        try:
            response = await peer.call(peer.host.HoldPins, part, FILL_S_MAX)
        except KvorumError as error:
            _LOG.debug("cannot pass pins on: node=%s: %s", member.name, error)
            if not isinstance(error, UnavailableError | DrainingError):
                refused.update(mark.key for mark in part.marks)
            return
        offered.update(mark.key for mark in part.marks)
        refused.update(part.marks[at].key for at in response.refused)

    async with asyncio.TaskGroup() as group:
        members = {group.create_task(offer(member)): member for member in slots}
        pending = set(members)
        while pending:
            _, pending = await asyncio.wait(pending, timeout=_CHECK_S)
            for task in pending:
                if not is_reachable(members[task]):
                    task.cancel()
    return offered - refused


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
        has_slots=True,
    )


async def hold_pins(
    request: host_pb2.HoldPinsRequest,
    record: NamespaceRecord,
    driver: EngineClient,
    remote: RemoteBlocks,
) -> host_pb2.HoldPinsResponse:
    """Take a host's pins. They go first, so that each copy is pinned as it arrives."""
    check_count(request.marks, PINS_MAX, "marks")
    check_count(request.blocks.blocks, limits.LOOKUP_BLOCKS_MAX, "blocks", low=0)
    # In 0.5.0, a block that is only on the caller's disk has the size 0, which requests no copy.
    marks = tuple(
        PinMark(one.key, one.slot, one.clock, True, max(one.size_bytes, 1), one.ttl_ms)
        for one in request.marks
    )
    found = await driver.apply(MergePins(record.id, record.created, marks))
    if found.lacking:
        slots = {block.key: block.slot for block in request.blocks.blocks}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COPY_SHARE * remaining_s()):
                await remote.copy(record, slots, request.host)
    stats = await remote.describe_own(record, [mark.key for mark in marks], 0)
    unheld = (at for at, stat in enumerate(stats) if not stat.pinned)
    return host_pb2.HoldPinsResponse(refused=[at for at in unheld if at not in found.unpinned])
