"""AsyncAdmin: what operators do: namespaces, draining nodes, and letting them back in.

Shards: what operators do with slots: spread them over shards, and see how far that is.

Anywhere: asks one node after the other what any of them can answer.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, Final, Self, TypeAlias, TypeVar

import grpc.aio
from google.protobuf.message import Message

from kvorum.client.cluster.discovery import Maps
from kvorum.client.cluster.health import Health
from kvorum.client.cluster.status import node_statuses
from kvorum.client.errors import write_error
from kvorum.client.ops import validation
from kvorum.client.policy import NamespacePolicy
from kvorum.client.security import Tls, call_metadata
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.topology import NodeStatus
from kvorum.client.transport.rpc import Caller, Link, Pool, request_context
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.validation import check_name
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cluster_pb2, namespace_pb2, namespace_pb2_grpc, shard_pb2

RequestT = TypeVar("RequestT", bound=Any)
AnswerT = TypeVar("AnswerT", bound=Message)
Method: TypeAlias = "Callable[[Link], grpc.aio.UnaryUnaryMultiCallable[RequestT, AnswerT]]"
"""Picks the method from the stubs of a node."""
_CONTROL_SHARD: Final = 0
_Method: TypeAlias = (
    "Callable[[namespace_pb2_grpc.NamespaceServiceAsyncStub], "
    "grpc.aio.UnaryUnaryMultiCallable[RequestT, AnswerT]]"
)
_INCARNATION_MAX: Final = 2**64 - 1


class Anywhere:
    """Calls of operators.

    Args:
        caller: calls nodes.
        maps: says which there are.
        timeout_s: seconds that one call may take.
    """

    def __init__(self, caller: Caller, maps: Maps, timeout_s: float) -> None:
        self._caller = caller
        self._maps = maps
        self._timeout_s = timeout_s

    async def ask(
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        *,
        writes: bool = False,
        shard: int | None = None,
    ) -> AnswerT:
        """Ask one node after the other, where that is sure to do no harm.

        Args:
            method: which one.
            request: its `context` is filled in.
            writes: whether the call changes something.
            shard: whose members can answer; None for all.

        Raises:
            OutcomeUnknownError: something may have changed.
            KvorumError: no node answers, or what they answered.
        """
        end = time.monotonic() + self._timeout_s
        cluster_map, digest = await self._maps.current(None)
        request.context.CopyFrom(request_context(digest))
        members = [one for one in cluster_map.members if shard in (None, one.shard)]
        random.shuffle(members)  # spreads load, guards nothing
        last: KvorumError = UnavailableError("the cluster has no nodes")
        for count, member in enumerate(members):
            left_s = max(end - time.monotonic(), 0.001)
            share_s = left_s if writes else left_s / (len(members) - count)
            call = method(self._caller.link(member))
            try:
                return await self._caller.anonymous(member.name, call, request, share_s)
            except KvorumError as error:
                last = write_error(error, error.__cause__, member.name) if writes else error
                if not last.retryable:
                    if last is error:
                        raise
                    raise last from error
        raise last


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard.

    Attributes:
        shard: its number.
        slots: how many slots it owns.
        nodes: names of its members, by zone.
    """

    shard: int
    slots: int
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """So many slots go from shard `source` to shard `target`."""

    source: int
    target: int
    slots: int


@dataclass(frozen=True, slots=True)
class MoveBatch:
    """Slots that go together.

    Attributes:
        number: its name.
        source: the shard that had them.
        target: the shard that gets them.
        slots: how many they are.
        step: "planned", "prepare", "copy", "verify", "switch", "clean", "done" or "cancel".
        since_s: seconds since it came to that.
    """

    number: int
    source: int
    target: int
    slots: int
    step: str
    since_s: float


@dataclass(frozen=True, slots=True)
class Moves:
    """How far the latest plan is.

    Attributes:
        slots: of the plan; 0 if there was none.
        moved: those that have their new owner.
        cancelled: those that stay where they were.
        eta_s: seconds until the last slot has its new owner; None if that cannot be said yet.
        bytes_per_s: what all copies together may take.
        driver: the node that drives the moves; empty if none does.
        batches: slots that go together.
    """

    slots: int
    moved: int
    cancelled: int
    eta_s: float | None
    bytes_per_s: int
    driver: str
    batches: tuple[MoveBatch, ...]

    @property
    def is_over(self) -> bool:
        """Whether nothing is left to do, tidying up included."""
        return all(batch.step == "done" for batch in self.batches)


