"""Offers a host's pins to the members, and keeps them until the members have them on disk.

Each of its pins is in one of four states:

    single: no other node has it, because the members are down or full, or still copy it.
    shared: the members are full, and have given it to a second host.
    held: one replica has it on disk. The host may release it to make room for a new pin.
    saved: all its replicas have it on disk. The host releases it at once.

Unpins do not travel here, but in the members' logs.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.holders.pins import OFFER_S_MAX, PinChanges, offer_pins, pins_request
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, host_leases_ms
from kvorum.node.engine.events.cluster import GetPinRoom, ListPins, MergePins, PinMark, ReleasePins
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.runtime.process import wait_for_event
from kvorum.placement.hosts.changes import Follower
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_PAUSE_S_MIN: Final = 2.0
_PAUSE_FACTOR: Final = 10
"""Repeated offers take at most a tenth of the time, as far as `OFFER_S_MAX` allows."""


@dataclass(slots=True)
class _Pins:
    """A namespace's pins as of their last offer, and when they are offered again."""

    single: set[bytes] = field(default_factory=set)
    shared: set[bytes] = field(default_factory=set)
    held: dict[bytes, PinMark] = field(default_factory=dict)
    repeat_s: float = math.inf
    pause_s: float = _PAUSE_S_MIN

    def discard(self, key: bytes) -> None:
        self.single.discard(key)
        self.shared.discard(key)
        self.held.pop(key, None)

    def repeat_within(self, delay_s: float) -> None:
        self.pause_s = _PAUSE_S_MIN
        self.repeat_s = min(self.repeat_s, time.monotonic() + delay_s)


