"""The strong tier of one node: entry points for reads and writes, and its background tasks.

Any member of a shard can coordinate a request. Its group forwards commands and read barriers to the
leader.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import Final, NoReturn

from kvorum.consensus.interface import AppliedThrough, Event
from kvorum.consensus.machines.command import Outcome
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.write_id import parse_write_id
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.memory_budget import limits_of
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.ipc.forwarded_put import ForwardedPut
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.erasure import Eraser
from kvorum.node.member.strong.garbage_collection import ExpirySweeper, PayloadCollector
from kvorum.node.member.strong.get import PayloadReader
from kvorum.node.member.strong.named_values import NamedValueStore
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.put import PartGroups, Stored, StrongPut
from kvorum.node.member.strong.quotas import StrongQuotas, state_bytes
from kvorum.node.member.strong.repair import (
    MigrationFetcher,
    PayloadRepair,
    Scrubber,
    ZoneConfirmer,
)
from kvorum.node.member.strong.store.payload_store import PayloadStore
from kvorum.node.runtime.driver import EngineClient
from kvorum.node.runtime.storage.payload_paths import PAYLOAD_DIRECTORY
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.tenancy import STRONG
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2, common_pb2, status
from kvorum.v1.frames import Frame

BACKGROUND_PUTS_MAX: Final = 16
"""Completed stores that may still be waiting for zones outside the quorum."""
BARRIER_SHARE: Final = 0.8
"""Share of a call's timeout for its read barrier, so that an error still reaches the client."""
_REPLICA: Final = common_pb2.READ_CONSISTENCY_REPLICA
_RESOLVED: Final = {
    Outcome.OK: cache_pb2.PUT_OUTCOME_STORED,
    Outcome.ALREADY_STORED: cache_pb2.PUT_OUTCOME_ALREADY_STORED,
    Outcome.NOT_FOUND: cache_pb2.PUT_OUTCOME_ALREADY_STORED,
}

Results = Sequence[Stored | KvorumError]

_LOG: Final = logging.getLogger(__name__)


