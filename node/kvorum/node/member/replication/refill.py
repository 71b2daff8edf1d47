"""Keeps the eventual tier's blocks across a restart, in both directions.

`Backfill` sends blocks: to a peer that has restarted, and from this node before it stops. Unlike
periodic repair it runs at once, includes old blocks, ignores how full the peer is, and waits for
acknowledgements. `Refill` runs on a node that has just started and tracks its peers' backfills.

A node with a disk sends its blocks in use first, and neither readiness nor a drain waits for the
others: a restart does not lose them. They are sent only as far as the peer's disk has room, since a
full disk lacks mostly the old blocks that it has evicted.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.slot_map import ALL_SLOTS, ServedSlots
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import NamespaceRecord, Replicate
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication.anti_entropy import is_spread
from kvorum.node.member.replication.comparison import CALL_S, ReplicaComparer, count_fitting
from kvorum.node.member.replication.holding import HeldBlocks, HoldRequester
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

PEER_WAIT_S: Final = 10.0
"""Silence after which a node becomes ready, or serves Redis keys, without a peer's copies."""

STALL_S: Final = 60.0
"""Time without progress after which a starting node no longer waits for a peer's copies."""

PASSES_MAX: Final = 3
"""Comparisons per refill. Another one follows if blocks were rejected or dropped from the queue."""

_RESPONSE_WAIT_S: Final = 0.5
_RETRY_S: Final = 0.1


@dataclass(slots=True)
class Transfer:
    """Progress of a backfill to one peer, in blocks.

    Attributes:
        incarnation: the run of the peer that it is for.
        room_bytes: what the peer's disk still takes without an eviction.
        unsent: found missing and not queued yet.
        done: set when the peer has all that its readiness waits for.
    """

    incarnation: int = 0
    room_bytes: int = 0
    sent: int = 0
    unsent: int = 0
    done: asyncio.Event = field(default_factory=asyncio.Event)


