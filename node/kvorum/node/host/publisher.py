"""Sends the locations of a host's blocks, and its clients' overwrites, to the members."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections import defaultdict, deque
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.engine.events.base import Replicate
from kvorum.node.host.link import MemberLinks
from kvorum.node.ipc.host_messages import ListLocations, LocationChanges, TakeLocations
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.placement.hosts.directory import IDS_MAX, location_slot, pack_ids
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2, host_pb2

_LOG: Final = logging.getLogger(__name__)

PAUSE_S_MIN: Final = 0.05
PENDING_MAX: Final = 1 << 16
"""Ids that wait for one member, beyond which it gets a new listing instead; and overwrites."""
_CHANGES_MAX: Final = IDS_MAX // 2
"""In one request."""
_CALL_S: Final = 5.0
_RETRY_S: Final = 0.5
_TAKE_PAUSE_S: Final = 0.01


class _Outbox:
    """What one member lacks.

    A *pass* sends all of the host's blocks, page by page. A listing begins with one. Further
    passes correct it in place, so that lookups keep finding the locations that are already right.

    Attributes:
        is_present: the changes since its listing began, by id.
        is_started: whether the member has accepted that listing.
        next_page: where the pass continues; None once it is complete.
        needs_pass: whether another pass must follow.
        departed: slots that the member has lost, and whose locations it may still have.
        refills: the member's latest `SyncResponse.refills`.
    """

    def __init__(self, listing: int) -> None:
        self.overwrites: deque[Replicate] = deque(maxlen=PENDING_MAX)
        self.changed = asyncio.Event()
        self.refills = 0
        self.restart(listing)

    def restart(self, listing: int) -> None:
        """Begin a new listing."""
        self.listing = listing
        self.is_present: dict[int, bool] = {}
        self.is_started = False
        self.next_page: int | None = 0
        self.needs_pass = False
        self.departed: set[int] = set()
        self.changed.set()

    def request_pass(self) -> None:
        """Send all blocks again, after the current pass."""
        if self.is_started:  # otherwise the first page is still to come
            self.needs_pass = True
            self.changed.set()

    def advance(self, next_page: int | None) -> None:
        """Record that the member has accepted the pages before `next_page`."""
        self.is_started = True
        self.next_page = next_page
        if next_page is not None:
            return
        if self.needs_pass:
            self.needs_pass = False
            self.next_page = 0
        else:
            self.departed.clear()


class Publisher:
    """Keeps each member's listing equal to the host's blocks in that member's slots."""

    def __init__(
        self, node: NonVotingContext, control: ControlFollower, links: MemberLinks
    ) -> None:
        self._driver = node.driver
        self._control = control
        self._links = links
        self._listings = itertools.count(1)
        self._outboxes: dict[Member, _Outbox] = {}
        self._slots = control.map.slots

    def check_listing(self, member: Member, response: host_pb2.SyncResponse) -> None:
        """Contact a member that has another listing, as after its restart, or lacks changes."""
        outbox = self._outboxes.get(member)
        if outbox is None:
            return
        if response.listing != outbox.listing or outbox.is_present:
            outbox.changed.set()
        if response.listing == outbox.listing and response.refills != outbox.refills:
            outbox.request_pass()
        outbox.refills = response.refills

    async def collect(self) -> NoReturn:
        """Distribute the data process's changes to the outboxes, until cancelled."""
        while True:
            try:
                changes = await self._driver.apply(TakeLocations())
            except KvorumError as error:
                _LOG.warning("cannot read the changed locations: %s", error)
                changes = LocationChanges([], [], [], has_overflowed=True)
                await asyncio.sleep(_RETRY_S)
            self._distribute(changes)
            await asyncio.sleep(_TAKE_PAUSE_S)

    def follow_slots(self, slots: SlotMap) -> None:
        """Correct the listings of the members whose slots differ in a new map."""
        if slots is self._slots:
            return
        departed: dict[int, list[int]] = {}  # of each shard that has lost or gained slots
        for slot, (source, target) in enumerate(zip(self._slots.owners, slots.owners, strict=True)):
            if source != target:
                departed.setdefault(source, []).append(slot)
                departed.setdefault(target, [])
        self._slots = slots
        for member, outbox in self._outboxes.items():
            if member.shard in departed:
                lost = outbox.departed.union(departed[member.shard])
                outbox.departed = {slot for slot in lost if slots.owners[slot] != member.shard}
                outbox.request_pass()

    def _distribute(self, changes: LocationChanges) -> None:
        owners, by_shard = self._slots.owners, defaultdict[int, dict[int, bool]](dict)
        for ids, is_present in ((changes.added, True), (changes.removed, False)):
            for block_id in ids:
                by_shard[owners[location_slot(block_id)]][block_id] = is_present
        for member, outbox in self._outboxes.items():
            outbox.is_present.update(by_shard[member.shard])
            if outbox.departed:  # the pass will not list a block that is gone
                gone = (x for x in changes.removed if location_slot(x) in outbox.departed)
                outbox.is_present.update(dict.fromkeys(gone, False))
            outbox.overwrites += [x for x in changes.overwrites if owners[x.slot] == member.shard]
            if changes.has_overflowed or len(outbox.is_present) > PENDING_MAX:
                outbox.restart(next(self._listings))
            # A stale location costs only a request, so removals wait for an addition or a poll.
            has_additions = any(by_shard[member.shard].values())
            if has_additions or outbox.overwrites or len(outbox.is_present) >= _CHANGES_MAX:
                outbox.changed.set()

    async def publish(self, member: Member) -> NoReturn:
        """Send one member its outbox until cancelled."""
        outbox = self._outboxes[member] = _Outbox(next(self._listings))
        outbox.changed.clear()  # until the first poll has registered the host
        try:
            while True:
                await outbox.changed.wait()
                outbox.changed.clear()
                try:
                    pause_s = await self._send(member, outbox)
                except KvorumError as error:
                    _LOG.debug("publication failed: node=%s: %s", member.name, error)
                    pause_s = (error.retry_after_s or _RETRY_S) * random.uniform(0.5, 1.5)  # noqa: S311  # jitter
                if outbox.is_present or outbox.overwrites or outbox.next_page is not None:
                    outbox.changed.set()
                await asyncio.sleep(max(pause_s, PAUSE_S_MIN))
        finally:
            del self._outboxes[member]

    async def _send(self, member: Member, outbox: _Outbox) -> float:
        """Send one request, and return the pause before the next. A failure loses nothing."""
        listing, next_page = outbox.listing, outbox.next_page
        changes = dict(itertools.islice(outbox.is_present.items(), _CHANGES_MAX))
        overwrites = list(itertools.islice(outbox.overwrites, limits.BATCH_ITEMS_MAX))
        present = [block_id for block_id, is_present in changes.items() if is_present]
        removed = [block_id for block_id, is_present in changes.items() if not is_present]
        # The page is newer than `changes`. The first request has none: the member may be down.
        if next_page is not None and outbox.is_started:
            ids, next_page = await self._driver.apply(ListLocations(next_page))
            present += ids
        owners = self._slots.owners
        added = [x for x in present if owners[location_slot(x)] == member.shard]
        if outbox.departed:
            removed += [x for x in present if location_slot(x) in outbox.departed]
        request = host_pb2.PublishRequest(
            listing=listing,
            is_first=not outbox.is_started,
            is_complete=next_page is None,
            removed=pack_ids(removed),
            added=pack_ids(added),
            overwrites=map(_overwrite_message, overwrites),
        )
        result = await self._links.call(member, host_pb2.HostCall(publish=request), _CALL_S)
        response = result.publish
        for overwrite in overwrites:
            if outbox.overwrites[0] is overwrite:  # unless the queue has overflowed meanwhile
                outbox.overwrites.popleft()
        if response.listing != listing:
            outbox.restart(next(self._listings))
        elif outbox.listing == listing:
            outbox.advance(next_page)
            for block_id, is_present in changes.items():
                if outbox.is_present[block_id] is is_present:
                    del outbox.is_present[block_id]
        return response.pause_ms / 1000


def _overwrite_message(write: Replicate) -> host_pb2.Overwrite:
    return host_pb2.Overwrite(
        tenant=write.namespace.tenant,
        namespace=write.namespace.name,
        block=common_pb2.BlockRef(key=write.key, slot=write.slot),
        clock=write.clock,
    )
