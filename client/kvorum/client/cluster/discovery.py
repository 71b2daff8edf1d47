"""Bootstrap: fetches the cluster map from seed endpoints and opens or creates the namespace."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
import math
import random
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.client.cluster.attempts import attempts_at, first_success, successes
from kvorum.client.cluster.home import HomeFinder
from kvorum.client.cluster.policy_check import PolicyCheck
from kvorum.client.config.policy import Locality, NamespacePolicy, Tier, locality_of
from kvorum.client.config.settings import ClientSettings
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.metadata import (
    ClusterMetadata,
    check_namespace,
    choose_map,
    fingerprint_message,
    is_strong,
    parse_map,
    replica_count,
)
from kvorum.core.config.codec_policy import codec_policy_of
from kvorum.core.config.setting_scopes import locality_warnings
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    UnavailableError,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.parsing.values import split_address
from kvorum.placement.credentials import acting_tenant
from kvorum.placement.edges import EDGES_MAX, Edge
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.channels import check_owner
from kvorum.v1 import cluster_pb2, namespace_pb2
from kvorum.v1.context import request_context

_GRACE_S: Final = 0.1
"""Wait for other nodes after the first response, because one may have a newer map."""
_STAGGER_S: Final = 0.1
_CONTROL_SHARD: Final = 0
_ROLLBACK_S: Final = 5.0
"""Time after which an older map from the control group is no longer taken for lag."""
_CLOSED_BY_PEER: Final = re.compile(
    r"ended the handshake|socket closed|connection reset|broken pipe|end of tcp stream",
    re.IGNORECASE,
)
_PLAIN_TEXT_HINT: Final = (
    "the cluster may require TLS: set KVORUM_BUNDLE, on a GPU host to /etc/kvorum/engine/bundle, "
    "or pass `tls`, or --tls-ca, --tls-cert and --tls-key; `kvorum doctor` names the cause"
)
_REJECTED_HINT: Final = (
    "the node may have rejected the TLS client certificate: check that there is one, that it has "
    "not expired, and that its CA is in the node's tls_ca; `kvorum doctor` names the cause"
)
_LOG: Final = logging.getLogger(__name__)


class MapDiscovery:
    """Fetches the cluster map.

    `loopback_only` rejects maps with remote nodes, which would receive the token in plain text.
    `token_file` is read again before each query.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        rpc: RpcClient,
        timeout_s: float,
        *,
        loopback_only: bool,
        token_file: Path | None = None,
    ) -> None:
        self._endpoints = tuple(endpoints)
        self._rpc = rpc
        self._timeout_s = timeout_s
        self._loopback_only = loopback_only
        self._token_file = token_file
        self._parsed: tuple[object, ClusterMap] | None = None
        self._was_reachable = False

    async def current(self, known: ClusterMetadata | None) -> tuple[ClusterMap, bytes]:
        """Fetch and validate the cluster map; return it with its digest."""
        response = await self.fetch_topology(known)
        return self.validated_map(response), response.map_digest

    def validated_map(self, response: cluster_pb2.GetTopologyResponse) -> ClusterMap:
        """Parse a map and enforce `loopback_only`. An unchanged map is parsed only once."""
        contents = (
            (response.cluster, response.epoch, response.map_digest),
            [(one.name, one.zone, one.shard, one.address) for one in response.members],
            [(run.count, run.shard) for run in response.slots],
        )
        if self._parsed is not None and self._parsed[0] == contents:
            return self._parsed[1]
        cluster_map = parse_map(response)
        remote = [member for member in cluster_map.members if not member.is_loopback]
        if self._loopback_only and remote:
            raise InvalidArgumentError(
                f"refusing to send the token to {remote[0].address} in plain text",
                field="tls",
                limit="loopback addresses, or tls",
            )
        self._parsed = contents, cluster_map
        return cluster_map

    def validated_edges(self, offload: cluster_pb2.Offload) -> tuple[Member, ...]:
        """Parse the edge nodes, omitting malformed ones and those that `loopback_only` forbids."""
        edges = []
        for edge in offload.edges[:EDGES_MAX]:
            with contextlib.suppress(InvalidArgumentError):
                edges.append(Edge(edge.name, edge.zone, edge.address).as_member())
        return tuple(edge for edge in edges if edge.is_loopback or not self._loopback_only)

    async def fetch_topology(
        self, known: ClusterMetadata | None
    ) -> cluster_pb2.GetTopologyResponse:
        """Query the endpoints and one known node per zone; return the majority's map."""
        if self._token_file is not None:
            self._rpc.reload_token(self._token_file)
        members = one_per_zone(known.map, known.zone) if known else ()
        addresses = dict.fromkeys((*self._endpoints, *(m.address for m in members)))
        return choose_map(await self._fetch_from_all(list(addresses)))

    async def is_confirmed(self, response: cluster_pb2.GetTopologyResponse) -> bool:
        """Return whether most members of a map's control group report that very map."""
        members = self.validated_map(response).shard_members(_CONTROL_SHARD)
        attempts = [partial(self._fetch_from, member.address) for member in members]
        try:
            reports = await successes(attempts, _GRACE_S)
        except KvorumError:
            return False
        votes = sum(_version(report) == _version(response) for report in reports)
        return 2 * votes > len(members)

    async def _fetch_from_all(
        self, addresses: Sequence[str]
    ) -> list[cluster_pb2.GetTopologyResponse]:
        """Return the responses. When all nodes become unreachable, resolve their names once more.

        A client on a host node seldom calls the members, and an idle channel keeps the IP address
        that it has resolved. After a rollout on Kubernetes, all those addresses are outdated.
        """
        attempts = [partial(self._fetch_from, address) for address in addresses]
        try:
            responses = await successes(attempts, _GRACE_S)
        except UnavailableError:
            for address in addresses if self._rpc.pool.tls is None else ():
                check_owner(address)
            named = [address for address in addresses if _has_name(address)]
            if not (named and self._was_reachable):
                raise
            self._was_reachable = False
            for address in named:
                await self._rpc.pool.drop(address)
            responses = await successes([partial(self._fetch_from, one) for one in named], _GRACE_S)
        self._was_reachable = True
        return responses

    async def _fetch_from(self, address: str) -> cluster_pb2.GetTopologyResponse:
        try:
            return await self._rpc.unary_untracked(
                address,
                self._rpc.pool.link(address).cluster.GetTopology,
                cluster_pb2.GetTopologyRequest(context=request_context(b"")),
                self._timeout_s,
            )
        except UnavailableError as error:
            # A TLS server closes the connection without saying why.
            if _CLOSED_BY_PEER.search(error.message):
                has_tls = self._rpc.pool.tls is not None
                error.hint = _REJECTED_HINT if has_tls else _PLAIN_TEXT_HINT
            raise


