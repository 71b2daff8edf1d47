"""`NamespaceService`: manages a tenant's namespaces and all tenants' quotas.

Changes go through the control group. The response waits until this node and every reachable node
have applied them, so the caller can continue on any node. Lists and "not found" need a quorum too.
Only opening an existing namespace does not, so that engines start during an outage.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.commands import (
    bump_generation,
    change_namespace,
    create_namespace,
    delete_namespace,
    set_quota,
    with_host_lease,
)
from kvorum.consensus.machines.encoding import Reader
from kvorum.core import owners
from kvorum.core.config.codec_policy import codec_policy_of
from kvorum.core.errors import (
    InvalidArgumentError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import tenant_salt
from kvorum.core.limits import HOST_LEASE_S_DEFAULT, NAMESPACES_MAX, REPLICAS_DEFAULT
from kvorum.core.validation import check_name, check_range
from kvorum.node.control.cluster.control_view import entry_policy
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.control.rpc.proto_conversion import (
    HOST_LEASE_MS_DEFAULT,
    fingerprint_of,
    namespace_message,
    policy_of,
)
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.removals import unconfirmed_nodes
from kvorum.placement.hosts.changes import Action, HostChange
from kvorum.placement.hosts.grants import Scope
from kvorum.v1 import common_pb2, namespace_pb2, namespace_pb2_grpc

_QUOTA_MAX: Final = 2**63 - 1


class NamespaceService(namespace_pb2_grpc.NamespaceServiceServicer):
    """Handlers of `NamespaceService`. The `auto_` arguments are the node's settings."""

    def __init__(
        self,
        node: ServiceContext,
        auto_replicas: int,
        auto_host_lease_s: float = HOST_LEASE_S_DEFAULT,
    ) -> None:
        self._node = node
        self._auto_replicas = auto_replicas
        self._auto_host_lease_ms = round(auto_host_lease_s * 1000)

    async def CreateNamespace(
        self, request: namespace_pb2.CreateNamespaceRequest, context: Context
    ) -> namespace_pb2.CreateNamespaceResponse:
        """Create a namespace, unless an identical one exists."""
        wanted = request.namespace
        named = wanted.tenant if self._is_operator(context) else ""
        tenant = self._tenant(request.context, named, context)
        identity = NamespaceId(tenant, check_name(wanted.name, "namespace.name"))
        fingerprint = fingerprint_of(wanted.fingerprint)
        policy = policy_of(wanted.policy, len(self._node.map_store.map.zones))
        known = self._node.driver.record(identity)
        policy = self._placed(policy, wanted.policy, fingerprint, known)
        codec_policy_of(policy.codec, "policy.codec").check(fingerprint)
        lease_ms = self._host_lease_ms(policy, wanted.policy, known)
        policy = replace(policy, host_lease_ms=lease_ms)
        draft = NamespaceRecord(identity, fingerprint, policy, revision=1)
        if known is not None and not known.deleted and _definition(known) == _definition(draft):
            # An identical namespace needs no consensus, so this works without a quorum.
            return namespace_pb2.CreateNamespaceResponse(namespace=self._message(known, context))
        body = create_namespace(
            tenant, identity.name, fingerprint.canonical(), entry_policy(policy)
        )
        kind = Kind.CREATE_NAMESPACE
        if lease_ms:
            kind, body = Kind.CREATE_WITH_HOST_LEASE, with_host_lease(body, lease_ms)
        result = await self._submit(kind, body)
        if result.outcome is Outcome.CAPACITY:
            raise TooLargeError(
                "the cluster has reached its namespace limit",
                field="namespace",
                limit=f"{NAMESPACES_MAX} namespaces",
            )
        held = self._node.driver.record(identity)
        if held is None or held.deleted:
            raise NamespaceConflictError(
                f"namespace {identity.name} was deleted concurrently", field="namespace.name"
            )
        _check_equal(held, draft)
        return namespace_pb2.CreateNamespaceResponse(
            namespace=self._message(held, context), created=result.outcome is Outcome.OK
        )

    async def GetNamespace(
        self, request: namespace_pb2.GetNamespaceRequest, context: Context
    ) -> namespace_pb2.GetNamespaceResponse:
        """Return one namespace."""
        identity = self._named(request, context, request.tenant)
        if request.linearizable:
            await self._node.control.require_current(remaining_s())
        else:
            await self._node.confirm_if_absent(identity)
        record = self._node.driver.namespace(identity)
        return namespace_pb2.GetNamespaceResponse(namespace=self._message(record, context))

    async def ListNamespaces(
        self, request: namespace_pb2.ListNamespacesRequest, context: Context
    ) -> namespace_pb2.ListNamespacesResponse:
        """Return the namespaces of the caller's tenant, by name."""
        tenant = self._tenant(request.context, request.tenant, context)
        if request.consistency != common_pb2.READ_CONSISTENCY_REPLICA:
            await self._node.control.require_current(remaining_s())
        elif not await self._node.control.wait_synced(remaining_s()):
            raise UnavailableError(
                "this node has not synced with the control group yet", field="namespaces"
            )
        records = self._node.driver.records()
        owned = [r for r in records if r.id.tenant == tenant and not r.deleted]
        return namespace_pb2.ListNamespacesResponse(
            namespaces=[self._message(r, context) for r in sorted(owned, key=lambda r: r.id.name)]
        )

    async def UpdateNamespace(
        self, request: namespace_pb2.UpdateNamespaceRequest, context: Context
    ) -> namespace_pb2.UpdateNamespaceResponse:
        """Change a namespace's policy."""
        identity = self._named(request, context, request.tenant)
        await self._node.control.require_current(remaining_s())  # the old locality matters below
        known = self._node.driver.namespace(identity)
        policy = next_policy(request.policy, known.policy, len(self._node.map_store.map.zones))
        policy = self._placed(policy, request.policy, known.fingerprint, known)
        codec_policy_of(policy.codec, "policy.codec").check(known.fingerprint)
        body = change_namespace(
            identity.tenant, identity.name, entry_policy(policy), request.if_revision
        )
        kind = Kind.CHANGE_NAMESPACE
        lease_ms = self._host_lease_ms(policy, request.policy, known)
        if policy.on_hosts and lease_ms != known.policy.host_lease_ms:
            kind, body = Kind.CHANGE_WITH_HOST_LEASE, with_host_lease(body, lease_ms)
        # Deletes under another locality are not logged, so hosts must not keep its blocks.
        discard = [HostChange(*identity, Action.DISCARD)]
        if policy.on_hosts and not known.policy.on_hosts:
            await self._node.host_log.append(discard, remaining_s())
        result = await self._submit(kind, body)
        self._check_outcome(result, identity)
        if known.policy.on_hosts and not policy.on_hosts:
            await self._node.host_log.append(discard, remaining_s())
        return namespace_pb2.UpdateNamespaceResponse(
            namespace=self._message(self._node.driver.namespace(identity), context)
        )

    async def DeleteNamespace(
        self, request: namespace_pb2.DeleteNamespaceRequest, context: Context
    ) -> namespace_pb2.DeleteNamespaceResponse:
        """Delete a namespace with all its blocks."""
        identity = self._named(request, context)
        body = delete_namespace(identity.tenant, identity.name)
        # A member that is cut off refuses here, while the caller has time to try another.
        await self._node.control.require_current(remaining_s())
        result = await self._submit(Kind.DELETE_NAMESPACE, body)
        return namespace_pb2.DeleteNamespaceResponse(deleted=result.outcome is Outcome.OK)

    async def InvalidateNamespace(
        self, request: namespace_pb2.InvalidateNamespaceRequest, context: Context
    ) -> namespace_pb2.InvalidateNamespaceResponse:
        """Make all blocks stored in a namespace so far unreadable."""
        identity = self._named(request, context)
        body = bump_generation(identity.tenant, identity.name, request.if_generation)
        control = self._node.control
        await control.require_current(remaining_s())  # the shards get the quota from this copy
        result, revision = await control.submit(Kind.BUMP_GENERATION, body, remaining_s())
        self._check_outcome(result, identity)
        number, _, generation = _numbers(result)
        quota_bytes = self._node.driver.namespace(identity).policy.quota_bytes
        behind, _ = await asyncio.gather(
            control.wait_applied(revision, remaining_s()),
            control.update_shards((number, generation, quota_bytes), remaining_s()),
        )
        record = self._node.driver.namespace(identity)
        return namespace_pb2.InvalidateNamespaceResponse(
            namespace=self._message(record, context),
            generation=generation,
            behind=behind,
        )

    async def ConfirmRemoval(
        self, request: namespace_pb2.ConfirmRemovalRequest, context: Context
    ) -> namespace_pb2.ConfirmRemovalResponse:
        """Return the nodes that may still serve what was removed before the call."""
        if request.tenant or self._is_operator(context):
            self._node.authorizer.admin(request.context, context)
            tenant = request.tenant
        else:
            tenant = self._node.authorizer.tenant(request.context, context)
        nodes = await unconfirmed_nodes(self._node, Scope(tenant, request.name), remaining_s())
        return namespace_pb2.ConfirmRemovalResponse(nodes=nodes)

    async def SetQuota(
        self, request: namespace_pb2.SetQuotaRequest, context: Context
    ) -> namespace_pb2.SetQuotaResponse:
        """Set a tenant's per-node quota."""
        self._node.authorizer.admin(request.context, context)
        quota, control = request.quota, self._node.control
        self._node.authorizer.authenticator.check_tenant(quota.tenant, "quota.tenant")
        check_range(quota.quota_bytes, 0, _QUOTA_MAX, "quota.quota_bytes")
        body = set_quota(quota.tenant, quota.quota_bytes)
        result, revision = await control.submit(Kind.SET_QUOTA, body, remaining_s())
        if result.outcome not in (Outcome.OK, Outcome.NOT_FOUND):  # NOT_FOUND: no quota to clear
            raise UnavailableError(
                f"the control group rejected the quota: {result.outcome.name}", field="group"
            )
        behind = await control.wait_applied(revision, remaining_s())
        return namespace_pb2.SetQuotaResponse(behind=behind)

    async def ListQuotas(
        self, request: namespace_pb2.ListQuotasRequest, context: Context
    ) -> namespace_pb2.ListQuotasResponse:
        """Return all tenants' quotas."""
        self._node.authorizer.admin(request.context, context)
        await self._node.control.require_current(remaining_s())
        quotas = sorted(self._node.groups.view.quotas.items())
        return namespace_pb2.ListQuotasResponse(
            quotas=[namespace_pb2.Quota(tenant=name, quota_bytes=size) for name, size in quotas]
        )

    def _selects_hosts(
        self,
        message: namespace_pb2.NamespacePolicy,
        fingerprint: Fingerprint,
        known: NamespaceRecord | None,
    ) -> bool:
        """Return whether a request that leaves the locality to the cluster gets host nodes."""
        if not message.auto_locality and message.locality != namespace_pb2.LOCALITY_UNSPECIFIED:
            return False
        # Only "auto" moves an existing namespace, and not if it states several copies.
        may_move = message.auto_locality and message.replicas <= 1
        if known is not None and not known.deleted and not may_move:
            return known.policy.on_hosts
        # Opaque blocks may be files or named values, which cannot be computed again.
        is_kv = message.auto_locality or fingerprint.layout != "opaque"
        return is_kv and (message.on_hosts or self._node.control.hosts.expects_hosts)

    def _placed(
        self,
        policy: Policy,
        message: namespace_pb2.NamespacePolicy,
        fingerprint: Fingerprint,
        known: NamespaceRecord | None,
    ) -> Policy:
        """Resolve an automatic locality."""
        node = self._node
        zones = len(node.map_store.map.zones)
        is_auto = message.auto_locality and policy.tier == common_pb2.TIER_EVENTUAL
        allows_hosts = policy.tier == common_pb2.TIER_EVENTUAL and not policy.at_writer
        selects_hosts = allows_hosts and self._selects_hosts(message, fingerprint, known)
        if policy.on_hosts or selects_hosts:
            # A delete needs a replica of its slot, also while a member is down.
            replicas = max(policy.replicas, min(REPLICAS_DEFAULT, zones))
            return replace(
                policy, replicas=replicas, on_hosts=True, prefer_latency=message.prefer_latency
            )
        if is_auto and self._auto_replicas and not policy.at_writer:
            return replace(policy, replicas=message.replicas or min(self._auto_replicas, zones))
        is_priced = node.prices.current.cross_zone_price and zones > 1
        if not policy.local and not (is_auto and is_priced and message.replicas <= 1):
            return policy
        return replace(
            policy, replicas=1, at_writer=True, local=True, prefer_latency=message.prefer_latency
        )

    def _host_lease_ms(
        self, policy: Policy, message: namespace_pb2.NamespacePolicy, known: NamespaceRecord | None
    ) -> int:
        """Return the lease that a request selects; 0 for the default."""
        if not policy.on_hosts:
            return 0
        is_on_hosts = known is not None and not known.deleted and known.policy.on_hosts
        if known is not None and is_on_hosts and not message.host_lease_ms:
            return known.policy.host_lease_ms
        lease_ms = message.host_lease_ms or self._auto_host_lease_ms
        return 0 if lease_ms == HOST_LEASE_MS_DEFAULT else lease_ms

    def _named(
        self,
        request: namespace_pb2.GetNamespaceRequest
        | namespace_pb2.UpdateNamespaceRequest
        | namespace_pb2.DeleteNamespaceRequest
        | namespace_pb2.InvalidateNamespaceRequest,
        context: Context,
        named_tenant: str = "",
    ) -> NamespaceId:
        tenant = self._tenant(request.context, named_tenant, context)
        return NamespaceId(tenant, check_name(request.name, "name"))

    def _tenant(self, request: common_pb2.RequestContext, named: str, context: Context) -> str:
        """Return the calling tenant, or the tenant that an operator has named."""
        if not named:
            return self._node.authorizer.tenant(request, context)
        self._node.authorizer.admin(request, context)
        self._node.authorizer.authenticator.check_tenant(named)
        return named

    def _is_operator(self, context: Context) -> bool:
        return self._node.authorizer.authenticator.caller(context.invocation_metadata()).is_admin

    async def _submit(self, kind: Kind, body: bytes) -> Result:
        """Submit a control command, wait for the nodes to apply it and return its result."""
        control = self._node.control
        result, revision = await control.submit(kind, body, remaining_s())
        await control.wait_applied(revision, remaining_s())
        return result

    def _check_outcome(self, result: Result, identity: NamespaceId) -> None:
        match result.outcome:
            case Outcome.NOT_FOUND:
                raise NamespaceNotFoundError(f"namespace {identity.name!r} not found", field="name")
            case Outcome.CONDITION:
                _, revision, generation = _numbers(result)
                raise NamespaceConflictError(
                    f"precondition failed: the namespace is at revision {revision}, generation "
                    f"{generation}",
                    field="if_revision",
                    limit=str(revision),
                )
            case Outcome.OK:
                return
            case other:
                raise UnavailableError(
                    f"the control group rejected the change: {other.name}", field="group"
                )

    def _message(self, record: NamespaceRecord, context: Context) -> namespace_pb2.Namespace:
        salt = tenant_salt(self._node.cluster.key_secret, record.id.tenant)
        message = namespace_message(record, b"" if self._is_operator(context) else salt)
        reads_across = record.policy.prefer_latency or self._node.prices.current.is_fetch_cheaper
        message.zone_only = record.policy.local and not reads_across
        message.cluster_has_hosts = self._node.control.hosts.expects_hosts
        message.keeps_owners = self._node.map_store.protocol_level >= owners.PROTOCOL_LEVEL
        return message


