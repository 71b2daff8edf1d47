"""AsyncAdmin: what operators do: namespaces, draining nodes, and letting them back in."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, Final, Self, TypeAlias, TypeVar

import grpc.aio
from google.protobuf.message import Message

from kvorum.client import arguments
from kvorum.client.anywhere import Anywhere
from kvorum.client.caller import Caller, request_context
from kvorum.client.health import Health
from kvorum.client.maps import Maps
from kvorum.client.nodes import NodeStatus
from kvorum.client.policy import NamespacePolicy
from kvorum.client.pool import Pool
from kvorum.client.security import Tls, call_metadata
from kvorum.client.settings import ClientSettings
from kvorum.client.shards import Shards
from kvorum.client.stats import ClientStats
from kvorum.client.status import node_statuses
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.validation import check_name
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cluster_pb2, namespace_pb2, namespace_pb2_grpc

RequestT = TypeVar("RequestT", bound=Any)
AnswerT = TypeVar("AnswerT", bound=Message)
_Method: TypeAlias = (
    "Callable[[namespace_pb2_grpc.NamespaceServiceAsyncStub], "
    "grpc.aio.UnaryUnaryMultiCallable[RequestT, AnswerT]]"
)
_INCARNATION_MAX: Final = 2**64 - 1


@dataclass(frozen=True, slots=True)
class NamespaceInfo:
    """A namespace.

    Attributes:
        name: its name within the tenant.
        tenant: who owns it.
        fingerprint: what made its blocks.
        policy: how they are kept.
        revision: counts its changes, from 1.
        created: number of its creation, or of what it was since last invalidated.
    """

    name: str
    tenant: str
    fingerprint: Fingerprint
    policy: NamespacePolicy
    revision: int
    created: int


@dataclass(frozen=True, slots=True)
class Invalidation:
    """What an invalidation came to.

    Attributes:
        generation: of the namespace now, from 1; older ones are unreadable on the strong tier.
        behind: nodes that could not be reached: they may serve older blocks of the eventual tier
            until they hear of it.
    """

    generation: int
    behind: tuple[str, ...]


class AsyncAdmin:
    """Operates a cluster, as an asynchronous context manager.

    Args:
        endpoints: host:port of some nodes.
        token: of the tenant for namespaces, of the operator for nodes.
        tls: certificates; None for plain text, which a token takes on loopback addresses only.
        timeout_s: seconds that one call may take.

    Attributes:
        shards: how slots are spread over shards.

    Raises:
        InvalidArgumentError: an argument is malformed, or the token would travel in plain text.

    Example:
        >>> async with AsyncAdmin("127.0.0.1:7411") as admin:  # doctest: +SKIP
        ...     await admin.invalidate("llama-3")
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        token: str | None = None,
        tls: Tls | None = None,
        timeout_s: float = 10.0,
    ) -> None:
        self._timeout_s = arguments.check_seconds(timeout_s, 0.001, "timeout_s")
        health = Health(replace(ClientSettings(), call_deadline_s=self._timeout_s), ClientStats())
        self._caller = Caller(Pool(tls, 1), health, call_metadata(token), lambda _: None)
        self._maps = Maps(
            arguments.check_endpoints(endpoints, token=token, tls=tls),
            self._caller,
            self._timeout_s,
            loopback_only=token is not None and tls is None,
        )
        self._nodes = Anywhere(self._caller, self._maps, self._timeout_s)
        self.shards = Shards(self._nodes, self._maps)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close every channel."""
        await self._caller.pool.close()

    # ------------------------------------------------------------ namespaces

    async def namespaces(self) -> list[NamespaceInfo]:
        """Return the namespaces of the tenant, by name.

        Raises:
            KvorumError: no node answers, or what they answered.
        """
        request = namespace_pb2.ListNamespacesRequest()
        answer = await self._anywhere(lambda stub: stub.ListNamespaces, request)
        return [_info(one) for one in answer.namespaces]

    async def namespace(self, name: str) -> NamespaceInfo:
        """Return one namespace.

        Raises:
            NamespaceNotFoundError: there is none of that name.
            KvorumError: no node answers, or what they answered.
        """
        check_name(name, "name")
        request = namespace_pb2.GetNamespaceRequest(name=name)
        answer = await self._anywhere(lambda stub: stub.GetNamespace, request)
        return _info(answer.namespace)

    async def update(
        self, name: str, policy: NamespacePolicy, *, if_revision: int = 0
    ) -> NamespaceInfo:
        """Give a namespace another policy; its tier and fingerprint stay.

        Args:
            name: of the namespace.
            policy: the whole new policy.
            if_revision: revision that must be current; 0 for any.

        Raises:
            NamespaceNotFoundError: there is none of that name.
            NamespaceConflictError: it has another revision, or another tier.
            OutcomeUnknownError: it may have taken effect.
            KvorumError: it took no effect.
        """
        check_name(name, "name")
        _check_count(if_revision, "if_revision")
        request = namespace_pb2.UpdateNamespaceRequest(
            name=name, policy=policy.to_message(), if_revision=if_revision
        )
        answer = await self._anywhere(lambda stub: stub.UpdateNamespace, request, writes=True)
        return _info(answer.namespace)

    async def delete(self, name: str) -> bool:
        """Delete a namespace with all its blocks and values; return whether there was one.

        Raises:
            OutcomeUnknownError: it may have taken effect.
            KvorumError: it took no effect.
        """
        check_name(name, "name")
        request = namespace_pb2.DeleteNamespaceRequest(name=name)
        answer = await self._anywhere(lambda stub: stub.DeleteNamespace, request, writes=True)
        return bool(answer.deleted)

    async def invalidate(self, name: str, *, if_generation: int = 0) -> Invalidation:
        """Make everything that was stored in a namespace before unreadable; the namespace stays.

        Args:
            name: of the namespace.
            if_generation: generation that must be current; 0 for any.

        Raises:
            NamespaceNotFoundError: there is none of that name.
            NamespaceConflictError: it has another generation.
            OutcomeUnknownError: it may have taken effect.
            KvorumError: it took no effect.
        """
        check_name(name, "name")
        _check_count(if_generation, "if_generation")
        request = namespace_pb2.InvalidateNamespaceRequest(name=name, if_generation=if_generation)
        answer = await self._anywhere(lambda stub: stub.InvalidateNamespace, request, writes=True)
        return Invalidation(answer.generation, tuple(answer.behind))

    # ------------------------------------------------------------ quotas

    async def quotas(self) -> dict[str, int]:
        """Return the bytes that tenants may hold on one node, by name; only of those with a quota.

        Raises:
            PermissionDeniedError: the token is not the operator's.
            KvorumError: no node answers, or what they answered.
        """
        answer = await self._anywhere(
            lambda stub: stub.ListQuotas, namespace_pb2.ListQuotasRequest()
        )
        return {quota.tenant: quota.quota_bytes for quota in answer.quotas}

    async def set_quota(self, tenant: str, quota_bytes: int) -> tuple[str, ...]:
        """Bound what all namespaces of a tenant may hold together on one node.

        Args:
            tenant: its name; "default" in a cluster without tenants.
            quota_bytes: arena bytes of the eventual tier; 0 for any number.

        Returns:
            Names of the nodes that have not heard of it yet.

        Raises:
            InvalidArgumentError: there is no such tenant, or the number is out of range.
            PermissionDeniedError: the token is not the operator's.
            OutcomeUnknownError: it may have taken effect, or may still do so.
            KvorumError: it took no effect.
        """
        _check_count(quota_bytes, "quota_bytes")
        quota = namespace_pb2.Quota(tenant=tenant, quota_bytes=quota_bytes)
        request = namespace_pb2.SetQuotaRequest(quota=quota)
        answer = await self._anywhere(lambda stub: stub.SetQuota, request, writes=True)
        return tuple(answer.behind)

    # ------------------------------------------------------------ nodes

    async def status(self) -> list[NodeStatus]:
        """Return the state of every node.

        Raises:
            KvorumError: no node answers.
        """
        cluster_map, digest = await self._maps.current(None)
        return await node_statuses(self._caller, cluster_map, digest, self._timeout_s)

    async def drain(self, node: str, *, timeout_s: float = 0.0) -> int:
        """Let a node refuse new work, hand leadership on, and pass on what its peers lack.

        It stays so until it is started again.

        Args:
            node: its name.
            timeout_s: seconds that passing on may take; 0 for the node's own setting.

        Returns:
            How many entries its peers still lack.

        Raises:
            InvalidArgumentError: there is no such node.
            PermissionDeniedError: the token is not the operator's.
            KvorumError: the node does not answer, or what it answered.
        """
        wait_s = arguments.check_seconds(timeout_s, 0.0, "timeout_s")
        cluster_map, digest = await self._maps.current(None)
        member = _member(cluster_map, node)
        request = cluster_pb2.DrainNodeRequest(
            context=request_context(digest), timeout_ms=round(wait_s * 1000)
        )
        method = self._caller.link(member).cluster.DrainNode
        answer = await self._caller.anonymous(
            member.name, method, request, max(self._timeout_s, wait_s + self._timeout_s)
        )
        return answer.remaining_entries

    async def readmit(self, node: str, group: str, incarnation: int) -> None:
        """Let the replica of a node that lost its disk take part in a group again.

        Args:
            node: its name.
            group: name of the group.
            incarnation: what its new disk is known by; the refusal says it.

        Raises:
            InvalidArgumentError: there is no such node.
            UnavailableError: nobody leads the group, as far as its replicas know.
            PermissionDeniedError: the token is not the operator's.
            KvorumError: the leader does not answer, or what it answered.
        """
        _check_count(incarnation, "incarnation")
        cluster_map, digest = await self._maps.current(None)
        _member(cluster_map, node)
        nodes = await node_statuses(self._caller, cluster_map, digest, self._timeout_s)
        roles = {
            status.info.name: replica.role
            for status in nodes
            for replica in status.groups
            if replica.group == group
        }
        leader = next((name for name, role in roles.items() if role == "leader"), None)
        if leader is None:
            raise UnavailableError(
                f"nobody leads {group}" if roles else f"no node has a replica of {group}",
                field="group",
            )
        request = cluster_pb2.ReadmitVoterRequest(
            context=request_context(digest), group=group, node=node, incarnation=incarnation
        )
        method = self._caller.link(_member(cluster_map, leader)).cluster.ReadmitVoter
        await self._caller.anonymous(leader, method, request, self._timeout_s)

    # ------------------------------------------------------------ what all of them need

    async def _anywhere(
        self, method: _Method[RequestT, AnswerT], request: RequestT, *, writes: bool = False
    ) -> AnswerT:
        return await self._nodes.ask(lambda link: method(link.namespaces), request, writes=writes)


def _member(cluster_map: ClusterMap, name: str) -> Member:
    for member in cluster_map.members:
        if member.name == name:
            return member
    names = ", ".join(member.name for member in cluster_map.members)
    raise InvalidArgumentError(f"{name!r} is no node", field="node", limit=names)


def _check_count(value: int, field: str) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= _INCARNATION_MAX:
        raise InvalidArgumentError(
            f"{field} is {value!r}", field=field, limit=f"0 to {_INCARNATION_MAX}"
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
