"""Keeps migrations from ending pins.

`PinRoomCheck` refuses a plan whose pins would not fit. That is a forecast, and clients keep
pinning. So a member also confirms with `PinFinder` that the target holds each of its pins, before
the owner changes and again before it drops its copies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.core import error_fields
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.control.cluster.channels import request_context
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.cluster import GetPinRoom, ListChangedPins, ListPins, PinMark
from kvorum.node.engine.events.load import GetPinnedBytes
from kvorum.node.member.migration.context import MigrationContext, is_up
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.pin_room import PINNED_MAX, PinUsage, Shortfall, shortfalls
from kvorum.placement.plan import Move, apply
from kvorum.placement.tenancy import EVENTUAL
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import shard_pb2

_LOG: Final = logging.getLogger(__name__)

CALL_S: Final = 5.0
_DEADLINE_SHARE: Final = 0.5
"""Of a request for a plan, the part that a silent member may use up."""
_QUOTA_SLOTS_MAX: Final = 1 << 18
"""Entries that fit in one response. Further quotas are left to the confirmation."""
_SHOWN_MAX: Final = 3
_LIMIT_NAMES: Final = {PINNED_MAX: "its room for pins"}


def eventual_records(driver: EngineClient) -> list[NamespaceRecord]:
    """Return the namespaces that can have pins."""
    return [one for one in driver.records() if not one.deleted and one.policy.tier == EVENTUAL]


async def marked_records(driver: EngineClient) -> list[NamespaceRecord]:
    """Return the namespaces in which this node has pins or unpins."""
    names, _ = await driver.apply(ListChangedPins(0))
    return [one for one in map(driver.record, names) if one is not None and not one.deleted]


async def held_pins(
    driver: EngineClient, namespace: NamespaceId, slots: tuple[int, ...] | None
) -> AsyncIterator[list[PinMark]]:
    """Yield this node's pins in `slots`, or in all for None, one page at a time."""
    after, more = 0, True
    while more:
        marks, after, more = await driver.apply(ListPins(namespace, slots, after))
        if pins := [mark for mark in marks if mark.pinned]:
            yield pins


# Before a plan


class PinRoomCheck:
    """Collects the pins of the members that a plan involves, and refuses it if they do not fit."""

    def __init__(self, context: MigrationContext) -> None:
        self._context = context

    async def check(
        self, cluster_map: ClusterMap, moves: Sequence[Move], deadline_s: float
    ) -> None:
        """Return if the moves can keep every pin.

        Raises:
            InvalidArgumentError: the pins do not fit.
            UnavailableError: the members that do not respond could have the only copy of a pin.
        """
        after = apply(cluster_map.slots, moves)
        sources, targets = {move.source for move in moves}, {move.target for move in moves}
        members = [one for one in cluster_map.members if one.shard in sources | targets]
        timeout_s = min(deadline_s * _DEADLINE_SHARE, CALL_S)
        responses = await asyncio.gather(*(self._usage(one, timeout_s) for one in members))
        by_member = dict(zip(members, responses, strict=True))
        usages = {member: usage for member, usage in by_member.items() if usage}
        if found := shortfalls(usages, cluster_map.slots, after):
            raise _refusal(found)
        # A shard that keeps slots keeps its members, which hand off their pins when they return.
        for shard in sorted(sources - after.counts().keys()):
            own = cluster_map.shard_members(shard)
            silent = [one.name for one in own if by_member[one] is None]
            copies = [one.policy.replicas for one in eventual_records(self._context.driver)]
            if copies and len(silent) >= min(len(own), *copies):
                raise UnavailableError(
                    f"the pins of shard {shard} are unknown: no response from {', '.join(silent)}",
                    field="shards",
                    hint="start the members; one that is lost can start with an empty state_dir",
                )

    async def _usage(self, member: Member, timeout_s: float) -> dict[str, PinUsage] | None:
        """Return a member's limits; None without a response."""
        context, identity = self._context, self._context.lifecycle.identity
        if not is_up(context, member):
            return None
        request = shard_pb2.GetPinUsageRequest(context=request_context(identity.map_digest))
        peer = context.channels.peer(member)
        try:
            response = await peer.call(peer.moves.GetPinUsage, request, timeout_s)
        except KvorumError as error:
            _LOG.info("pins are unknown: member=%s: %s", member.name, error)
            return None
        return {one.name: PinUsage(one.limit_bytes, one.slot_bytes) for one in response.limits}