def _numbers(result: Result) -> tuple[int, int, int]:
    """Decode the namespace number, revision and generation from a result."""
    reader = Reader(result.body)
    number, revision, _, generation = reader.u32(), reader.u64(), reader.u64(), reader.u32()
    return number, revision, generation


def _definition(record: NamespaceRecord) -> tuple[object, ...]:
    return record.fingerprint, record.policy


def _check_equal(known: NamespaceRecord, wanted: NamespaceRecord) -> None:
    for name in ("fingerprint", "policy"):
        if getattr(known, name) != getattr(wanted, name):
            raise NamespaceConflictError(
                f"namespace {known.id.name} already exists with a different {name}",
                field=f"namespace.{name}",
            )


def next_policy(message: namespace_pb2.NamespacePolicy, known: Policy, zones: int) -> Policy:
    """Return a namespace's updated policy. The tier cannot change."""
    if message.tier and message.tier != known.tier:
        raise InvalidArgumentError(
            f"cannot change a namespace's tier from {known.tier} to {message.tier}",
            field="policy.tier",
            hint="create a new namespace",
        )
    wanted = namespace_pb2.NamespacePolicy()
    wanted.CopyFrom(message)
    wanted.tier = common_pb2.Tier.ValueType(known.tier)  # validation depends on the tier
    return policy_of(wanted, zones)
