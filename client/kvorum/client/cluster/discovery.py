"""Finder: asks nodes for the cluster map, and opens the namespace, making it if need be.

Maps: asks nodes for the cluster map, without knowing more than some addresses.

Asking several nodes at once: for the first good answer, or for all that come in good time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeVar

from kvorum.client.cluster.metadata import (
    View,
    check_namespace,
    choose_map,
    fingerprint_message,
    is_strong,
    parse_map,
    replicas_kept,
)
from kvorum.client.policy import NamespacePolicy
from kvorum.client.transport.rpc import Caller, request_context
from kvorum.core.codec_policy import codec_policy_of
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    UnavailableError,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cluster_pb2, namespace_pb2

T = TypeVar("T")

Attempt: TypeAlias = "Callable[[], Awaitable[T]]"
_GRACE_S: Final = 0.1
"""How long other nodes are waited for once one has answered: one may know a newer map."""
_STAGGER_S: Final = 0.1


async def first_success(attempts: Sequence[Attempt[T]], stagger_s: float) -> T:
    """Return the first success; the next attempt starts when the last one is slow or has failed.

    Args:
        attempts: what to try, in this order.
        stagger_s: seconds to wait for an attempt before the next one is started beside it.

    Raises:
        KvorumError: all failed; the error that a retry cannot cure if there is one, else the first.
    """
    errors: list[KvorumError] = []
    running: set[asyncio.Task[T | KvorumError]] = set()
    waiting = list(attempts)
    async with asyncio.TaskGroup() as group:
        while waiting or running:
            if waiting:
                running.add(group.create_task(_caught(waiting.pop(0))))
            done, running = await asyncio.wait(
                running,
                timeout=stagger_s if waiting else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                result = task.result()
                if not isinstance(result, KvorumError):
                    _cancel(running)
                    return result
                errors.append(result)
    raise _most_telling(errors)


async def successes(attempts: Sequence[Attempt[T]], grace_s: float) -> list[T]:
    """Return the successes of attempts that all start at once, in the order of the attempts.

    Args:
        attempts: what to try.
        grace_s: seconds after the first success for which the others are waited for.

    Raises:
        KvorumError: all failed; see `first_success`.
    """
    timeout: float | None = None
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(_caught(attempt)) for attempt in attempts]
        running = set(tasks)
        while running:
            done, running = await asyncio.wait(
                running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                break
            if any(not isinstance(task.result(), KvorumError) for task in done):
                timeout = grace_s
        _cancel(running)
    results = [task.result() for task in tasks if task.done() and not task.cancelled()]
    good = [result for result in results if not isinstance(result, KvorumError)]
    if not good:
        raise _most_telling([result for result in results if isinstance(result, KvorumError)])
    return good


async def _caught(attempt: Attempt[T]) -> T | KvorumError:
    try:
        return await attempt()
    except KvorumError as error:
        return error


def _cancel(tasks: set[asyncio.Task[T | KvorumError]]) -> None:
    for task in tasks:
        task.cancel()


def _most_telling(errors: Sequence[KvorumError]) -> KvorumError:
    """Return the error that a retry cannot cure if there is one, else the first."""
    if not errors:
        return UnavailableError("there is no node to ask")
    return next((error for error in errors if not error.retryable), errors[0])


class Maps:
    """Finds the cluster map.

    Args:
        endpoints: addresses at which to look for the cluster.
        caller: calls nodes.
        timeout_s: seconds that one call may take.
        loopback_only: whether to refuse nodes on other machines, because a token would travel to
            them in plain text.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        caller: Caller,
        timeout_s: float,
        *,
        loopback_only: bool,
    ) -> None:
        self._endpoints = tuple(endpoints)
        self._caller = caller
        self._timeout_s = timeout_s
        self._loopback_only = loopback_only

    async def current(self, known: View | None) -> tuple[ClusterMap, bytes]:
        """Ask for the cluster map; return it with its digest. No namespace is needed for it.

        Raises:
            InvalidArgumentError: the token would travel in plain text beyond this machine.
            KvorumError: no node answers.
        """
        answer = await self.ask(known)
        return self.checked(answer), answer.map_digest

    def checked(self, answer: cluster_pb2.GetTopologyResponse) -> ClusterMap:
        """Return the map that a node sent.

        Raises:
            InvalidArgumentError: the token would travel in plain text beyond this machine.
            InternalError: it is no map.
        """
        cluster_map = parse_map(answer)
        far = [member for member in cluster_map.members if not member.is_loopback]
        if self._loopback_only and far:
            raise InvalidArgumentError(
                f"the token would travel to {far[0].address} in plain text",
                field="tls",
                limit="loopback addresses, or tls",
            )
        return cluster_map

    async def ask(self, known: View | None) -> cluster_pb2.GetTopologyResponse:
        """Ask for the cluster map; the one on which most nodes agree counts.

        The endpoints are asked, and one node of each zone that is known.

        Raises:
            KvorumError: no node answers.
        """
        members = one_of_each_zone(known.map, known.zone) if known else ()
        addresses = dict.fromkeys((*self._endpoints, *(m.address for m in members)))
        attempts = [partial(self._ask_at, address) for address in addresses]
        return choose_map(await successes(attempts, _GRACE_S))

    async def _ask_at(self, address: str) -> cluster_pb2.GetTopologyResponse:
        return await self._caller.anonymous(
            address,
            self._caller.pool.link(address).cluster.GetTopology,
            cluster_pb2.GetTopologyRequest(context=request_context(b"")),
            self._timeout_s,
        )