def _refusal(found: Sequence[Shortfall]) -> InvalidArgumentError:
    reasons = [
        f"{one.member.name} would hold {_size(one.own_bytes + one.incoming_bytes)} "
        f"({_size(one.own_bytes)} of its own and {_size(one.incoming_bytes)} that move), "
        f"but {_LIMIT_NAMES.get(one.limit, one.limit)} is {_size(one.limit_bytes)}"
        for one in found[:_SHOWN_MAX]
    ]
    if len(found) > _SHOWN_MAX:
        reasons.append(f"and {len(found) - _SHOWN_MAX} more")
    return InvalidArgumentError(
        f"the pins do not fit: {'; '.join(reasons)}",
        field="shards",
        hint="unpin prefixes, raise that limit, or keep more shards",
    )


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:.1f} MiB" if size_bytes >= 2**20 else f"{size_bytes} bytes"


async def pin_usage(
    driver: EngineClient, tenant_quotas: Mapping[str, int]
) -> shard_pb2.GetPinUsageResponse:
    """Respond to a `PinRoomCheck`."""
    total, bytes_max = await driver.apply(GetPinnedBytes())
    by_quota = defaultdict[tuple[str, int], Counter[int]](Counter)
    for record in await marked_records(driver):
        tenant, name = record.id
        quotas = [
            (f"the quota of namespace {tenant}/{name}", record.policy.quota_bytes),
            (f"the quota of tenant {tenant}", tenant_quotas.get(tenant, 0)),
        ]
        async for pins in held_pins(driver, record.id, None):
            sizes = Counter[int]()
            for pin in pins:
                sizes[pin.slot] += pin.size_bytes
            for quota, limit_bytes in quotas:
                if limit_bytes:
                    by_quota[quota, limit_bytes].update(sizes)
    response, entries = shard_pb2.GetPinUsageResponse(), 0
    response.limits.add(name=PINNED_MAX, limit_bytes=bytes_max, slot_bytes=total)
    for (quota, limit_bytes), sizes in by_quota.items():
        entries += len(sizes)
        if entries <= _QUOTA_SLOTS_MAX:
            response.limits.add(name=quota, limit_bytes=limit_bytes, slot_bytes=sizes)
    return response


# During a move


class Unheld(NamedTuple):
    """Pins of one namespace that no member of another shard holds.

    Attributes:
        room_bytes: what each of those members can still pin in that namespace.
    """

    pins: list[PinMark]
    room_bytes: dict[Member, int]


class LeftPins(NamedTuple):
    """The pins that a shard has not taken, their blocks' size, and its members' largest room."""

    pins: int = 0
    slots: frozenset[int] = frozenset()
    size_bytes: int = 0
    room_bytes: int = 0

    def require_none(self, shard: int) -> None:
        """Raise `OverloadedError` if there are any."""
        if self.pins:
            raise OverloadedError(
                f"shard {shard} has not taken {self.pins} pins of {_size(self.size_bytes)}: "
                f"its members have room for {_size(self.room_bytes)}",
                field=error_fields.PINNED_MAX,
                hint="unpin prefixes, give the members more disk space, or raise the quota",
            )


class PinFinder:
    """Finds this node's pins that other members do not hold. A failure raises `KvorumError`."""

    def __init__(self, context: MigrationContext) -> None:
        self._context = context

    async def unheld(
        self,
        record: NamespaceRecord,
        slots: Collection[int],
        members: Sequence[Member],
        among: Collection[bytes] | None = None,
    ) -> Unheld:
        """Return the pins in `slots` that none of `members` holds; `among` restricts the keys."""
        found = Unheld([], {})
        async for page in held_pins(self._context.driver, record.id, tuple(slots)):
            pins = [pin for pin in page if among is None or pin.key in among]
            for member in members:
                if pins:
                    pins, found.room_bytes[member] = await self._not_held_by(member, record, pins)
            found.pins.extend(pins)
        return found

    async def _not_held_by(
        self, member: Member, record: NamespaceRecord, pins: Sequence[PinMark]
    ) -> tuple[list[PinMark], int]:
        request = shard_pb2.FindPinsRequest(
            context=request_context(self._context.lifecycle.identity.map_digest),
            tenant=record.id.tenant,
            namespace=record.id.name,
            keys=[pin.key for pin in pins],
        )
        peer = self._context.channels.peer(member)
        response = await peer.call(peer.moves.FindPins, request, CALL_S)
        held = set(response.pinned)
        return [pin for at, pin in enumerate(pins) if at not in held], response.room_bytes


async def find_pins(
    driver: EngineClient, request: shard_pb2.FindPinsRequest
) -> shard_pb2.FindPinsResponse:
    """Respond to a `PinFinder`.

    Raises:
        KvorumError: the namespace is unknown, or the keys are invalid or too many.
    """
    record = driver.namespace(NamespaceId(request.tenant, request.namespace))
    infos = await driver.apply(Stat(record.id, record.fingerprint.digest(), tuple(request.keys)))
    return shard_pb2.FindPinsResponse(
        pinned=[at for at, info in enumerate(infos) if info.pinned],
        room_bytes=await driver.apply(GetPinRoom(record.id)),
    )