class StrongTier:
    """Serves strong-tier requests. A `scrub_bytes_per_s` of 0 disables scrubbing.

    Attributes:
        current_s: the monotonic time at which it last applied an entry while it had a leader.
    """

    def __init__(
        self,
        context: StrongContext,
        scrub_bytes_per_s: int = 0,
        state_bytes_max: float = math.inf,
    ) -> None:
        self.context = context
        self.reader = PayloadReader(context)
        self.quotas = StrongQuotas(
            context.group, context.namespaces, context.tenant_quotas, state_bytes_max
        )
        self.named_values = NamedValueStore(context, self.reader, self.quotas)
        self.current_s: float | None = None
        self._groups = PartGroups(time.monotonic)
        self._confirmer = ZoneConfirmer(context)
        self.repair = PayloadRepair(context, self.reader, self._confirmer)
        self.migration_fetcher = MigrationFetcher(context, self.repair)
        self.collector = PayloadCollector(context)
        self._expiry = ExpirySweeper(context)
        self._scrubber = None
        if scrub_bytes_per_s:
            self._scrubber = Scrubber(context, scrub_bytes_per_s)
        self._background_puts: set[asyncio.Task[None]] = set()
        self._applied_at = time.monotonic()
        context.group.subscribe(self._on_event)
        context.store.replaces_larger = self.named_values.replaces_larger

    async def run(self) -> NoReturn:
        """Run the background tasks until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.collector.run(), name="strong collector")
                tasks.create_task(self.collector.discard_refused(), name="strong discards")
                tasks.create_task(self._confirmer.run(), name="strong confirmer")
                tasks.create_task(self._expiry.run(), name="strong expiry")
                if self._scrubber is not None:
                    tasks.create_task(self._scrubber.run(), name="strong scrubber")
                await self.repair.run()
        finally:
            for task in self._background_puts:
                task.cancel()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, AppliedThrough):
            self._applied_at = time.monotonic()
            if self.context.group.leader() is not None:
                self.current_s = self._applied_at

    def namespace(self, identity: NamespaceId) -> NamespaceEntry | None:
        """Return a live strong-tier namespace, or None."""
        entry = self.context.find(identity)
        if entry is None or entry.deleted or entry.policy.tier != STRONG:
            return None
        return entry

    def counters(self) -> Mapping[str, int]:
        """Return the tier's status counters."""
        store, manifests = self.context.store, self.context.group.machine.manifests
        return {
            "strong_blocks": len(manifests),
            "strong_under_replicated": manifests.under_replicated,
            "strong_payloads": len(store),
            "strong_payload_bytes": store.used_bytes,
            "strong_payload_bytes_max": store.capacity_bytes,
            "strong_payloads_corrupt": store.corrupt,
            "strong_payloads_collected": self.collector.collected,
            "strong_payloads_fetched": self.repair.fetched,
            "strong_blocks_expired": self._expiry.expired,
            "strong_disk_failed": int(store.failure is not None),
            "strong_full": int(store.is_full or self.quotas.is_full),
            "strong_state_bytes": state_bytes(self.context.group.machine),
            "strong_remote_bytes": self.reader.remote_bytes,
        }

    # Reads

    async def prepare_read(
        self,
        consistency: common_pb2.ReadConsistency.ValueType,
        left_s: float,
        slots: Collection[int] = (),
    ) -> int | None:
        """Prepare for a read and return its staleness in ms, or None if it is linearizable.

        `slots` are the slots to be read that the map assigns to this shard.

        Raises:
            UnavailableError: no leader with a quorum is reachable.
        """
        if consistency == _REPLICA:
            return min(round((time.monotonic() - self._applied_at) * 1000), 2**32 - 1)
        end = time.monotonic() + left_s * BARRIER_SHARE
        await manifest_ops.read_barrier(self.context, slots, end)
        return None

    # Writes

    async def put(
        self,
        entry: NamespaceEntry,
        opening: cache_pb2.PutOpen,
        owned: Sequence[bool],
        frames: AsyncIterator[Frame[cache_pb2.PutRequest]] | ForwardedPut,
        end: float,
    ) -> Results:
        """Store block parts and return each item's result; see `StrongPut`.

        `frames` must yield validated messages, or be a PUT that waits in the data process.

        Raises:
            KvorumError: nothing was stored.
        """
        await manifest_ops.wait_initialized(self.context, (end - time.monotonic()) * BARRIER_SHARE)
        await self.quotas.refresh(entry, (end - time.monotonic()) * BARRIER_SHARE)
        put = StrongPut(self.context, self._groups, self.quotas, entry, opening, owned, end)
        in_background = False
        try:
            if isinstance(frames, ForwardedPut):
                await put.receive(frames)
            else:
                async for frame in frames:
                    await put.write(frame)
                    del frame  # release it before the next one is read
            await put.finish()
            results = [put.results[index] for index in range(len(opening.items))]
            if put.fanout.is_settled or len(self._background_puts) >= BACKGROUND_PUTS_MAX:
                self._confirmer.add(put.late_confirmations())
            else:
                task = asyncio.ensure_future(self._confirm_late_zones(put))
                self._background_puts.add(task)
                task.add_done_callback(self._background_puts.discard)
                in_background = True
        finally:
            if not in_background:
                put.close()
        return results

    async def _confirm_late_zones(self, put: StrongPut) -> None:
        """Confirm the zones that finish after the response was sent."""
        try:
            await put.fanout.wait_all()
            self._confirmer.add(put.late_confirmations())
        finally:
            put.close()

    async def delete(
        self,
        entry: NamespaceEntry,
        refs: Sequence[common_pb2.BlockRef],
        left_s: float,
        write_id: str = "",
    ) -> list[int]:
        """Delete blocks; see `manifest_ops.delete`."""
        write = manifest_ops.write_of(entry, write_id)
        end = time.monotonic() + left_s * BARRIER_SHARE
        await manifest_ops.wait_initialized(self.context, end - time.monotonic())
        left_s = max(end - time.monotonic(), 0.001)
        return await manifest_ops.delete(self.context, entry, refs, left_s, write)

    async def resolve(
        self, entry: NamespaceEntry, write_id: str, left_s: float, *, named: bool
    ) -> Results:
        """Return the results of an earlier write; see `manifest_ops.resolve`."""
        parse_write_id(write_id)  # it is not optional here
        write, left_s = manifest_ops.write_of(entry, write_id), left_s * BARRIER_SHARE
        return [
            Stored(_RESOLVED[item.outcome], item.version, item.zones)
            if item.outcome in _RESOLVED
            else UnavailableError(f"the write was not applied: {item.outcome.name}")
            for item in await manifest_ops.resolve(self.context, write, left_s, named=named)
        ]

    def put_result(self, result: Stored | KvorumError) -> cache_pb2.PutResult:
        """Convert one item's result to protobuf."""
        if isinstance(result, KvorumError):
            return cache_pb2.PutResult(
                outcome=cache_pb2.PUT_OUTCOME_REFUSED, error=status.to_detail(result)
            )
        return cache_pb2.PutResult(
            outcome=result.outcome,
            tier=common_pb2.TIER_STRONG,
            group=result.version,
            version=result.version,
            zones=self.context.zones_of(result.zones),
            replicas=self.context.group.machine.ownership.zones_target,
        )