def one_of_each_zone(cluster_map: ClusterMap, zone: str | None) -> Sequence[Member]:
    """Return one node of each zone, the own zone first; which one is drawn."""
    shard = random.choice(cluster_map.shards)  # noqa: S311  # spreads load, guards nothing
    return cluster_map.nearest(cluster_map.shard_members(shard), zone)


@dataclass(frozen=True, slots=True)
class Target:
    """What a client was made for.

    Attributes:
        endpoints: addresses at which to look for the cluster.
        zone: the client's own zone; None if it has none.
        namespace: name of the namespace.
        fingerprint: the client's fingerprint.
        policy: policy of the namespace if it has to be made.
        create: whether to make the namespace if there is none.
        loopback_only: whether to refuse nodes on other machines, because a token would travel to
            them in plain text.
    """

    endpoints: tuple[str, ...]
    zone: str | None
    namespace: str
    fingerprint: Fingerprint
    policy: NamespacePolicy
    create: bool
    loopback_only: bool


class Finder:
    """Finds what a view is made of.

    Attributes:
        maps: finds the cluster map.

    Args:
        target: what the client was made for.
        caller: calls nodes.
        timeout_s: seconds that one call may take.
    """

    def __init__(self, target: Target, caller: Caller, timeout_s: float) -> None:
        self.maps = Maps(target.endpoints, caller, timeout_s, loopback_only=target.loopback_only)
        self._target = target
        self._caller = caller
        self._timeout_s = timeout_s

    async def find(self, known: View | None) -> View:
        """Return a fresh view.

        Args:
            known: the view so far; None for the first.

        Raises:
            InvalidArgumentError: see `Maps.current`.
            NamespaceConflictError: the namespace has another fingerprint.
            KvorumError: no node answers, or what they answered.
        """
        cluster_map, map_digest = await self.maps.current(known)
        namespace = await self._open_namespace(cluster_map, map_digest)
        fingerprint = self._target.fingerprint
        if namespace.fingerprint.adapter == fingerprint.alias().adapter:
            fingerprint = fingerprint.alias()
        check_namespace(namespace, fingerprint)
        return View(
            map=cluster_map,
            map_digest=map_digest,
            zone=self._target.zone,
            namespace=self._target.namespace,
            fingerprint=fingerprint,
            fingerprint_digest=fingerprint.digest(),
            salt=namespace.key_salt,
            replicas=replicas_kept(namespace.policy, cluster_map.zones),
            codec=codec_policy_of(namespace.policy.codec, "policy.codec"),
            strong=is_strong(namespace.policy),
        )

    async def _open_namespace(
        self, cluster_map: ClusterMap, map_digest: bytes
    ) -> namespace_pb2.Namespace:
        """Return the namespace as one node of several knows it, or make it."""
        members = one_of_each_zone(cluster_map, self._target.zone)
        context = request_context(map_digest)
        get = namespace_pb2.GetNamespaceRequest(context=context, name=self._target.namespace)
        asking = [partial(self._get_namespace, member, get) for member in members]
        try:
            return await first_success(asking, _STAGGER_S)
        except NamespaceNotFoundError:
            if not self._target.create:
                raise
        wanted = namespace_pb2.Namespace(
            name=self._target.namespace,
            fingerprint=fingerprint_message(self._target.fingerprint),
            policy=self._target.policy.to_message(),
        )
        make = namespace_pb2.CreateNamespaceRequest(context=context, namespace=wanted)
        try:
            return await first_success(
                [partial(self._create_namespace, member, make) for member in members],
                self._timeout_s,
            )
        except NamespaceConflictError:
            # Somebody made it since, with another policy, which is no conflict: it keeps its own.
            # Another fingerprint is one, and `find` says so.
            return await first_success(asking, _STAGGER_S)

    async def _get_namespace(
        self, member: Member, request: namespace_pb2.GetNamespaceRequest
    ) -> namespace_pb2.Namespace:
        method = self._caller.link(member).namespaces.GetNamespace
        answer = await self._caller.anonymous(member.name, method, request, self._timeout_s)
        return answer.namespace

    async def _create_namespace(
        self, member: Member, request: namespace_pb2.CreateNamespaceRequest
    ) -> namespace_pb2.Namespace:
        method = self._caller.link(member).namespaces.CreateNamespace
        answer = await self._caller.anonymous(member.name, method, request, self._timeout_s)
        return answer.namespace
