"""Anti-entropy repair between the members of a shard.

A member misses blocks when a replication queue overflows or when it restarts. Each node therefore
compares its contents with every peer periodically and sends what the peer lacks. Audits resolve
missed deletes and conflicts, even with a peer that is too full to accept repairs.

A round starts by listing the namespaces' versions, and each step skips the settled ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError, NamespaceNotFoundError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.slot_map import ALL_SLOTS, ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import NamespaceRecord, Replicate
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.engine.events.cluster import ListVersions
from kvorum.node.member.replication.comparison import DeleteAuditor, ReplicaComparer
from kvorum.node.member.replication.handoff import Handoff
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.settled import SettledNamespaces, Versions
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.member.replication.throttle import BackfillThrottle
from kvorum.node.member.replication.zone_copies import ZoneCopies
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.tenancy import EVENTUAL
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event

_LOG: Final = logging.getLogger(__name__)

_ABSENCE_CHECK_S: Final = 0.5
"""Longest interval between checks for absent members."""
_DELIVERY_POLL_S: Final = 0.05
_DISK_REST_RATIO: Final = 19
"""A disk has millions of blocks, so comparing it with a peer's gets a twentieth of the time."""


class _Audit:
    """One kind of audit against one peer."""

    def __init__(
        self, stream: ReplicationStream, comparer: ReplicaComparer, driver: EngineClient
    ) -> None:
        self._stream = stream
        self._auditor = DeleteAuditor(comparer, driver)
        self._settled = SettledNamespaces(self._auditor.is_midway)

    async def run(
        self,
        records: Sequence[NamespaceRecord],
        versions: Versions,
        slots_of: Callable[[NamespaceRecord], Collection[int]],
    ) -> AsyncIterator[Replicate]:
        """Apply the peer's deletes; yield the blocks for which it holds a losing group."""
        self._auditor.retain([record.id for record in records if record.id in versions])
        for record in self._settled.due(records, versions):
            if not self._stream.connected:
                return
            with _unless_deleted(record):
                has_conflict = False
                async for block in self._auditor.audit_pages(record.id, slots_of(record)):
                    has_conflict = True
                    yield block
                if not has_conflict:
                    self._settled.found_nothing(record.id)


class _Peer:
    """Another member of the shard, and the progress of each step with it."""

    def __init__(
        self, stream: ReplicationStream, comparer: ReplicaComparer, driver: EngineClient
    ) -> None:
        self.stream = stream
        self.comparer = comparer
        self.repair = SettledNamespaces(comparer.pins.is_midway)
        self.copies = SettledNamespaces(comparer.pins.is_midway)
        self.shared_audit = _Audit(stream, comparer, driver)
        self.hot_audit = _Audit(stream, comparer, driver)  # so that it waits for no full pass
        self.local_audit = _Audit(stream, comparer, driver)