def _has_name(address: str) -> bool:
    try:
        ipaddress.ip_address(split_address(address)[0])
    except ValueError:
        return True
    return False


def _version(response: cluster_pb2.GetTopologyResponse) -> tuple[bytes, int, int]:
    return response.map_digest, response.answerer.cluster_incarnation, response.epoch


def one_per_zone(cluster_map: ClusterMap, zone: str | None) -> Sequence[Member]:
    """Return the nodes of a random shard that owns slots, the client's zone first."""
    shard = random.choice(cluster_map.slots.owners)  # noqa: S311  # spreads load
    return cluster_map.nearest(cluster_map.shard_members(shard), zone)


@dataclass(frozen=True, slots=True)
class ClientTarget:
    """The cluster and namespace that a client was configured for; see `AsyncClient`."""

    endpoints: tuple[str, ...]
    zone: str | None
    namespace: str
    fingerprint: Fingerprint
    policy: NamespacePolicy
    create: bool
    loopback_only: bool
    token_file: Path | None = None
    host: str = ""

    @property
    def lets_cluster_choose(self) -> bool:
        """Whether a new namespace goes to the host nodes if there are any."""
        if self.policy.tier is Tier.STRONG:
            return False
        if self.policy.names_locality:
            return self.policy.locality is Locality.AUTO
        return self.fingerprint.layout != "opaque"


class _FoundMap(NamedTuple):
    map: ClusterMap
    digest: bytes
    incarnation: int