class PinHandoff:
    """Offers new pins at once, and all pins again at growing intervals or when a member returns.

    Each namespace has its own intervals, and new pins go ahead of the other namespaces' repeats.
    """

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
        self._pin_changes = PinChanges(node.driver)
        self._pins: dict[NamespaceId, _Pins] = {}  # only of namespaces that have some
        self._incarnations: dict[str, int] = {}
        self._other_hosts: dict[str, int] = {}  # as each member counts them
        self._restarted_s = 0.0  # when it last found that a member has restarted
        self._is_due = asyncio.Event()
        self._next_pass = asyncio.Event()
        self._flushed: asyncio.Event | None = None  # while a flush waits for its pass to begin

    @property
    def single_pins(self) -> int:
        """The pinned blocks that no other node has."""
        return sum(len(pins.single) for pins in self._pins.values())

    @property
    def held_bytes(self) -> int:
        """The size of the pins that `make_room` may release."""
        return sum(pin.size_bytes for pins in self._pins.values() for pin in pins.held.values())

    def is_unwritten(self, name: NamespaceId, key: bytes) -> bool:
        """Return whether this host has offered a pin, and no member has it on disk."""
        pins = self._pins.get(name)
        return pins is not None and (key in pins.single or key in pins.shared)

    def is_new_unwritten(self, name: NamespaceId, key: bytes, offered: asyncio.Event) -> bool:
        """Return whether the members' disks may lack a new pin. `offered` is from `send_new`."""
        if offered.is_set():
            return self.is_unwritten(name, key)
        return key not in self._pins.get(name, _Pins()).held

    def send_new(self) -> asyncio.Event:
        """Return an event that is set once the pins made so far have been offered."""
        self._is_due.set()
        return self._next_pass

    async def flush(self) -> None:
        """Offer all pins before a stop."""
        flushed = self._flushed = self._flushed or asyncio.Event()
        self._is_due.set()
        await flushed.wait()

    def on_response(self, member: Member, response: host_pb2.SyncResponse) -> None:
        """Have pins offered again if a member has restarted, or hosts have come or gone."""
        if self._other_hosts.get(member.name) != response.other_hosts:
            self._other_hosts[member.name] = response.other_hosts
            for pins in self._pins.values():
                if pins.single or pins.shared:
                    pins.repeat_within(_PAUSE_S_MIN)
        if self._incarnations.get(member.name) != response.answerer.incarnation:
            self._incarnations[member.name] = response.answerer.incarnation
            self._restarted_s = time.monotonic()
            for pins in self._pins.values():
                pins.repeat_within(_PAUSE_S_MIN)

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
            if self._flushed is None:
                # A tick could come just before a repeat is due, and double its interval.
                wait = wait_for_event if self._pins else periodic.wait
                await wait(self._is_due, _PAUSE_S_MIN)
            flushed, self._flushed = self._flushed, None
            on_hosts = host_leases_ms(self._driver.records())
            self._pins = {name: pins for name, pins in self._pins.items() if name in on_hosts}
            if flushed is not None:
                for pins in self._pins.values():
                    pins.repeat_within(0.0)
            before = self.single_pins
            await self._offer_new()
            await self._repeat_due()
            if flushed is not None:
                flushed.set()
            if not before and self.single_pins:
                message = "pins have one copy, as other nodes are unreachable or full: blocks=%d"
                _LOG.warning(message, self.single_pins)

    async def _offer_new(self) -> None:
        self._is_due.clear()
        done, self._next_pass = self._next_pass, asyncio.Event()
        await self._pin_changes.collect()
        unlisted, has_unpins = self._pin_changes.unlisted, False
        for name, after in list(unlisted.items()):
            try:
                has_unpins |= await self._offer_namespace(name, after)
            except KvorumError as error:
                _LOG.debug("cannot list the pins of %s/%s: %s", *name, error)
            else:
                del unlisted[name]
            if name in self._pins:  # members save a new pin soon
                self._pins[name].repeat_within(_PAUSE_S_MIN)
        if has_unpins:  # they make room
            for pins in self._pins.values():
                if pins.single or pins.shared:
                    pins.repeat_within(_PAUSE_S_MIN)
        done.set()

    async def _repeat_due(self) -> None:
        started_s, resting = time.monotonic(), []
        for name, pins in [item for item in self._pins.items() if item[1].repeat_s <= started_s]:
            if self._is_due.is_set():
                await self._offer_new()
            # A member with a new disk knows no unpins or deletes, and would accept their pins.
            if self._changes.confirmed_s < self._restarted_s:
                break
            pins.repeat_s = started_s + pins.pause_s
            pins.pause_s = min(2 * pins.pause_s, OFFER_S_MAX)
            before = len(pins.single)
            try:
                await self._offer_namespace(name, 0)
            except KvorumError as error:
                _LOG.debug("cannot list the pins of %s/%s: %s", *name, error)
            if len(pins.single) < before:  # a long copy takes several offers
                pins.repeat_within(_PAUSE_S_MIN)
            else:
                resting.append(pins)
        ended_s = time.monotonic()
        rest_s = min(_PAUSE_FACTOR * (ended_s - started_s), OFFER_S_MAX)
        for pins in resting:
            pins.repeat_s = max(pins.repeat_s, ended_s + rest_s)

    async def _offer_namespace(self, name: NamespaceId, after: int) -> bool:
        """Offer the pins after a serial, or all for 0; return whether any unpin was among them."""
        record = self._driver.namespace(name)
        pins = self._pins.setdefault(name, _Pins())
        unlisted = set() if after else pins.single | pins.shared | pins.held.keys()
        has_unpins, more = False, True
        while more:
            marks, after, more = await self._driver.apply(ListPins(name, None, after))
            unlisted.difference_update(mark.key for mark in marks)
            has_unpins |= not all(mark.pinned for mark in marks)
            await self._offer_page(record, pins, marks)
        for key in unlisted:  # its block was dropped
            pins.discard(key)
        if not (pins.single or pins.shared or pins.held):
            del self._pins[name]
        return has_unpins

    async def _offer_page(
        self, record: NamespaceRecord, pins: _Pins, marks: Sequence[PinMark]
    ) -> None:
        for mark in marks:
            if not mark.pinned:
                pins.discard(mark.key)
        if not (marks := [mark for mark in marks if mark.pinned]):
            return
        lag_s = time.monotonic() - self._changes.confirmed_s
        lag_ms = max(math.ceil(1000 * lag_s), 0) if math.isfinite(lag_s) else None
        request = await pins_request(self._driver, self._own, record, marks, lag_ms)
        request.context.CopyFrom(self._context)
        taken, written, saved, ended = await offer_pins(
            request, record, self._control.map, self._channels, self._members.is_reachable
        )
        for mark in marks:
            pins.discard(mark.key)
            if mark.key in saved or mark.key in ended:
                continue
            if mark.key in written:
                pins.held[mark.key] = mark
            elif mark.key in taken:
                pins.shared.add(mark.key)
            else:
                pins.single.add(mark.key)
        if saved:
            released = tuple(mark for mark in marks if mark.key in saved)
            await self._driver.apply(ReleasePins(record.id, released))
        if ended:  # the logs lack an expiry, such as that of a renewal through another host
            unpins = [x._replace(clock=ended[x.key], pinned=False) for x in marks if x.key in ended]
            await self._driver.apply(MergePins(record.id, record.created, tuple(unpins)))
