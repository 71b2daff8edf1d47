"""Offers a host's pins to the members, and keeps them until the members have them on drives.

Members without drives lose their pins when they restart together. So the host keeps its own, and
offers them again. Each of its pins is in one of three states:

    single: the members have not taken it, because they are down or full, or still copy it.
    held: the members have it in memory. The host may release it to make room for a new pin.
    saved: all its replicas have it on their drives. The host releases it at once.

While the host leaves, members forward its single pins to other hosts, and report them as held.
Unpins do not travel here, but in the members' logs.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.control.holders.pins import OFFER_S_MAX, offer_pins, pins_request
from kvorum.node.engine.events import ListPins, MergePins, NamespaceId, NamespaceRecord, PinMark
from kvorum.node.engine.events.cluster import GetPinRoom, ReleasePins
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.runtime.process import wait_for_event
from kvorum.placement import Member
from kvorum.placement.host_changes import Follower
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_PAUSE_S_MIN: Final = 2.0
_PAUSE_FACTOR: Final = 10
"""Repeated offers take at most a tenth of the time, as far as `OFFER_S_MAX` allows."""


@dataclass(slots=True)
class _Pins:
    """A namespace's pins as of their last offer. `position` is the next one for `ListPins`."""

    position: int = 0
    single: set[bytes] = field(default_factory=set)
    held: dict[bytes, PinMark] = field(default_factory=dict)