class Bootstrap:
    """Builds `ClusterMetadata` from the cluster map and the namespace.

    Attributes:
        should_create: whether to create a missing namespace. Opening the namespace clears it, so
            that a later refresh does not undo a deletion.
    """

    def __init__(self, target: ClientTarget, rpc: RpcClient, settings: ClientSettings) -> None:
        timeout_s = settings.call_deadline_s
        self.discovery = MapDiscovery(
            target.endpoints, rpc, timeout_s, loopback_only=target.loopback_only
        )
        self.should_create = target.create
        self.homes = HomeFinder(
            rpc, target.host, target.zone, target.namespace, loopback_only=target.loopback_only
        )
        self._target = target
        self._rpc = rpc
        self._timeout_s = timeout_s
        self._settings = settings
        self._checked_locality: Locality | None = None
        self._warned_of_zone = False
        self._placement_problem = ""
        self._policy_check = PolicyCheck(target.policy)
        self._found: _FoundMap | None = None
        self._older_since = math.inf

    @property
    def suspects_rollback(self) -> bool:
        """Whether the last `find` returned an older map that the control group confirmed."""
        return self._older_since < math.inf

    @property
    def is_rolled_back(self) -> bool:
        """Whether that has lasted for `_ROLLBACK_S`.

        The incarnation does not show a return to snapshots of the disks.
        """
        return time.monotonic() >= self._older_since + _ROLLBACK_S

    async def _find_map(self, known: ClusterMetadata | None) -> _FoundMap:
        """Return the map to use, and update the suspicion of a rollback."""
        older_since = self._older_since
        self._older_since = math.inf
        response = await self.discovery.fetch_topology(known)
        cluster_map = self.discovery.validated_map(response)
        digest, incarnation, epoch = _version(response)
        if self._found is not None and incarnation < self._found.incarnation:
            # Usually this node outlived its cluster, but the clocks may also have been set back.
            if not await self.discovery.is_confirmed(response):
                return self._found
        elif known and (digest, incarnation) == (known.map_digest, known.cluster_incarnation):
            is_older = epoch <= known.map.epoch and cluster_map != known.map
            if is_older and await self.discovery.is_confirmed(response):
                self._older_since = min(older_since, time.monotonic())
        self._found = _FoundMap(cluster_map, digest, incarnation)
        return self._found

    def _check_zone(self, cluster_map: ClusterMap) -> None:
        zone = self._target.zone
        if zone is not None and zone not in cluster_map.zones and not self._warned_of_zone:
            self._warned_of_zone = True
            zones = ",".join(cluster_map.zones)
            _LOG.warning("unknown zone, so no replica is preferred: zone=%s zones=%s", zone, zones)

    def _check_placement(self, namespace: namespace_pb2.Namespace, cluster_map: ClusterMap) -> None:
        """Warn if bytes will cross zones that the operator wants to keep in one."""
        problem = ""
        if namespace.zone_only and self._target.zone not in cluster_map.zones:
            problem = "the client has none of the cluster's zones"
        crossed = "zones"
        target = self._target
        has_hosts = namespace.cluster_has_hosts or self.homes.expects_node
        wants_host = target.lets_cluster_choose and has_hosts
        if wants_host and not (namespace.policy.on_hosts or is_strong(namespace.policy)):
            crossed = "the network"
            problem = "it does not use host nodes; see `kvorum namespace update --locality host`"
        if problem not in ("", self._placement_problem):
            _LOG.warning("blocks cross %s: namespace=%s: %s", crossed, namespace.name, problem)
        self._placement_problem = problem

    def _check_settings(self, namespace: namespace_pb2.Namespace) -> None:
        """Warn about the settings that the namespace's locality ignores, unless that is known."""
        locality = locality_of(namespace.policy)
        if locality is self._checked_locality:
            return
        self._checked_locality = locality
        policy, settings = self._target.policy, self._settings
        if policy.replicas == 1:  # every other locality than "spread" has one copy anyway
            policy = replace(policy, replicas=0, locality=Locality.SPREAD)
        if not self.homes.names_node:
            settings = replace(settings, host="")
        for one in (policy, settings):
            for warning in locality_warnings(one, locality):
                _LOG.warning("%s: namespace=%s", warning, namespace.name)

    async def find(self, known: ClusterMetadata | None) -> ClusterMetadata:
        """Fetch fresh metadata; `known` adds its members to the nodes that are queried.

        Raises:
            NamespaceConflictError: the namespace has another fingerprint or policy.
        """
        cluster_map, map_digest, incarnation = await self._find_map(known)
        self._check_zone(cluster_map)
        namespace = await self._open_namespace(cluster_map, map_digest, incarnation)
        self.should_create = False
        fingerprint = self._target.fingerprint
        if namespace.fingerprint.adapter == fingerprint.alias().adapter:
            fingerprint = fingerprint.alias()
        check_namespace(namespace, fingerprint)
        self._policy_check.accept(namespace, incarnation)
        self._check_placement(namespace, cluster_map)
        self._check_settings(namespace)
        home = None
        # A tenant's own token may contain "@" too, so the name before it must be the tenant's.
        members_only = acting_tenant(self._rpc.metadata) == namespace.tenant
        if namespace.policy.on_hosts and not members_only:
            members = cluster_map.shard_members(_CONTROL_SHARD)
            home = await self.homes.find(members, map_digest, known.home if known else None)
        else:
            self.homes.is_waiting = False
        return ClusterMetadata(
            map=cluster_map,
            map_digest=map_digest,
            zone=self._target.zone,
            namespace=self._target.namespace,
            fingerprint=fingerprint,
            fingerprint_digest=fingerprint.digest(),
            salt=namespace.key_salt,
            replicas=replica_count(namespace.policy, cluster_map.zones),
            codec=codec_policy_of(namespace.policy.codec, "policy.codec"),
            strong=is_strong(namespace.policy),
            local=namespace.policy.local,
            zone_only=namespace.zone_only and self._target.zone in cluster_map.zones,
            cluster_incarnation=incarnation,
            has_size_limit=bool(namespace.policy.ttl_ms or namespace.policy.quota_bytes),
            home=home,
            members_keep_owners=namespace.keeps_owners,
            owner_hosts=self.homes.owner_hosts,
            members_only=members_only,
            is_relayed=members_only and namespace.policy.on_hosts,
            idles_on_hosts=namespace.policy.on_hosts and namespace.policy.idle_ttl_ms > 0,
        )

    async def _open_namespace(
        self, cluster_map: ClusterMap, map_digest: bytes, incarnation: int
    ) -> namespace_pb2.Namespace:
        """Get the namespace, creating it if it is missing and `should_create` is set."""
        zone = self._target.zone
        # The control shard is the fallback, because the failure of a shard causes a refresh.
        fallback = cluster_map.nearest(cluster_map.shard_members(_CONTROL_SHARD), zone)
        members = dict.fromkeys((*one_per_zone(cluster_map, zone), *fallback))
        context = request_context(map_digest)
        get = namespace_pb2.GetNamespaceRequest(context=context, name=self._target.namespace)
        attempts = attempts_at(
            self._rpc, members, lambda link: link.namespaces.GetNamespace, get, self._timeout_s
        )
        try:
            found = (await first_success(attempts, _STAGGER_S)).namespace
            fingerprint = self._target.fingerprint
            ours = map(fingerprint_message, (fingerprint, fingerprint.alias()))
            if found.fingerprint in ours and not self._policy_check.conflict(found, incarnation):
                return found
            get.linearizable = True  # that may be an earlier creation or revision
            return (await first_success(attempts, _STAGGER_S)).namespace
        except NamespaceNotFoundError:
            if not self.should_create:
                raise
        wanted = namespace_pb2.Namespace(
            name=self._target.namespace,
            fingerprint=fingerprint_message(self._target.fingerprint),
            policy=self._target.policy.to_message(),
        )
        if self._target.lets_cluster_choose and self.homes.expects_node:
            wanted.policy.auto_locality = True
            wanted.policy.on_hosts = True
        create = namespace_pb2.CreateNamespaceRequest(context=context, namespace=wanted)
        creations = attempts_at(
            self._rpc,
            members,
            lambda link: link.namespaces.CreateNamespace,
            create,
            self._timeout_s,
        )
        try:
            return (await first_success(creations, self._timeout_s)).namespace
        except NamespaceConflictError:
            # Another client created it first. `find` compares the fingerprint and the policy.
            get.linearizable = True
            return (await first_success(attempts, _STAGGER_S)).namespace