class Backfill:
    """Sends the other members of the shard the blocks that they need around a restart."""

    def __init__(
        self,
        config: NodeConfig,
        served_slots: ServedSlots,
        replicator: Replicator,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
    ) -> None:
        self._throttle = replicator.repair_throttle
        self._served_slots = served_slots
        self._driver = driver
        self._lifecycle = lifecycle
        self._streams = replicator.streams
        self._comparers = {
            name: ReplicaComparer(stream.peer, channels, driver, lifecycle)
            for name, stream in self._streams.items()
        }
        self._has_disk = bool(config.cold_dir)
        self.held = HeldBlocks(driver)
        self._hold_requester = HoldRequester(self._streams, driver, channels, lifecycle)
        self._refills: dict[str, Transfer] = {}
        self._requested = {name: asyncio.Event() for name in self._streams}

    @property
    def unsent_blocks(self) -> int:
        """Blocks that restarted peers are known to lack and that are not queued yet."""
        return sum(transfer.unsent for transfer in self._refills.values())

    def delivery_status(self, peer: str) -> node_health_pb2.ListChangesResponse:
        """Return how far the replication stream has delivered this node's changes to a peer."""
        now_ms = self._driver.clock.now_ms()
        status = node_health_pb2.ListChangesResponse(
            incarnation=self._lifecycle.identity.incarnation, now_ms=now_ms
        )
        if (stream := self._streams.get(peer)) is not None:
            lag = stream.queue.lag(now_ms)
            status.dropped_entries = stream.queue.overflowed
            status.dropped_changes = stream.queue.lost_changes
            status.connected.extend(name for name, one in self._streams.items() if one.connected)
            if not (stream.connected and stream.is_up):  # `StallBarrier` waits for both
                stream.reconnect_now()
            elif lag.entries == len(stream.queue):  # the lag omits invalidations beside the queue
                status.delivered_ms = now_ms - lag.ms
        return status

    async def refill(self, peer: str, incarnation: int, room_bytes: int) -> Transfer:
        """Start refilling an incarnation of a peer, once; wait briefly and return the progress."""
        transfer = self._refills.get(peer) or Transfer()
        if self._throttle is None or peer not in self._streams:
            transfer.done.set()
        elif transfer.incarnation != incarnation:
            transfer = self._refills[peer] = Transfer(incarnation, room_bytes)
            self._requested[peer].set()
        await wait_for_event(transfer.done, _RESPONSE_WAIT_S)
        return transfer

    async def run(self) -> None:
        """Serve refill requests until cancelled."""
        async with asyncio.TaskGroup() as group:
            for name in self._streams:
                group.create_task(self._serve(name), name=f"refill of {name}")

    async def _serve(self, name: str) -> None:
        stream, requested = self._streams[name], self._requested[name]
        await requested.wait()
        while True:
            requested.clear()
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(self._refill_peer(stream, self._refills[name]))
                await requested.wait()
                sending.cancel()  # the rest of a disk would delay the new request for hours

    async def _refill_peer(self, stream: ReplicationStream, transfer: Transfer) -> None:
        name = stream.peer.name
        try:
            await self._send_in_passes(stream, transfer, whole_disk=False)
            await self._return_held(stream, transfer)
            transfer.done.set()
            if self._has_disk:
                await self._send_in_passes(stream, transfer, whole_disk=True)
        except KvorumError as error:
            _LOG.debug("refill interrupted: peer=%s: %s", name, error)
            # The peer's next request starts over, so a peer that is gone costs nothing.
            transfer.incarnation = transfer.unsent = 0
        else:
            _LOG.info("refill sent: peer=%s blocks=%d", name, transfer.sent)

    async def _send_in_passes(
        self, stream: ReplicationStream, transfer: Transfer, *, whole_disk: bool
    ) -> None:
        is_home = self._is_home(stream.peer)
        for _ in range(PASSES_MAX):
            if not await self._send(stream, is_home, transfer, whole_disk=whole_disk):
                return

    async def _return_held(self, stream: ReplicationStream, transfer: Transfer) -> None:
        """Send a peer the blocks held for it, and the pinned ones of local namespaces."""
        name = stream.peer.name
        for record in self._driver.records():
            if record.policy.at_writer and not record.deleted:
                blocks = await self.held.blocks_of(name, record.id)
                slots = ALL_SLOTS if record.policy.local else ()
                async for pinned in self._comparers[name].pins.send(
                    record.id, slots, periodic=False
                ):
                    blocks += pinned
                await self._queue(stream, {one.key: one for one in blocks}.values(), transfer)
        await stream.wait_acknowledged()
        await self.held.release(name)

    def _is_home(self, peer: Member) -> Callable[[NamespaceRecord, int], bool]:
        served = self._served_slots
        return lambda record, slot: peer.name in _homes(served, peer, slot, record.policy.replicas)

    async def evacuate(self, timeout_s: float) -> int:
        """Give every block a copy on a peer that stays; return how many may still lack one.

        Blocks that are meant to have one copy stay on the node's disk instead, if it has one.
        The count is a lower bound if the timeout ends the comparison.
        """
        if self._throttle is None or not self._streams:
            return 0
        transfers = {name: Transfer() for name in self._streams}
        try:
            async with asyncio.timeout(timeout_s):
                staying = await asyncio.gather(*map(self._announce_drain, self._streams))
                names = [name for name, stays in zip(self._streams, staying, strict=True) if stays]
                away = {self._lifecycle.identity.member.name, *self._streams} - set(names)
                status = await self._driver.totals()
                if not names:
                    return status.blocks
                lost, has_disk = 0, bool(status.counters.get("cold_capacity_bytes"))
                for name in names:
                    wanted = self._is_first(self._streams[name].peer, away, has_disk=has_disk)
                    lost += await self._send(self._streams[name], wanted, transfers[name])
                if not has_disk:
                    await self._hold_requester.offer_all(names, self._served_slots.mirrored)
                return lost
        except (KvorumError, TimeoutError) as error:
            _LOG.warning("blocks may have no copy on a peer: %s", str(error) or "drain timed out")
        return max(sum(transfer.unsent for transfer in transfers.values()), 1)

    def _is_first(
        self, peer: Member, away: Collection[str], *, has_disk: bool
    ) -> Callable[[NamespaceRecord, int], bool]:
        def is_first(record: NamespaceRecord, slot: int) -> bool:
            if has_disk and record.policy.replicas == 1:
                return False
            return peer.name in _homes(self._served_slots, peer, slot, 1, away)

        return is_first

    async def _announce_drain(self, name: str) -> bool:
        """Return whether a peer stays. It learns of the drain first, and so keeps the copies."""
        try:
            return self._streams[name].is_up and not await self._comparers[name].announce_drain()
        except KvorumError:
            return False

    async def _send(
        self,
        stream: ReplicationStream,
        wanted: Callable[[NamespaceRecord, int], bool],
        transfer: Transfer,
        *,
        whole_disk: bool = False,
    ) -> int:
        """Send a peer what it lacks in the wanted slots; return the entries that it did not store.

        Blocks that are only on disk and not in use are sent only with `whole_disk`, while they fit.

        Raises:
            KvorumError: the comparison failed or the stream is broken.
        """
        queue, name, shard = stream.queue, stream.peer.name, stream.peer.shard
        await _wait_connected(stream)
        lost = queue.overflowed + queue.refused
        for record in list(filter(is_spread, self._driver.records())):
            if whole_disk and transfer.room_bytes <= 0:
                break
            slots = _slots(len(self._streams) + 1, record, wanted)
            # Migration fills incoming slots.
            slots = [slot for slot in slots if self._served_slots.map.shard_of(slot) == shard]
            missing = self._comparers[name].missing(
                record.id, slots, releasing=True, in_use_only=self._has_disk and not whole_disk
            )
            async for found in missing:
                count = count_fitting(found, transfer.room_bytes) if whole_disk else len(found)
                await self._queue(stream, found[:count], transfer)
                if count < len(found):
                    transfer.room_bytes = 0
                    break
        await stream.wait_acknowledged()
        return queue.overflowed + queue.refused - lost

    async def _queue(
        self, stream: ReplicationStream, blocks: Collection[Replicate], transfer: Transfer
    ) -> None:
        assert self._throttle is not None  # noqa: S101  # checked by the callers
        transfer.unsent = len(blocks)
        for block in blocks:
            stream.require_connected()
            await self._throttle.offer(stream, block)
            transfer.sent, transfer.unsent = transfer.sent + 1, transfer.unsent - 1
            transfer.room_bytes -= block.size_bytes