class StrongHost:
    """Opens and closes the strong tier and its payload store."""

    def __init__(
        self,
        config: NodeConfig,
        cluster: ClusterFile,
        channels: PeerChannels,
        groups: Groups,
        driver: EngineClient,
    ) -> None:
        self._driver = driver
        self._config = config
        self._cluster = cluster
        self._channels = channels
        self._groups = groups
        self._member = groups.map_store.member
        self._store: PayloadStore | None = None
        self._tier: StrongTier | None = None
        self._eraser: Eraser | None = None
        self._peers: dict[tuple[Member, ...], Sequence[PeerClient]] = {}  # of other shards

    @property
    def store(self) -> PayloadStore:
        """The payload store."""
        if self._store is None:
            raise UnavailableError("the node is starting", field="node", retry_after_s=0.1)
        return self._store

    @property
    def tier(self) -> StrongTier:
        """The tier."""
        if self._tier is None:
            raise UnavailableError("the node is starting", field="node", retry_after_s=0.1)
        return self._tier

    async def open(self) -> None:
        """Open the store and create the tier. The groups must be open.

        Raises:
            PayloadDiskError: the directory is unusable.
        """
        state = self._config.state_folder
        folder = state / PAYLOAD_DIRECTORY
        self._store = await PayloadStore.open(folder, self._config.payload_max)
        self._store.write_payloads = self._driver.apply
        _LOG.info(
            "payload store opened: count=%d bytes=%d", len(self._store), self._store.used_bytes
        )
        members = self._groups.map_store.map.shard_members(self._member.shard)
        digest = self._cluster.digest()
        peers = [
            PeerClient(member, bit, self._channels, digest)
            for bit, member in enumerate(members)
            if member != self._member
        ]
        view = self._groups.view
        context = StrongContext(
            self._groups.shard,
            self._store,
            members,
            members.index(self._member),
            peers,
            view.namespaces.get,
            view.namespaces.values,
            self._remote_peers,
            lambda: view.quotas,
        )
        self._tier = StrongTier(
            context,
            self._config.scrub_max,
            limits_of(self._config).strong_state_bytes,
        )
        self._eraser = Eraser(
            context.group.machine, self._tier.collector, self._erase_log, view.deleted
        )

    def _erase_log(self, index: int) -> int:
        """With etcd, this node has no log files."""
        embedded = self._groups.shard.embedded
        return index if embedded is None else embedded.erase(index)

    def _remote_peers(self, shard: int) -> Sequence[PeerClient]:
        """Return the members of another shard, nearest first."""
        cluster_map = self._groups.map_store.map
        members = cluster_map.nearest(cluster_map.shard_members(shard), self._member.zone)
        found = self._peers.get(members)
        if found is None:
            digest = self._cluster.digest()
            found = [
                PeerClient(member, bit, self._channels, digest)
                for bit, member in enumerate(members)
            ]
            self._peers[members] = found
        return found

    async def run(self) -> None:
        """Run the tier's background tasks until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            if self._eraser is not None:
                tasks.create_task(self._eraser.run(), name="strong eraser")
            await self.tier.run()

    def counters(self) -> Mapping[str, int]:
        """Return the tier's status counters; none during startup."""
        if self._tier is None or self._eraser is None:
            return {}
        return {**self._tier.counters(), **self._eraser.counters(time.monotonic())}

    async def close(self) -> None:
        """Close the store."""
        store, self._store, self._tier = self._store, None, None
        if store is not None:
            await store.close()