class Shards:
    """The shards of a cluster; everything but `infos` needs the operator's token.

    Args:
        anywhere: asks nodes.
        maps: says which nodes there are.
    """

    def __init__(self, anywhere: Anywhere, maps: Maps) -> None:
        self._anywhere = anywhere
        self._maps = maps

    async def infos(self) -> list[ShardInfo]:
        """Return all shards, those without slots included.

        Raises:
            KvorumError: no node answers.
        """
        cluster_map, _ = await self._maps.current(None)
        counts = cluster_map.slots.counts()
        return [
            ShardInfo(
                shard,
                counts.get(shard, 0),
                tuple(member.name for member in cluster_map.shard_members(shard)),
            )
            for shard in cluster_map.shards
        ]

    async def rebalance(
        self,
        *,
        add: Iterable[int] = (),
        remove: Iterable[int] = (),
        weights: Mapping[int, int] | None = None,
        bytes_per_s: int = 0,
        dry_run: bool = False,
    ) -> list[PlannedMove]:
        """Have slots move until they are balanced; return the plan, and don't wait for it.

        Args:
            add: shards that shall own slots besides those that do.
            remove: shards that shall own none any more.
            weights: share of a shard, by its number; 1 where absent.
            bytes_per_s: what all copies together may take; 0 leaves it as it is.
            dry_run: whether to return the plan alone.

        Raises:
            InvalidArgumentError: it cannot be, or slots move already.
            PermissionDeniedError: the token is not the operator's.
            OutcomeUnknownError: the plan may be under way.
            KvorumError: it is not.
        """
        request = shard_pb2.RebalanceRequest(
            add=add, remove=remove, weights=weights, bytes_per_s=bytes_per_s, dry_run=dry_run
        )
        answer = await self._anywhere.ask(
            lambda link: link.shards.Rebalance, request, writes=not dry_run, shard=_CONTROL_SHARD
        )
        return [PlannedMove(one.source, one.target, one.slots) for one in answer.moves]

    async def moves(self) -> Moves:
        """Return how far the latest plan is.

        Raises:
            PermissionDeniedError: the token is not the operator's.
            KvorumError: no node answers, or what they answered.
        """
        answer = await self._anywhere.ask(
            lambda link: link.shards.GetMoves, shard_pb2.GetMovesRequest(), shard=_CONTROL_SHARD
        )
        return Moves(
            answer.slots,
            answer.moved,
            answer.cancelled,
            answer.eta_s if answer.HasField("eta_s") else None,
            answer.bytes_per_s,
            answer.driver,
            tuple(
                MoveBatch(one.number, one.source, one.target, one.slots, one.step, one.since_s)
                for one in answer.batches
            ),
        )

    async def throttle(self, bytes_per_s: int) -> None:
        """Let all copies together take so many bytes a second from now on.

        Raises:
            PermissionDeniedError: the token is not the operator's.
            KvorumError: no node confirmed it; to ask again does no harm.
        """
        request = shard_pb2.ThrottleMovesRequest(bytes_per_s=bytes_per_s)
        await self._anywhere.ask(
            lambda link: link.shards.ThrottleMoves, request, shard=_CONTROL_SHARD
        )

    async def cancel(self, batches: Sequence[int] = ()) -> int:
        """Send slots back that have not their new owner yet; return how many batches go.

        Args:
            batches: their numbers; none for all.

        Raises:
            PermissionDeniedError: the token is not the operator's.
            KvorumError: no node confirmed it; to ask again does no harm.
        """
        request = shard_pb2.CancelMovesRequest(batches=batches)
        answer = await self._anywhere.ask(
            lambda link: link.shards.CancelMoves, request, shard=_CONTROL_SHARD
        )
        return answer.batches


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
        self._timeout_s = validation.check_seconds(timeout_s, 0.001, "timeout_s")
        health = Health(replace(ClientSettings(), call_deadline_s=self._timeout_s), ClientStats())
        self._caller = Caller(Pool(tls, 1), health, call_metadata(token), lambda _: None)
        self._maps = Maps(
            validation.check_endpoints(endpoints, token=token, tls=tls),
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
        wait_s = validation.check_seconds(timeout_s, 0.0, "timeout_s")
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