class AntiEntropy:
    """Runs repair, audit and handoff rounds against the other members of the shard."""

    def __init__(  # noqa: PLR0913  # `zone_copies` is keyword-only
        self,
        config: NodeConfig,
        served_slots: ServedSlots,
        replicator: Replicator,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        *,
        zone_copies: ZoneCopies,
    ) -> None:
        self._zone_copies = zone_copies
        self._interval_s = config.repair_s
        self._throttle = replicator.repair_throttle
        self._served_slots = served_slots
        self._driver = driver
        self._lifecycle = lifecycle
        self._absences = replicator.absences
        self._absence_found = asyncio.Event()
        self._hot = replicator.hot
        comparers = [
            (stream, ReplicaComparer(stream.peer, channels, driver, lifecycle))
            for stream in replicator.streams.values()
        ]
        self._peers = [_Peer(stream, comparer, driver) for stream, comparer in comparers]
        self._handed_off = SettledNamespaces()
        self._repaired = dict.fromkeys(replicator.streams, 0)
        self._rest_ratio = _DISK_REST_RATIO if config.cold_dir else 0
        self._rest_until_s: dict[str, float] = {}
        own = lifecycle.identity.member
        self._handoff = (
            None
            if self._throttle is None
            else Handoff(served_slots, own, comparers, replicator.hot, self._throttle)
        )

    def counters(self) -> dict[str, int]:
        """Return the handoff counters."""
        return {"unreturned_blocks": 0 if self._handoff is None else self._handoff.kept_blocks}

    def unrepaired(self, stream: ReplicationStream) -> int:
        """Return the entries that a peer missed since its last complete repair round began."""
        return 0 if self._throttle is None else _lost(stream) - self._repaired[stream.peer.name]

    async def run(self) -> None:
        """Run until cancelled, or return immediately if repair is disabled."""
        if self._throttle is None:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_absences(), name="absences")
            group.create_task(self._compare(self._throttle), name="comparisons")

    async def _watch_absences(self) -> NoReturn:
        """Detect absent members, independently of how long a repair round takes."""
        known: frozenset[str] = frozenset()
        while True:
            await periodic.tick(min(self._interval_s, _ABSENCE_CHECK_S))
            absent = self._absences.refresh()
            if absent and absent != known:
                _LOG.info("re-replicating for absent members: %s", ", ".join(sorted(absent)))
                self._rest_until_s.clear()
                self._absence_found.set()
            known = absent

    async def _compare(self, throttle: BackfillThrottle) -> NoReturn:
        while True:
            # A new absence starts a round early.
            await wait_for_event(self._absence_found, self._interval_s)
            self._absence_found.clear()
            for peer in self._peers:
                try:
                    versions = await self._versions_with(peer)
                    await self._repair(peer, versions, throttle)
                    await self._audit(peer, versions, throttle)
                    await self._share_local(peer, versions, throttle)
                except KvorumError as error:
                    name = peer.stream.peer.name
                    _LOG.info("anti-entropy round failed: peer=%s: %s", name, error)
            if not self._absences.names and not self._lifecycle.draining:
                await self._hand_off()

    async def _own_versions(self) -> Versions:
        """Return the versions of the namespaces that have anything to send, with the placement."""
        served = self._served_slots
        placement = served.map.epoch, served.unserved(), self._absences.names, self._hot.slots
        listed = await self._driver.apply(ListVersions(wanted=()))
        return {one.namespace: (one.version, placement) for one in listed if not one.is_empty}

    async def _versions_with(self, peer: _Peer) -> Versions:
        """Like `_own_versions`, combined with a peer's."""
        ours = await self._own_versions()
        theirs = await peer.comparer.versions(ours) if ours and peer.stream.connected else {}
        return {name: (ours[name], theirs[name]) if name in theirs else None for name in ours}

    async def _hand_off(self) -> None:
        """Hand off the blocks that this node holds on behalf of other members."""
        if self._handoff is None:
            return
        try:
            versions = await self._own_versions()
            records = [record for record in self._driver.records() if is_spread(record)]
            self._handoff.retain([record.id for record in records if record.id in versions])
            for record in self._handed_off.due(records, versions):
                with _unless_deleted(record):
                    if await self._handoff.run_once(self._driver, record):
                        self._handed_off.found_nothing(record.id)
        except KvorumError as error:
            _LOG.info("handoff failed: %s", error)

    async def _repair(self, peer: _Peer, versions: Versions, throttle: BackfillThrottle) -> None:
        """Send one peer the blocks that it lacks."""
        stream, comparer = peer.stream, peer.comparer
        loop, name = asyncio.get_running_loop(), stream.peer.name
        if loop.time() < self._rest_until_s.get(name, 0.0):
            return
        lost, comparing_s = _lost(stream), 0.0
        ends_s = loop.time() + self._interval_s

        async def delivered() -> bool:
            nonlocal comparing_s
            began_s = loop.time()
            has_arrived = await self._wait_for_delivery(stream, ends_s)
            comparing_s -= loop.time() - began_s
            return has_arrived

        comparer.pins.retain(versions)
        for record in peer.repair.due(filter(is_spread, self._driver.records()), versions):
            if not stream.connected or throttle.is_congested(stream):
                return
            # Queued blocks also look missing, so skip anything newer than the oldest entry.
            now_ms = self._driver.clock.now_ms()
            queued_since_ms = now_ms - stream.queue.lag(now_ms).ms
            count, slots = 0, self._shared_slots(stream, record)
            with _unless_deleted(record):
                resumed_s, lacking = loop.time(), 0
                missing = comparer.missing(record.id, slots, periodic=True, delivered=delivered)
                async for found in missing:
                    comparing_s += loop.time() - resumed_s
                    lacking += len(found)
                    for block in found:
                        if block.clock >> COUNTER_BITS < queued_since_ms and self._owns(block.slot):
                            await throttle.offer(stream, block)
                            count += 1
                    resumed_s = loop.time()
                if not lacking:
                    peer.repair.found_nothing(record.id)
            if count:
                _LOG.info("repaired: peer=%s namespace=%s blocks=%d", name, record.id.name, count)
                # Until they arrive, the peer offers their room again, and would then evict.
                await stream.wait_acknowledged()
        self._repaired[name] = lost
        self._rest_until_s[name] = loop.time() + self._rest_ratio * comparing_s

    async def _wait_for_delivery(self, stream: ReplicationStream, ends_s: float) -> bool:
        """Return whether a peer acknowledges the entries queued so far before `ends_s`."""
        loop, clock = asyncio.get_running_loop(), self._driver.clock
        queued_ms = clock.now_ms()
        while stream.connected and loop.time() < ends_s:
            await asyncio.sleep(_DELIVERY_POLL_S)
            now_ms = clock.now_ms()
            if now_ms - stream.queue.lag(now_ms).ms > queued_ms:
                return True
        return False

    async def _audit(self, peer: _Peer, versions: Versions, throttle: BackfillThrottle) -> None:
        """Apply a peer's deletes, and send it the part groups that win over its own."""
        records = [record for record in self._driver.records() if is_spread(record)]
        hot = peer.hot_audit.run(records, versions, lambda _: self._hot.slots)
        shared = peer.shared_audit.run(records, versions, partial(self._shared_slots, peer.stream))
        for winners in (hot, shared):
            async for block in winners:
                if self._served_slots.serves(block.slot):
                    await throttle.offer(peer.stream, block)

    async def _share_local(
        self, peer: _Peer, versions: Versions, throttle: BackfillThrottle
    ) -> None:
        """For local placement, apply a peer's deletes, and send it overwrites and copies."""
        stream = peer.stream
        if stream.is_draining:
            return
        records = [one for one in self._driver.records() if one.policy.local and not one.deleted]
        async for block in peer.local_audit.run(records, versions, lambda _: ALL_SLOTS):
            if block.overwrite:
                stream.offer(DropOverwritten.of(block))
        for record in peer.copies.due(records, versions):
            if not stream.connected or stream.is_draining:
                return
            with _unless_deleted(record):
                if await self._zone_copies.offer(record, stream, peer.comparer, throttle):
                    peer.copies.found_nothing(record.id)

    def _owns(self, slot: int) -> bool:
        """Whether this shard owns a slot.

        Incoming slots are backfilled by the migration and would be sent twice. Slots that another
        shard now owns are about to be dropped.
        """
        return self._served_slots.map.shard_of(slot) == self._lifecycle.identity.member.shard

    def _shared_slots(self, stream: ReplicationStream, record: NamespaceRecord) -> Collection[int]:
        """Return the slots that the peer should hold and this node holds or has extra copies of.

        An extra copy in a hot slot may have missed a delete, which the peer then reports.
        """
        own, homes = self._lifecycle.identity.member, self._served_slots.map.homes
        replicas, absent = record.policy.replicas, self._absences.names
        members = len(self._served_slots.map.shard_members(own.shard))
        slots = list[int]()
        for first in range(members):  # placement repeats every `members` slots
            holders = homes(own.shard, first, replicas, absent)
            if not stream.peer.is_among(holders):
                continue
            if own in holders:
                slots += range(first, limits.SLOTS, members)
            else:
                slots += [slot for slot in self._hot.slots if slot % members == first]
        return slots


@contextlib.contextmanager
def _unless_deleted(record: NamespaceRecord) -> Iterator[None]:
    """Skip a namespace that either node does not have, so that the round reaches the others."""
    try:
        yield
    except NamespaceNotFoundError:
        _LOG.debug("anti-entropy skipped: namespace=%s", record.id.name)


def _lost(stream: ReplicationStream) -> int:
    return stream.queue.overflowed + stream.queue.refused


def is_spread(record: NamespaceRecord) -> bool:
    """Whether a namespace is live and its replicas are placed by slot alone."""
    policy = record.policy
    return not record.deleted and policy.tier == EVENTUAL and not policy.at_writer