def _homes(
    served_slots: ServedSlots, peer: Member, slot: int, count: int, away: Collection[str] = ()
) -> set[str]:
    return {member.name for member in served_slots.map.homes(peer.shard, slot, count, away)}


def _slots(
    members: int, record: NamespaceRecord, wanted: Callable[[NamespaceRecord, int], bool]
) -> list[int]:
    """Return the wanted slots. Placement repeats every `members` slots."""
    firsts = [first for first in range(members) if wanted(record, first)]
    return [slot for first in firsts for slot in range(first, limits.SLOTS, members)]


async def _wait_connected(stream: ReplicationStream) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CALL_S):
            while not stream.connected:
                stream.reconnect_now()
                await asyncio.sleep(_RETRY_S)
    stream.require_connected()


def is_lost(membership: Membership, name: str) -> bool:
    """Return whether a peer has been silent for too long to wait for its copies."""
    return membership.silent_ms(name) > PEER_WAIT_S * 1000


class Refill:
    """Requests this node's copies from the other members of its shard after a start.

    Attributes:
        pending: blocks received so far from each peer that readiness waits for. A peer that is down
            or stalls is removed for good, but its copies are still requested.
        skipped: the peers that were down and have not sent their copies since.
    """

    def __init__(
        self,
        config: NodeConfig,
        served_slots: ServedSlots,
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        own = lifecycle.identity.member
        self._peers = [
            one for one in served_slots.map.shard_members(own.shard) if one.name != own.name
        ]
        self.pending = {peer.name: 0 for peer in self._peers}
        self.skipped: set[str] = set()
        self._config = config
        self._driver = driver
        self._channels = channels
        self._lifecycle = lifecycle
        self._membership = membership
        self._progress_ms: dict[str, int] = {}
        lifecycle.restoring = True

    async def watch_disk(self) -> None:
        """Clear `Lifecycle.restoring` once the disk's blocks are in the index."""
        while self._lifecycle.restoring:
            with contextlib.suppress(KvorumError):
                counters = (await self._driver.totals()).counters
                self._lifecycle.restoring = bool(counters.get("cold_restoring"))
            await asyncio.sleep(_RETRY_S)

    async def run(self) -> None:
        """Return once every peer has refilled this node. Call it when the namespaces are known."""
        # Peers would send what the disk has.
        while self._lifecycle.restoring:  # noqa: ASYNC110  # `watch_disk` polls too
            await asyncio.sleep(_RETRY_S)
        async with asyncio.TaskGroup() as group:
            for peer in self._peers:
                group.create_task(self._refill_from(peer), name=f"refill from {peer.name}")

    async def _refill_from(self, peer: Member) -> None:
        self._progress_ms[peer.name] = self._driver.clock.running_ms()
        source = self._channels.peer(peer)
        while True:
            try:
                request = node_health_pb2.RefillRequest(
                    context=request_context(self._lifecycle.identity.map_digest),
                    caller=self._lifecycle.answerer(),
                    disk_room_bytes=await self._disk_room_bytes(),
                )
                response = await source.call(source.health.Refill, request, CALL_S)
            except KvorumError as error:
                _LOG.debug("refill request failed: peer=%s: %s", peer.name, error)
            else:
                if response.done:
                    break
                self._record(peer.name, response.sent_blocks)
            is_waiting = self._keep_waiting(peer.name)
            await asyncio.sleep(_RETRY_S if is_waiting else self._config.heartbeat_s)
        self.pending.pop(peer.name, None)
        self.skipped.discard(peer.name)

    async def _disk_room_bytes(self) -> int:
        if not self._config.cold_dir:
            return 0
        return (await self._driver.totals()).counters.get("cold_room_bytes", 0)

    def _record(self, name: str, blocks: int) -> None:
        if blocks and self.pending.get(name, blocks) != blocks:
            self.pending[name] = blocks
            self._progress_ms[name] = self._driver.clock.running_ms()

    def _keep_waiting(self, name: str) -> bool:
        """Stop waiting for a peer that is down or stalls; return whether readiness still waits."""
        is_down = is_lost(self._membership, name)
        now_ms = self._driver.clock.running_ms()
        has_stalled = now_ms - self._progress_ms[name] >= STALL_S * 1000
        if is_down:
            self.skipped.add(name)
            self._progress_ms[name] = now_ms
        elif has_stalled:
            self.skipped.discard(name)
        if (is_down or has_stalled) and self.pending.pop(name, None) is not None:
            why = "it is down" if is_down else "the refill stalled"
            _LOG.warning("not waiting for copies: peer=%s: %s", name, why)
        return name in self.pending
