"""Finder: asks nodes for the cluster map, and opens the namespace, making it if need be."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.client.caller import Caller, request_context
from kvorum.client.maps import Maps, one_of_each_zone
from kvorum.client.policy import NamespacePolicy
from kvorum.client.race import first_success
from kvorum.client.view import (
    View,
    check_namespace,
    fingerprint_message,
    is_strong,
    replicas_kept,
)
from kvorum.core.codec_policy import codec_policy_of
from kvorum.core.errors import (
    NamespaceConflictError,
    NamespaceNotFoundError,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import namespace_pb2

_STAGGER_S: Final = 0.1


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
