"""Chooses the host node that a client uses, its *home*; see docs/design/hosts.md."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import time
from collections.abc import Sequence
from typing import Final

from kvorum.client.cluster.attempts import attempts_at, successes
from kvorum.client.transport.rpc import RpcClient, namespace_ref
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.limits import KEY_BYTES
from kvorum.core.status.host_status import LEAVING
from kvorum.placement.topology import Member
from kvorum.system import local_peers
from kvorum.v1 import cache_pb2, cluster_pb2, common_pb2, host_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.endpoints import boot_id
from kvorum.wire.options import Transport

_LOG: Final = logging.getLogger(__name__)

SOCKET_DIRECTORY: Final = str(local_peers.SOCKET_DIRECTORY)
"""Where the chart and the guide put a host node's socket."""
_CALL_S: Final = 2.0
_GRACE_S: Final = 0.1
_PROBES_MAX: Final = 3
_BOOT_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_NO_DIGEST: Final = bytes(64)
"""Matches no fingerprint, so a host answers without searching other hosts."""


class HomeFinder:
    """Finds the client's own host node, or else another one.

    Attributes:
        is_waiting: whether the client lacks a node that it expects, and should soon look again.
        owner_hosts: those that keep the owners of blocks, as their last probes have shown.
    """

    def __init__(
        self, rpc: RpcClient, name: str, zone: str | None, namespace: str, *, loopback_only: bool
    ) -> None:
        self.is_waiting = False
        self.owner_hosts: set[str] = set()
        self._rpc = rpc
        self._name = name
        self._zone = zone or ""
        self._namespace = namespace
        self._loopback_only = loopback_only
        self._own: Member | None = None
        self._logged = ""
        self._sockets: dict[Member, str] = {}  # of the client's own nodes
        self._transport_problem = ""

    @property
    def names_node(self) -> bool:
        """Whether the user named a host node. Engines that span hosts always pass a boot id."""
        return bool(self._name) and not _BOOT_ID.fullmatch(self._name)

    @property
    def expects_node(self) -> bool:
        """Whether the client is set up for a host node, even if that has not started yet."""
        return self.names_node or os.path.isdir(SOCKET_DIRECTORY)  # noqa: PTH112  # never raises

    @property
    def _expects_own(self) -> bool:
        return bool(self._own or self._name) or self.expects_node

    async def find(
        self, members: Sequence[Member], map_digest: bytes, current: Member | None
    ) -> Member | None:
        """Return the home; None if no host node serves. Raises if no member responds."""
        is_usable = current is not None and await self._is_usable(current, map_digest)
        if is_usable and current == self._own:
            return current
        own, others = await self._candidates(members, map_digest)
        # The ranks of an engine must agree, so the order depends only on their machine.
        candidates = [one for one in (*own, *others) if is_usable or one != current]
        home = current if is_usable else None
        for candidate in candidates[:_PROBES_MAX]:
            if candidate == current or await self._probe(candidate, map_digest):
                home = candidate
                break
        if home in own and (self._name or _exists(own[home])):
            self._own = home
        self.is_waiting = home is None or (self._expects_own and home != self._own)
        self._sockets = own
        self.owner_hosts.intersection_update(x.name for x in (home, current, self._own) if x)
        self._log(home, own)
        return home

    async def find_own(self, map_digest: bytes, current: Member | None) -> Member | None:
        """Return the client's own node if it has left that, and can return. Needs no member."""
        own = self._own
        if own is None or own == current or not self.is_waiting:
            return None
        if not await self._probe(own, map_digest):
            return None
        self.is_waiting = False
        self._logged = f"using host node {own.name}"
        _LOG.warning("%s", self._logged)
        return own

    def check_transport(self, node: Member, transport: Transport) -> None:
        """Warn if a session with the client's own host node has no shared memory."""
        if (path := self._sockets.get(node)) is None:
            return
        problem = _transport_problem(transport, path)
        if problem == self._transport_problem:
            return
        self._transport_problem = problem
        if problem:
            message = (
                "no shared memory with host node %s, so transfers are slower: transport=%s: %s"
            )
            _LOG.warning(message, node.name, transport.value, problem)
        else:
            _LOG.warning("using shared memory with host node %s", node.name)

    async def _is_usable(self, home: Member, map_digest: bytes) -> bool:
        health = self._rpc.health.of(home.name)
        is_healthy = health.breaker.healthy and health.draining_until <= time.monotonic()
        return await self._probe(home, map_digest, is_healthy=is_healthy)

    async def _probe(self, host: Member, map_digest: bytes, *, is_healthy: bool = False) -> bool:
        """Return whether a host serves. A healthy one is kept while it has a lease and stays."""
        request = cluster_pb2.GetTopologyRequest(context=request_context(map_digest))
        try:
            method = self._rpc.pool.link(host.address).cluster.GetTopology
            response = await self._rpc.unary_untracked(host.name, method, request, _CALL_S)
        except KvorumError as error:
            _LOG.debug("host node does not serve: name=%s: %s", host.name, error)
            if not is_healthy or LEAVING in str(error):
                return False
        else:
            if response.answerer.node != host.name:
                return False
            if response.keeps_owners:
                self.owner_hosts.add(host.name)
            else:
                self.owner_hosts.discard(host.name)
        return not await self._lacks_lease(host, map_digest)

    async def _lacks_lease(self, host: Member, map_digest: bytes) -> bool:
        """Return whether a host refuses this namespace. It passes probes while it serves any."""
        request = cache_pb2.StatRequest(
            context=request_context(map_digest),
            namespace=namespace_ref(self._namespace, _NO_DIGEST),
            blocks=[common_pb2.BlockRef(key=bytes(KEY_BYTES))],
        )
        try:
            method = self._rpc.pool.link(host.address).cache.Stat
            await self._rpc.unary_untracked(host.name, method, request, _CALL_S)
        except KvorumError as error:
            return isinstance(error, UnavailableError) and error.field == error_fields.NODE
        return False

    async def _candidates(
        self, members: Sequence[Member], map_digest: bytes
    ) -> tuple[dict[Member, str], list[Member]]:
        """Return the client's own host nodes with their sockets, and a few others."""
        near = self._name or boot_id() or "unknown"
        request = host_pb2.ListHostsRequest(
            context=request_context(map_digest),
            near=near,
            zone=self._zone,
            expects_host=self._expects_own,
        )
        # All are asked, because one that has just started knows no host yet.
        calls = attempts_at(
            self._rpc, members, lambda link: link.directory.ListHosts, request, _CALL_S
        )
        responses = await successes(calls, _GRACE_S)
        own: dict[Member, str] = {}
        others: dict[Member, None] = {}
        for response in sorted(responses, key=lambda one: -len(one.hosts)):
            for report in (state.report for state in response.hosts):
                if (host := self._parse(report.host)) is None:
                    continue
                if near in (host.name, report.boot_id):
                    own[host] = report.unix_path
                else:
                    others[host] = None
        # Containers that stand in for machines share a boot id.
        visible = {host: path for host, path in own.items() if _exists(path)}
        if visible or len(own) > 1:
            return visible, [one for one in (*own, *others) if one not in visible]
        return own, list(others)

    def _parse(self, host: host_pb2.Host) -> Member | None:
        with contextlib.suppress(InvalidArgumentError):
            member = Member(host.name, host.zone, 0, host.address)
            if member.is_loopback or not self._loopback_only:
                return member
        return None

    def _log(self, home: Member | None, own: dict[Member, str]) -> None:
        level = logging.WARNING
        if home is None:
            message = "no host node is reachable, so blocks go to the cluster's members"
        elif home not in own:
            wanted = f"host node {self._name}" if self._name else "a host node on this machine"
            message = f"cannot reach {wanted}, so blocks cross the network to {home.name}"
        else:
            message = f"using host node {home.name}"
            level = logging.WARNING if self._logged else logging.INFO
        if message != self._logged:
            _LOG.log(level, "%s", message)
        self._logged = message


def _transport_problem(transport: Transport, socket_path: str) -> str:
    """Return why a client got this transport instead of shared memory; empty if it got that."""
    if transport is Transport.SHM:
        return ""
    if transport is Transport.UNIX:
        return "its arena is not mapped; with several tenants, see share_arena_across_tenants"
    if not socket_path:
        return "it has no socket; check its setting bulk"
    if not _exists(socket_path):
        return f"its socket {socket_path} is not visible here"
    return f"cannot connect to its socket {socket_path}; check permissions and security policies"


def _exists(path: str) -> bool:
    return os.path.exists(path)  # noqa: PTH110  # never raises
