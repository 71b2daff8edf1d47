"""Passes a host's pins to the members, which store them.

A pin stays on the host until they have it. That covers a long copy, an outage of the members, and
pins of 0.5.0 for which they have no room. Unpins do not travel here, but in the members' logs.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.control.holders.peers import blocks_message
from kvorum.node.control.holders.pins import offer_pins
from kvorum.node.engine.events import (
    ListPins,
    ListPrefixes,
    MergePins,
    NamespaceId,
    NamespaceRecord,
    PinMark,
)
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.runtime.process import wait_for_event
from kvorum.v1 import host_pb2, replication_pb2

_LOG: Final = logging.getLogger(__name__)

_PAUSE_S_MIN: Final = 2.0
_PAUSE_S_MAX: Final = 30.0
_PAUSE_FACTOR: Final = 10
"""Retries take at most a tenth of the time."""


class PinHandoff:
    """Sends this host's pins to their replicas, and then ends them here."""

    def __init__(
        self,
        own: host_pb2.Host,
        node: NonVotingContext,
        control: ControlFollower,
        channels: PeerChannels,
        members: MemberBlocks,
    ) -> None:
        self._own = own
        self._driver = node.driver
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._control = control
        self._channels = channels
        self._members = members
        self._sent: dict[NamespaceId, int] = {}  # the position in `ListPins`
        self._kept: dict[NamespaceId, set[bytes]] = {}
        self._retry_s = 0.0
        self._is_due = asyncio.Event()
        self._next_pass = asyncio.Event()

    @property
    def single_pins(self) -> int:
        """The pinned blocks that the members have not taken."""
        return sum(map(len, self._kept.values()))

    def kept(self, name: NamespaceId) -> set[bytes]:
        """Return the keys of a namespace's `single_pins`."""
        return self._kept.get(name, set())

    def send_new(self) -> asyncio.Event:
        """Return an event that is set once the pins made so far have been offered."""
        self._is_due.set()
        return self._next_pass

    async def flush(self) -> None:
        """Offer all remaining pins before a stop."""
        self._retry_s = 0.0
        await self.send_new().wait()

    async def run(self) -> NoReturn:
        """Send pins until cancelled, also those that a start has restored."""
        while True:
            await wait_for_event(self._is_due, _PAUSE_S_MIN)
            self._is_due.clear()
            done, self._next_pass = self._next_pass, asyncio.Event()
            before = self.single_pins
            try:
                await self._send_all()
            except KvorumError as error:
                _LOG.debug("cannot list the pins: %s", error)
            done.set()
            if self.single_pins and not before:
                message = "the members are unreachable or lack room, so pins stay here: blocks=%d"
                _LOG.warning(message, self.single_pins)

    async def _send_all(self) -> None:
        started_s = time.monotonic()
        is_retry = self.single_pins > 0 and started_s >= self._retry_s
        records = [one for one in self._driver.records() if one.policy.on_hosts and not one.deleted]
        self._sent = {one.id: self._sent.get(one.id, 0) for one in records}
        self._kept = {one.id: self.kept(one.id) for one in records}
        for record in records:
            await self._send(record, from_start=is_retry and bool(self._kept[record.id]))
        if is_retry:
            pause_s = _PAUSE_S_MIN + _PAUSE_FACTOR * (time.monotonic() - started_s)
            self._retry_s = time.monotonic() + min(pause_s, _PAUSE_S_MAX)

    async def _send(self, record: NamespaceRecord, *, from_start: bool) -> None:
        after = 0 if from_start else self._sent[record.id]
        kept, more = set() if from_start else set(self._kept[record.id]), True
        while more:
            marks, after, more = await self._driver.apply(ListPins(record.id, ALL_SLOTS, after))
            kept.difference_update(mark.key for mark in marks)
            if pins := [mark for mark in marks if mark.pinned]:
                kept |= await self._offer(record, pins)
        self._sent[record.id] = after
        self._kept[record.id] = kept

    async def _offer(self, record: NamespaceRecord, pins: Sequence[PinMark]) -> set[bytes]:
        """Return the keys of the pins that stay here."""
        blocks = await self._driver.apply(ListPrefixes(record.id, tuple(one.key for one in pins)))
        # One segment after another, so that a member with little room gets whole prefixes.
        order = {slot: at for at, slot in enumerate(dict.fromkeys(pin.slot for pin in pins))}
        blocks = tuple(sorted(blocks, key=lambda block: order.get(block.slot, 0)))
        slots = {block.key: block.slot for block in blocks[: limits.LOOKUP_BLOCKS_MAX]}
        sizes = {block.key: block.size_bytes for block in blocks}
        # The mark of a block that is only on disk has no size.
        pins = [x._replace(size_bytes=x.size_bytes or sizes.get(x.key, 0)) for x in pins]
        request = host_pb2.HoldPinsRequest(
            context=self._context,
            host=self._own,
            blocks=blocks_message(record, slots),
            created=record.created,
            marks=[replication_pb2.PinMark(**pin._asdict()) for pin in pins],
        )
        is_reachable = self._members.is_reachable
        taken = await offer_pins(request, record, self._control.map, self._channels, is_reachable)
        # An unpin with the pin's own timestamp does not end a renewal that was made meanwhile.
        if unpins := tuple(pin._replace(pinned=False) for pin in pins if pin.key in taken):
            await self._driver.apply(MergePins(record.id, record.created, unpins))
        return {pin.key for pin in pins} - taken
