"""`AsyncAdmin`: namespaces, quotas, node draining and readmission; owns the other parts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Self, TypeAlias

import grpc.aio

from kvorum.client.admin.backups import Backups
from kvorum.client.admin.billing import Billing
from kvorum.client.admin.credentials import Credentials
from kvorum.client.admin.edges import Edges
from kvorum.client.admin.failover import CONTROL_SHARD, FailoverCaller, RequestT
from kvorum.client.admin.hosts import HostInfo, drain_host, host_health, list_hosts
from kvorum.client.admin.models import ModelInfo, model_info, model_reports
from kvorum.client.admin.policies import Policies
from kvorum.client.admin.removals import UnconfirmedNode, wait_removed
from kvorum.client.admin.shards import Shards
from kvorum.client.admin.tuning import ClusterTuning
from kvorum.client.cluster.checks import NodeHealth, node_health
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.cluster.load import LoadReports
from kvorum.client.cluster.status import member_statuses, node_statuses
from kvorum.client.config import environment
from kvorum.client.config.policy import Consistency, NamespacePolicy, check_consistency
from kvorum.client.config.settings import ClientSettings, Tls, call_metadata
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops import calls
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.rpc import ChannelPool, ResponseT, RpcClient
from kvorum.client.types.topology import NodeStatus
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.limits import CALL_S_MAX
from kvorum.core.validation import check_integer, check_name
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cluster_pb2, namespace_pb2, namespace_pb2_grpc
from kvorum.v1.context import request_context

_Method: TypeAlias = (
    "Callable[[namespace_pb2_grpc.NamespaceServiceAsyncStub], "
    "grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT]]"
)
_UINT64_MAX: Final = 2**64 - 1


@dataclass(frozen=True, slots=True)
class NamespaceInfo:
    """A namespace.

    Attributes:
        name: name, unique within the tenant.
        tenant: owning tenant.
        fingerprint: identity of the computation that produced its blocks.
        policy: storage policy.
        revision: incremented by every change, from 1.
        created: creation number; changes when the namespace is recreated or invalidated.
    """

    name: str
    tenant: str
    fingerprint: Fingerprint
    policy: NamespacePolicy
    revision: int
    created: int


@dataclass(frozen=True, slots=True)
class Invalidation:
    """Result of an invalidation.

    Attributes:
        generation: the new generation, from 1. Older ones are unreadable on the strong tier.
        behind: unreachable nodes, which may serve older eventual-tier blocks until they catch up.
    """

    generation: int
    behind: tuple[str, ...]


class AsyncAdmin:
    """Administers a cluster. Use it as an asynchronous context manager.

    Every method raises `KvorumError` if no node responds or the cluster rejects the request.

    Args:
        endpoints: host:port of one or more nodes. None reads them, and the defaults of `token` and
            `tls`, from the same variables as `AsyncClient`.
        token: the tenant's token for namespaces, the operator's for nodes and quotas; or the
            `Path` of a file with it, which is read again for each call.
        tls: certificates. None selects plain text, which allows a token only on loopback.
        timeout_s: time limit of each call, in seconds.

    Attributes:
        backups: the calls behind backup and restore.
        billing: usage, price lists and the hot pool.
        shards: slot distribution and migration.
        credentials: tenants and tokens.
        load: the nodes' load reports.
        policies: the autoscaler's lease and policies.
        tuning: the settings that the autoscaler switches on running nodes.
        edges: edge nodes and the offloaded share.

    Raises:
        InvalidArgumentError: an argument is invalid, or the token would be sent in plain text.

    Example:
        >>> async with AsyncAdmin("127.0.0.1:7411") as admin:  # doctest: +SKIP
        ...     await admin.invalidate("llama-3")
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | Path | None = None,
        tls: Tls | None = None,
        timeout_s: float = 10.0,
    ) -> None:
        self._timeout_s = calls.check_seconds(timeout_s, 0.001, "timeout_s")
        endpoints, token, tls = environment.complete(endpoints, token, tls)
        health = HealthTracker(
            replace(ClientSettings(), call_deadline_s=self._timeout_s), ClientStats()
        )
        self._rpc = RpcClient(ChannelPool(tls, 1), health, call_metadata(token), lambda _: None)
        self._discovery = MapDiscovery(
            calls.check_endpoints(endpoints, token=None if token is None else str(token), tls=tls),
            self._rpc,
            self._timeout_s,
            loopback_only=token is not None and tls is None,
            token_file=token.absolute() if isinstance(token, Path) else None,
        )
        self._failover = FailoverCaller(self._rpc, self._discovery, self._timeout_s)
        self._control = FailoverCaller(self._rpc, self._discovery, self._timeout_s, CONTROL_SHARD)
        self.backups = Backups(self._rpc, self._discovery, self._control)
        self.billing = Billing(self._control)
        self.shards = Shards(self._control, self._discovery)
        self.credentials = Credentials(self._control)
        self.load = LoadReports(self._rpc, self._discovery)
        self.policies = Policies(self._control)
        self.tuning = ClusterTuning(self.policies)
        self.edges = Edges(self._rpc, self._discovery, self.policies, self._timeout_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections."""
        await self._rpc.pool.close()

    async def namespaces(
        self, *, tenant: str = "", consistency: Consistency | str = Consistency.LINEARIZABLE
    ) -> list[NamespaceInfo]:
        """Return the tenant's namespaces, sorted by name. An operator names the `tenant`.

        The list needs a quorum. With the `consistency` "replica" it does not, but may be outdated.
        """
        level = check_consistency(consistency).number
        request = namespace_pb2.ListNamespacesRequest(tenant=tenant, consistency=level)
        response = await self._call(lambda stub: stub.ListNamespaces, request)
        return [_info(one) for one in response.namespaces]

    async def namespace(
        self, name: str, *, tenant: str = "", consistency: Consistency | str = Consistency.REPLICA
    ) -> NamespaceInfo:
        """Return one namespace. It may be outdated, unless the `consistency` is "linearizable".

        Raises:
            NamespaceNotFoundError: it does not exist, which a quorum has confirmed.
        """
        check_name(name, "name")
        request = namespace_pb2.GetNamespaceRequest(name=name, tenant=tenant)
        request.linearizable = check_consistency(consistency) is Consistency.LINEARIZABLE
        response = await self._call(lambda stub: stub.GetNamespace, request)
        return _info(response.namespace)

    async def key_salt(self) -> bytes:
        """Internal: return the secret salt of the tenant's keys, which comes with its namespaces.

        Raises:
            UnavailableError: the tenant has no namespace yet, or the token is the operator's.
        """
        level = Consistency.REPLICA.number
        request = namespace_pb2.ListNamespacesRequest(consistency=level)
        response = await self._call(lambda stub: stub.ListNamespaces, request)
        for namespace in response.namespaces:
            if namespace.key_salt:
                return namespace.key_salt
        raise UnavailableError("no namespace of this token's tenant exists yet", field="namespace")

    async def update(
        self, name: str, policy: NamespacePolicy, *, if_revision: int = 0, tenant: str = ""
    ) -> NamespaceInfo:
        """Replace the policy of a namespace. Its tier and fingerprint cannot change.

        Args:
            name: the namespace.
            policy: the complete new policy.
            if_revision: required current revision; 0 for any.
            tenant: with the admin token, the tenant that owns it.

        Raises:
            NamespaceNotFoundError: the namespace does not exist.
            NamespaceConflictError: the revision or the tier differs.
            OutcomeUnknownError: the update may have taken effect.
            KvorumError: it had no effect.
        """
        check_name(name, "name")
        check_integer(if_revision, 0, _UINT64_MAX, "if_revision")
        request = namespace_pb2.UpdateNamespaceRequest(
            name=name, policy=policy.to_message(), if_revision=if_revision, tenant=tenant
        )
        response = await self._call(lambda stub: stub.UpdateNamespace, request, writes=True)
        return _info(response.namespace)

    async def delete(self, name: str) -> bool:
        """Delete a namespace with all its blocks and values; return whether it existed.

        A node that is cut off may still serve it; see `confirm_removal`.

        Raises:
            OutcomeUnknownError: the deletion may have taken effect.
            KvorumError: it had no effect.
        """
        check_name(name, "name")
        request = namespace_pb2.DeleteNamespaceRequest(name=name)
        response = await self._call(lambda stub: stub.DeleteNamespace, request, writes=True)
        return bool(response.deleted)

    async def invalidate(self, name: str, *, if_generation: int = 0) -> Invalidation:
        """Make everything stored so far in a namespace unreadable, but keep the namespace.

        Args:
            name: the namespace.
            if_generation: required current generation; 0 for any.

        Raises:
            NamespaceNotFoundError: the namespace does not exist.
            NamespaceConflictError: the generation differs.
            OutcomeUnknownError: the invalidation may have taken effect.
            KvorumError: it had no effect.
        """
        check_name(name, "name")
        check_integer(if_generation, 0, _UINT64_MAX, "if_generation")
        request = namespace_pb2.InvalidateNamespaceRequest(name=name, if_generation=if_generation)
        response = await self._call(lambda stub: stub.InvalidateNamespace, request, writes=True)
        return Invalidation(response.generation, tuple(response.behind))

    async def confirm_removal(
        self, name: str = "", *, tenant: str = "", members: bool = True
    ) -> list[UnconfirmedNode]:
        """Wait until no node serves what was deleted, invalidated or revoked before this call.

        It waits for confirmations and for leases to end, for about `timeout_s` at most.

        Args:
            name: the only namespace that matters, if any. It need not exist any more.
            tenant: with the admin token, the only tenant that matters, if any.
            members: False leaves out the members. For blocks, `Deletion.unconfirmed` names those.

        Returns:
            The nodes that have not confirmed it. The removal holds if none has any `lease_left_s`.
        """
        request = namespace_pb2.ConfirmRemovalRequest(name=name, tenant=tenant)
        return await wait_removed(self._control, request, self._timeout_s, members=members)

    async def quotas(self) -> dict[str, int]:
        """Return the per-node quota in bytes of each tenant that has one. Operator only."""
        response = await self._call(lambda stub: stub.ListQuotas, namespace_pb2.ListQuotasRequest())
        return {quota.tenant: quota.quota_bytes for quota in response.quotas}

    async def set_quota(self, tenant: str, quota_bytes: int) -> tuple[str, ...]:
        """Limit the total size of a tenant's namespaces on each node. Operator only.

        Args:
            tenant: the tenant; "default" in a cluster without tenants.
            quota_bytes: bytes in both tiers together; 0 for no limit.

        Returns:
            The nodes that have not applied the quota yet.

        Raises:
            InvalidArgumentError: the tenant does not exist, or the quota is out of range.
            PermissionDeniedError: the token is not the operator's.
            OutcomeUnknownError: the change may have taken effect, or may still do so.
            KvorumError: it had no effect.
        """
        check_integer(quota_bytes, 0, _UINT64_MAX, "quota_bytes")
        quota = namespace_pb2.Quota(tenant=tenant, quota_bytes=quota_bytes)
        request = namespace_pb2.SetQuotaRequest(quota=quota)
        response = await self._call(lambda stub: stub.SetQuota, request, writes=True)
        return tuple(response.behind)

    async def cluster_map(self) -> ClusterMap:
        """Return the current members and slots."""
        cluster_map, _ = await self._discovery.current(None)
        return cluster_map

    async def hosts(self) -> list[HostInfo]:
        """Return the host nodes by name. One that is lost stays in the list for ten minutes."""
        return await list_hosts(self._rpc, self._discovery, self._timeout_s)

    async def status(self) -> list[NodeStatus]:
        """Return the status of every node."""
        cluster_map, digest = await self._discovery.current(None)
        return await node_statuses(self._rpc, cluster_map, digest, self._timeout_s)

    async def models(self) -> list[ModelInfo]:
        """Internal: return the namespaces that engines use, as far as any member responds."""
        cluster_map, digest = await self._discovery.current(None)
        members = cluster_map.shard_members(0)
        nodes = await member_statuses(self._rpc, members, digest, self._timeout_s)
        return list(map(model_info, model_reports(nodes)))

    async def health(self, *nodes: str) -> list[NodeHealth]:
        """Return the checks of the named members and host nodes, or of all members.

        Any valid token is accepted.

        Raises:
            InvalidArgumentError: a node does not exist.
        """
        cluster_map, digest = await self._discovery.current(None)
        known = list(cluster_map.members)
        hosts: dict[Member, HostInfo] = {}
        if not set(nodes) <= {member.name for member in known}:
            hosts = {Member(one.name, one.zone, 0, one.address): one for one in await self.hosts()}
            known += hosts
        selected = [_member(known, name) for name in nodes] or known
        checks = (
            host_health(self._rpc, hosts[one], digest, self._timeout_s)
            if one in hosts
            else node_health(self._rpc, one, digest, self._timeout_s)
            for one in selected
        )
        return await asyncio.gather(*checks)

    async def drain(self, node: str, *, timeout_s: float = 0.0) -> int:
        """Make a node reject new work, transfer leadership and copy what only it holds to peers.

        A host node writes its blocks to its drives instead, and serves them to other hosts. The
        node stays drained until it is restarted.

        Args:
            node: name of the node.
            timeout_s: time limit for the copies, in seconds; 0 uses the node's setting.

        Returns:
            The number of entries that its peers have not received, or that a host's drives lack.

        Raises:
            InvalidArgumentError: the node does not exist.
            PermissionDeniedError: the token is not the operator's.
        """
        wait_s = calls.check_seconds(timeout_s, 0.0, "timeout_s")
        cluster_map, digest = await self._discovery.current(None)
        if not cluster_map.has_member(node):
            hosts = [Member(one.name, one.zone, 0, one.address) for one in await self.hosts()]
            _member([*cluster_map.members, *hosts], node)
            return await drain_host(self._rpc, self._discovery, node, wait_s, self._timeout_s)
        member = cluster_map.member(node)
        stub, context = self._rpc.link(member).cluster, request_context(digest)
        # A drain cannot be undone, and a stale DNS record can lead to another node.
        probe = cluster_pb2.GetTopologyRequest(context=context)
        found = await self._rpc.unary(member, stub.GetTopology, probe, self._timeout_s)
        context.incarnation = found.answerer.incarnation
        request = cluster_pb2.DrainNodeRequest(context=context, timeout_ms=round(wait_s * 1000))
        response = await self._rpc.unary_untracked(
            member.name, stub.DrainNode, request, (wait_s or CALL_S_MAX) + self._timeout_s
        )
        return response.remaining_entries

    async def readmit(self, node: str, group: str, incarnation: int) -> None:
        """Readmit a node that lost its disk to a consensus group.

        Args:
            node: name of the node.
            group: name of the group.
            incarnation: id of its new disk, as given in the rejection message.

        Raises:
            InvalidArgumentError: the node does not exist.
            UnavailableError: the group has no leader.
            PermissionDeniedError: the token is not the operator's.
        """
        check_integer(incarnation, 0, _UINT64_MAX, "incarnation")
        cluster_map, digest = await self._discovery.current(None)
        _member(cluster_map.members, node)
        nodes = await node_statuses(self._rpc, cluster_map, digest, self._timeout_s)
        roles = {
            status.info.name: replica.role
            for status in nodes
            for replica in status.groups
            if replica.group == group
        }
        leader = next((name for name, role in roles.items() if role == "leader"), None)
        if leader is None:
            raise UnavailableError(
                f"group {group} has no leader" if roles else f"no node has a replica of {group}",
                field="group",
            )
        request = cluster_pb2.ReadmitVoterRequest(
            context=request_context(digest), group=group, node=node, incarnation=incarnation
        )
        method = self._rpc.link(_member(cluster_map.members, leader)).cluster.ReadmitVoter
        await self._rpc.unary_untracked(leader, method, request, self._timeout_s)

    async def _call(
        self, method: _Method[RequestT, ResponseT], request: RequestT, *, writes: bool = False
    ) -> ResponseT:
        return await self._failover.call(
            lambda link: method(link.namespaces), request, writes=writes
        )


def _member(members: Sequence[Member], name: str) -> Member:
    for member in members:
        if member.name == name:
            return member
    names = ", ".join(member.name for member in members)
    raise InvalidArgumentError(
        f"unknown node {name!r}",
        field=error_fields.NODE,
        limit=names,
        hint="check the name; a node joins only while most members are up, and its log says "
        "why it has not",
    )


def _info(message: namespace_pb2.Namespace) -> NamespaceInfo:
    fingerprint = {name: getattr(message.fingerprint, name) for name in Fingerprint.__slots__}
    return NamespaceInfo(
        message.name,
        message.tenant,
        Fingerprint.from_mapping(fingerprint),
        NamespacePolicy.from_message(message.policy),
        message.revision,
        message.created or 1,
    )