class PinHandoff:
    """Offers new pins at once, and all pins again at growing intervals or when a member returns."""

    def __init__(  # its collaborators
        self,
        own: host_pb2.Host,
        node: NonVotingContext,
        control: ControlFollower,
        channels: PeerChannels,
        members: MemberBlocks,
        changes: Follower,
    ) -> None:
        self._own = own
        self._driver = node.driver
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._control = control
        self._channels = channels
        self._members = members
        self._changes = changes
        self._pins: dict[NamespaceId, _Pins] = {}
        self._incarnations: dict[str, int] = {}
        self._restarted_s = 0.0  # when it last found that a member has restarted
        self._repeat_s = 0.0
        self._must_repeat = False  # a pass in progress may still postpone `_repeat_s`
        self._pause_s = _PAUSE_S_MIN
        self._is_due = asyncio.Event()
        self._next_pass = asyncio.Event()

    @property
    def single_pins(self) -> int:
        """The pinned blocks that the members have not taken."""
        return sum(len(pins.single) for pins in self._pins.values())

    def is_single(self, name: NamespaceId, key: bytes, offered: asyncio.Event) -> bool:
        """Return whether the members may lack a new pin. `offered` is from `send_new`."""
        pins = self._pins.get(name, _Pins())
        return key in pins.single if offered.is_set() else key not in pins.held

    def send_new(self) -> asyncio.Event:
        """Return an event that is set once the pins made so far have been offered."""
        self._is_due.set()
        return self._next_pass

    async def flush(self) -> None:
        """Offer all pins before a stop."""
        self._must_repeat, self._pause_s = True, _PAUSE_S_MIN
        await self.send_new().wait()

    def on_response(self, member: Member, response: host_pb2.SyncResponse) -> None:
        """Have all pins offered again if a member has restarted."""
        if self._incarnations.get(member.name) != response.answerer.incarnation:
            self._incarnations[member.name] = response.answerer.incarnation
            self._restarted_s = time.monotonic()
            self._repeat_soon()

    async def make_room(self, name: NamespaceId, keys: Collection[bytes], size_bytes: int) -> bool:
        """Release held pins for a new pin of `keys`; return False if that cannot help.

        The latest go first, so that a series of pins does not displace all the earlier ones.
        """
        lacking_bytes = max(size_bytes - await self._driver.apply(GetPinRoom(name)), 1)
        needed = {(name, key) for key in keys}
        held = [
            (space, pin)
            for space, pins in self._pins.items()
            for pin in pins.held.values()
            if pin.size_bytes and (space, pin.key) not in needed
        ]
        held.sort(key=lambda item: item[1].clock)
        released = defaultdict[NamespaceId, list[PinMark]](list)
        while held and lacking_bytes > 0:
            space, pin = held.pop()
            released[space].append(pin)
            lacking_bytes -= pin.size_bytes
        if lacking_bytes > 0:
            return False
        for space, marks in released.items():
            for mark in marks:
                del self._pins[space].held[mark.key]
        await self._driver.apply_all([ReleasePins(x, (*marks,)) for x, marks in released.items()])
        return True

    async def run(self) -> NoReturn:
        """Offer pins until cancelled, also those that a start has restored."""
        while True:
            await wait_for_event(self._is_due, _PAUSE_S_MIN)
            self._is_due.clear()
            done, self._next_pass = self._next_pass, asyncio.Event()
            before = self.single_pins
            await self._offer_due()
            done.set()
            if self.single_pins < before:  # a long copy takes several offers
                self._repeat_soon()
            if self.single_pins and not before:
                message = "pins have one copy, as the members are unreachable or full: blocks=%d"
                _LOG.warning(message, self.single_pins)

    def _repeat_soon(self) -> None:
        self._pause_s = _PAUSE_S_MIN
        self._repeat_s = min(self._repeat_s, time.monotonic() + _PAUSE_S_MIN)

    async def _offer_due(self) -> None:
        started_s = time.monotonic()
        # A restarted member has forgotten its unpins and deletes, and would accept their pins.
        has_all_changes = self._changes.confirmed_s >= self._restarted_s
        is_repeat = has_all_changes and (self._must_repeat or started_s >= self._repeat_s)
        if is_repeat:
            self._must_repeat = False
            self._repeat_s = started_s + self._pause_s
            self._pause_s = min(2 * self._pause_s, OFFER_S_MAX)
        records = [one for one in self._driver.records() if one.policy.on_hosts and not one.deleted]
        self._pins = {one.id: self._pins.get(one.id) or _Pins() for one in records}
        for record in records:
            try:
                await self._offer_namespace(record, is_repeat=is_repeat)
            except KvorumError as error:
                _LOG.debug("cannot list the pins of %s/%s: %s", *record.id, error)
        if is_repeat:
            ended_s = time.monotonic()
            rest_s = min(_PAUSE_FACTOR * (ended_s - started_s), OFFER_S_MAX)
            self._repeat_s = max(self._repeat_s, ended_s + rest_s)

    async def _offer_namespace(self, record: NamespaceRecord, *, is_repeat: bool) -> None:
        pins = self._pins[record.id]
        unlisted = pins.single | pins.held.keys() if is_repeat else set()
        after, more = 0 if unlisted else pins.position, True
        while more:
            marks, after, more = await self._driver.apply(ListPins(record.id, ALL_SLOTS, after))
            unlisted.difference_update(mark.key for mark in marks)
            await self._offer_page(record, pins, marks)
        for key in unlisted:  # its block was dropped
            pins.single.discard(key)
            pins.held.pop(key, None)
        if after > pins.position:  # members save a new pin soon, and an unpin makes room
            pins.position = after
            self._repeat_soon()

    async def _offer_page(
        self, record: NamespaceRecord, pins: _Pins, marks: Sequence[PinMark]
    ) -> None:
        for mark in marks:
            if not mark.pinned:
                pins.single.discard(mark.key)
                pins.held.pop(mark.key, None)
        if not (marks := [mark for mark in marks if mark.pinned]):
            return
        request = await pins_request(self._driver, self._own, record, marks)
        request.context.CopyFrom(self._context)
        held, saved, ended = await offer_pins(
            request, record, self._control.map, self._channels, self._members.is_reachable
        )
        for mark in marks:
            pins.single.discard(mark.key)
            pins.held.pop(mark.key, None)
            if mark.key in saved or mark.key in ended:
                continue
            if mark.key in held:
                pins.held[mark.key] = mark
            else:
                pins.single.add(mark.key)
        if saved:
            released = tuple(mark for mark in marks if mark.key in saved)
            await self._driver.apply(ReleasePins(record.id, released))
        if ended:  # the logs lack an expiry, such as that of a renewal through another host
            unpins = [x._replace(clock=ended[x.key], pinned=False) for x in marks if x.key in ended]
            await self._driver.apply(MergePins(record.id, record.created, tuple(unpins)))
