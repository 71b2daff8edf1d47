"""Refuses a client's pin if the members have no room for it."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from kvorum.core.errors import OverloadedError
from kvorum.node.engine.events import NamespaceRecord, Pin, Stat
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.host.pins import PinHandoff
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.process import wait_for_event

ResultT = TypeVar("ResultT")


@dataclass(slots=True, eq=False)
class _Reservation:
    """The sizes of newly pinned blocks by key, and their total by member, until `offered`."""

    sizes: dict[bytes, int]
    by_member: Counter[str]
    offered: asyncio.Event = field(default_factory=asyncio.Event)


class PinAdmission:
    """Counts only the blocks that no node has pinned, so a renewal always fits."""

    def __init__(self, driver: EngineClient, members: MemberBlocks, handoff: PinHandoff) -> None:
        self._driver = driver
        self._members = members
        self._handoff = handoff
        self._reservations: list[_Reservation] = []

    async def pin(
        self,
        record: NamespaceRecord,
        slots: Mapping[bytes, int],
        pin_here: Callable[[], Awaitable[ResultT]],
        timeout_s: float,
    ) -> ResultT:
        """Call `pin_here`, and wait up to `timeout_s` until the members have the pins.

        Raises:
            OverloadedError: a member has no room.
        """
        ends_s = time.monotonic() + timeout_s
        reservation = await self._reserve(record, slots, ends_s)
        try:
            result = await pin_here()
        finally:
            reservation.offered = self._handoff.send_new()
        await wait_for_event(reservation.offered, max(ends_s - time.monotonic(), 0.0))
        if refused := reservation.sizes.keys() & self._handoff.kept(record.id):
            await self._undo_if_full(
                record, {key: slots[key] for key in refused}, reservation.sizes
            )
        return result

    async def _reserve(
        self, record: NamespaceRecord, slots: Mapping[bytes, int], ends_s: float
    ) -> _Reservation:
        while True:
            # One that ends during the query may not be in the members' answers yet.
            earlier = self._reservations = [x for x in self._reservations if not x.offered.is_set()]
            wanted, room = await self._measure(record, slots)
            if error := _shortage(wanted.by_member, room):
                raise error
            for other in {*earlier, *self._reservations}:
                room.subtract(other.by_member)
            if (error := _shortage(wanted.by_member, room)) is None:
                self._reservations.append(wanted)
                return wanted
            # What has arrived of the other pins is counted twice, so this one may still fit.
            left_s = ends_s - time.monotonic()
            if left_s <= 0 or not await wait_for_event(self._handoff.send_new(), left_s):
                raise error

    async def _measure(
        self, record: NamespaceRecord, slots: Mapping[bytes, int]
    ) -> tuple[_Reservation, Counter[str]]:
        """Return what a pin needs, and the room of the members that respond."""
        infos = await self._driver.apply(Stat(record.id, record.fingerprint.digest(), (*slots,)))
        pairs = zip(slots, infos, strict=True)
        sizes = {key: x.size_bytes for key, x in pairs if x.miss is None and not x.pinned}
        answers = await self._members.describe(record, {x: slots[x] for x in sizes}, to_pin=True)
        pinned = {key for one in answers for key, stat in one.stats.items() if stat.pinned}
        wanted = _Reservation({key: sizes[key] for key in sizes.keys() - pinned}, Counter())
        room = Counter[str]()
        for member, stats, pinnable_bytes in answers:
            wanted.by_member[member.name] = sum(sizes[key] for key in stats.keys() - pinned)
            room[member.name] = pinnable_bytes
        return wanted, room

    async def _undo_if_full(
        self, record: NamespaceRecord, slots: Mapping[bytes, int], sizes: Mapping[bytes, int]
    ) -> None:
        """Unpin here and raise, if another host's pins have taken the room meanwhile."""
        for member, stats, room_bytes in await self._members.describe(record, slots, to_pin=True):
            needed_bytes = sum(sizes[key] for key, stat in stats.items() if not stat.pinned)
            if needed_bytes > room_bytes:
                digest = record.fingerprint.digest()
                await self._driver.apply(Pin(record.id, digest, tuple(slots), pinned=False))
                raise _no_room(member.name, needed_bytes, room_bytes)


def _shortage(needed: Counter[str], room: Counter[str]) -> OverloadedError | None:
    for member, needed_bytes in needed.items():
        if needed_bytes > (room_bytes := max(room[member], 0)):
            return _no_room(member, needed_bytes, room_bytes)
    return None


def _no_room(member: str, needed_bytes: int, pinnable_bytes: int) -> OverloadedError:
    return OverloadedError(
        f"cannot pin {needed_bytes} more bytes on the member {member}, "
        f"which has room for {pinnable_bytes}",
        field="engine.pinned_bytes_max",
        hint="pins are stored on the members: unpin blocks, add a shard, "
        "or raise the members' `memory` and `pinned_max`, or the quota",
    )
