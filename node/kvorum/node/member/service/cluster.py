"""`ClusterService`: topology, node status, draining and voter readmission."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import asdict, replace
from importlib.metadata import version
from typing import Final, TypeAlias

from kvorum.consensus.interface import Status
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.control.reporting.status import namespace_status
from kvorum.node.control.rpc.interceptor import Context, WatchStreams, remaining_s, send_update
from kvorum.node.engine.status import NamespaceUsage
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.edge_registry import OffloadFeed
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.member.reporting.audits import STATUS_NAMESPACES_MAX, audit_statuses
from kvorum.node.member.reporting.monitor import Monitor
from kvorum.node.member.strong.quotas import strong_usage
from kvorum.placement.topology import Member
from kvorum.v1 import cluster_pb2, cluster_pb2_grpc

Drain: TypeAlias = "Callable[[float | None, float], Awaitable[int]]"
"""See `Node.drain`."""

_StateValue = cluster_pb2.MemberState.ValueType

WATCHES_MAX: Final = 1_024
_RESPONSE_S: Final = 0.5

KEEPALIVE_S: Final = 20.0
"""Interval of the keepalive to topology watchers."""
_VERSION: Final = version("kvorum")
_GAUGES: Final = (
    "candidates",
    "draining_bytes",
    "history_blocks",
    "index_bytes",
    "largest_free_bytes",
    "open_reads",
    "open_writes",
    "tombstones",
    "tombstones_overflowed",
)
"""`EngineStatus` attributes that are reported as counters, having no protobuf field."""


class ClusterService(cluster_pb2_grpc.ClusterServiceServicer):
    """Handlers of `ClusterService`.

    `resident` returns the node's resident memory in bytes, and `counters` those of its other
    components.
    """

    def __init__(  # noqa: PLR0913  # `monitor` is keyword-only
        self,
        node: ServiceContext,
        membership: Membership,
        replicator: Replicator,
        drain: Drain,
        resident: Callable[[], int],
        counters: Callable[[], Mapping[str, int]] = dict,
        *,
        monitor: Monitor,
    ) -> None:
        self._monitor = monitor
        self._offload = OffloadFeed(node.groups.view)
        self._node = node
        self._membership = membership
        self._replicator = replicator
        self._drain = drain
        self._resident = resident
        self._counters = counters
        self._watches = WatchStreams("watches", WATCHES_MAX)
        self._newest_map = cluster_pb2.GetTopologyResponse()

    def end(self) -> None:
        """Close all watch streams."""
        self._watches.close()

    async def GetTopology(
        self,
        request: cluster_pb2.GetTopologyRequest,
        context: Context,  # noqa: ARG002  # unauthenticated: clients bootstrap with it
    ) -> cluster_pb2.GetTopologyResponse:
        """Return the cluster map and this node's view of each member's health."""
        self._node.authorizer.check_context(request.context)
        response = self._topology()
        response.offload.CopyFrom(self._offload.message)
        return response

    async def WatchTopology(  # type: ignore[override]  # uses context.write
        self, request: cluster_pb2.WatchTopologyRequest, context: Context
    ) -> None:
        """Stream each change of the cluster map, the edges, the hot slots and their mirrors."""
        self._node.authorizer.caller(request.context, context)
        epoch, store, hot = request.after_epoch, self._node.map_store, self._membership.hot
        async with self._watches.register():
            while True:
                update = cluster_pb2.WatchTopologyResponse(
                    topology=self._newest() if store.map.epoch > epoch else None,
                    hot_slots=hot.published.hot_slots,
                    mirrors=hot.published.mirrors,
                    offload=self._offload.message,
                    cluster_incarnation=self._node.lifecycle.cluster_incarnation(),
                )
                epoch = max(epoch, store.map.epoch)
                changed = self._offload.changed(), hot.changed()
                await send_update(context, update)
                newer = asyncio.ensure_future(store.wait_newer(epoch))
                try:
                    await asyncio.wait(
                        (newer, *changed), timeout=KEEPALIVE_S, return_when=asyncio.FIRST_COMPLETED
                    )
                finally:
                    newer.cancel()

    def _newest(self) -> cluster_pb2.GetTopologyResponse:
        """Return the newest map. It is cached because there may be thousands of watchers."""
        if self._newest_map.epoch != self._node.map_store.map.epoch:
            self._newest_map = self._topology()
        return self._newest_map

    def _topology(self) -> cluster_pb2.GetTopologyResponse:
        cluster_map = self._node.map_store.map
        return cluster_pb2.GetTopologyResponse(
            answerer=self._node.lifecycle.answerer(),
            cluster=cluster_map.cluster,
            epoch=cluster_map.epoch,
            map_digest=self._node.lifecycle.identity.map_digest,
            members=[self._member(member) for member in cluster_map.members],
            slots=[
                cluster_pb2.SlotRun(count=run.count, shard=run.shard)
                for run in cluster_map.slots.runs()
            ],
        )

    async def GetNodeStatus(
        self, request: cluster_pb2.GetNodeStatusRequest, context: Context
    ) -> cluster_pb2.GetNodeStatusResponse:
        """Return the state of this node, with the namespaces of the caller's tenant."""
        caller = self._node.authorizer.caller(request.context, context)
        response = await self.status(caller.tenant)
        self._monitor.hosts.add_usage(response, caller.tenant)
        now_ms = self._node.driver.clock.unix_ms()
        audits = await audit_statuses(self._node.groups.control, now_ms, caller.tenant)
        response.audits.extend(audits[:STATUS_NAMESPACES_MAX])
        response.models.extend(await self._monitor.models(caller.tenant))
        if caller.tenant is None:
            quotas = self._node.groups.view.quotas
            tenants = self._node.authorizer.authenticator.tenants
            response.tenant_quotas.update({name: quotas.get(name, 0) for name in tenants})
        if request.with_activity and caller.tenant is None:
            response.activity.CopyFrom(self._monitor.activity())
        return response

    async def status(self, tenant: str | None = None) -> cluster_pb2.GetNodeStatusResponse:
        """Return the state of this node, with the namespaces of one tenant or of all."""
        lifecycle, status = self._node.lifecycle, await self._node.driver.status()
        peers, sent_bytes = self._replicator.reports(), self._replicator.sent_bytes()
        counters = dict(self._counters()) | self._node.authorizer.authenticator.counters()
        shown = [
            self._with_strong_tier(use)
            for use in status.namespaces
            if tenant in (None, use.id.tenant)
        ]
        response = cluster_pb2.GetNodeStatusResponse(
            answerer=lifecycle.answerer(),
            state=self._own_state(),
            uptime_s=(self._node.driver.clock.now_ms() - lifecycle.started_ms) / 1000,
            version=_VERSION,
            protocol_level=self._node.map_store.protocol_level,
            protocol_level_max=PROTOCOL_LEVEL,
            shard=lifecycle.identity.member.shard,
            arena_bytes=status.arena_bytes,
            used_bytes=status.used_bytes,
            pinned_bytes=status.pinned_bytes,
            staged_bytes=status.staged_bytes,
            resident_bytes=self._resident(),
            blocks=status.blocks,
            lookup_hits=status.lookup_hits,
            lookup_misses=status.lookup_misses,
            misses={miss.name: count for miss, count in status.misses.items()},
            counters=self._node.admission.with_traffic(status.counters)
            | {name: getattr(status, name) for name in _GAUGES}
            | self._refusal_and_queue_counters(peers, counters.get("refill_unsent_blocks", 0))
            | counters,
            peers=peers,
            namespaces=[namespace_status(use, tenant, sent_bytes[use.id]) for use in shown],
            hot_slots=dict(status.hot_slots),
            http_url=lifecycle.http_url,
            prices=cluster_pb2.ZonePrices(**asdict(self._node.prices.current)),
            groups=[_group_status(group.status()) for group in self._node.groups.all()],
        )
        self._monitor.describe(response, tenant)
        return response

    async def DrainNode(
        self, request: cluster_pb2.DrainNodeRequest, context: Context
    ) -> cluster_pb2.DrainNodeResponse:
        """Reject new writes and flush the replication queues."""
        self._node.authorizer.admin(request.context, context)
        timeout_s = request.timeout_ms / 1000 if request.timeout_ms else None
        # A drain may be longer than a call. Its caller then gets the count, and calls again.
        remaining = await self._drain(timeout_s, remaining_s() - _RESPONSE_S)
        return cluster_pb2.DrainNodeResponse(remaining_entries=remaining)

    async def ReadmitVoter(
        self, request: cluster_pb2.ReadmitVoterRequest, context: Context
    ) -> cluster_pb2.ReadmitVoterResponse:
        """Readmit a voter that lost its disk."""
        self._node.authorizer.admin(request.context, context)
        group = self._node.groups.named(request.group)
        await group.readmit(request.node, request.incarnation, remaining_s())
        return cluster_pb2.ReadmitVoterResponse()

    def _with_strong_tier(self, use: NamespaceUsage) -> NamespaceUsage:
        """Add what a namespace holds in this node's shard to what it holds in the arena."""
        entry = self._node.groups.view.namespaces.get(use.id)
        if entry is None:
            return use
        blocks, size_bytes, _ = strong_usage(self._node.groups.shard.machine, entry)
        return replace(use, blocks=use.blocks + blocks, used_bytes=use.used_bytes + size_bytes)

    def _own_state(self) -> cluster_pb2.MemberState.ValueType:
        draining = self._node.lifecycle.draining
        return _StateValue(MemberState.DRAINING if draining else MemberState.UP)

    def _member(self, member: Member) -> cluster_pb2.Member:
        identity = self._node.lifecycle.identity
        if member.name == identity.member.name:
            state, incarnation = self._own_state(), identity.incarnation
        else:
            state = _StateValue(self._membership.state(member.name))
            incarnation = self._membership.incarnation(member.name)
        return cluster_pb2.Member(
            name=member.name,
            zone=member.zone,
            shard=member.shard,
            address=member.address,
            state=state,
            incarnation=incarnation,
        )

    def _refusal_and_queue_counters(
        self, peers: Iterable[cluster_pb2.PeerStatus], unsent: int
    ) -> dict[str, int]:
        admission = self._node.admission
        queued = sum(peer.lag_entries for peer in peers)
        lost = self._replicator.lost_entries()
        return {
            "batches": admission.stats.batches,
            "batched_calls": admission.stats.batched_calls,
            "refused_calls": admission.calls.refused,
            "refused_gets": admission.gets.refused,
            "refused_puts": admission.puts.refused,
            "replication_queued_entries": queued,
            "replication_lost_entries": lost,
            # Copies known to be missing: still queued, dropped from a queue, rejected by a peer, or
            # waiting to be sent to a peer that restarted.
            "under_replicated_copies": queued + lost + unsent,
        }


def _group_status(status: Status) -> cluster_pb2.GroupStatus:
    return cluster_pb2.GroupStatus(
        name=status.group,
        role=status.role.value,
        leader=status.leader or "",
        term=status.term,
        is_voter=status.is_voter,
        commit_index=status.commit_index,
        applied_index=status.applied_index,
        log_bytes=status.log_bytes,
        halted=status.halted,
        refused={name: peer.refused for name, peer in status.peers.items() if peer.refused},
    )
