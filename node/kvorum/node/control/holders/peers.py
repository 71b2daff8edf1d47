"""A node's connections to the holders of blocks, which it opens on demand."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    NamespaceConflictError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.copies.fills import Filler
from kvorum.node.control.holders.holder_health import HolderHealth
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2, edge_pb2, host_pb2

_LOG: Final = logging.getLogger(__name__)

_IDLE_S_MAX: Final = 300.0
"""Longer than any call."""
_AVOID_S: Final = 2.0
_SILENT_S: Final = 0.15
"""A lookup's budget ends a call to a silent host long before the call's own timeout."""


@dataclass(slots=True)
class CopyProgress:
    """The payload that has arrived, and whether this host has accepted all of it."""

    size_bytes: int = 0
    is_accepted: bool = True


class HostPeer:
    """One holder. `context` makes a later run of it reject the call."""

    def __init__(self, host: host_pb2.Host, node: ReadContext, channels: PeerChannels) -> None:
        self.host = host
        self.member = Member(host.name, host.zone, 0, host.address)
        self.context = request_context(node.lifecycle.identity.map_digest, host.incarnation)
        self.rpc = channels.peer(self.member)
        self.filler = Filler(self.member, node.driver, channels, channels.open(self.member))
        self.used_s = 0.0


class HostPeers:
    """The holders that this node has called recently. `channels_to` may raise `KvorumError`."""

    def __init__(
        self, node: ReadContext, channels_to: Callable[[host_pb2.Host], PeerChannels]
    ) -> None:
        self.health = HolderHealth()
        self._node = node
        self._channels_to = channels_to
        self._peers: dict[tuple[str, PeerChannels], HostPeer] = {}
        self._failed_s: dict[str, float] = {}

    def unreachable(self) -> set[str]:
        """Return the hosts that have just failed. The members notice that only after seconds."""
        since_s = time.monotonic() - _AVOID_S
        self._failed_s = {name: at_s for name, at_s in self._failed_s.items() if at_s > since_s}
        return set(self._failed_s)

    @contextlib.contextmanager
    def use(self, host: host_pb2.Host) -> Iterator[HostPeer]:
        """Yield a host for one call, and note if that finds it unreachable."""
        clock = self._node.driver.clock
        stalled_ms = clock.stalled_ms()
        try:
            with clock.measuring_stalls():
                yield self._peer(host)
        except KvorumError as error:
            _LOG.debug("call to a host failed: host=%s: %s", host.name, error)
            is_silent = isinstance(error, DeadlineError) and clock.stalled_ms() == stalled_ms
            if is_silent or isinstance(error, UnavailableError):
                self._failed_s[host.name] = time.monotonic()
            raise

    @contextlib.contextmanager
    def read_from(
        self, host: host_pb2.Host, copy: CopyProgress | None = None
    ) -> Iterator[HostPeer]:
        """`use` a holder for a lookup or a copy, and record in `health` how it performed."""
        clock = self._node.driver.clock
        stalled_ms, started_s = clock.stalled_ms(), time.monotonic()
        error: BaseException | None = None
        try:
            with self.use(host) as peer:
                yield peer
        except BaseException as raised:
            error = raised
            raise
        finally:
            if clock.stalled_ms() == stalled_ms:
                self._record(host.name, started_s, copy, error)
            del error  # its traceback refers to this frame

    def _record(
        self, name: str, started_s: float, copy: CopyProgress | None, error: BaseException | None
    ) -> None:
        now_s = time.monotonic()
        # An overload may be this host's own, so only the time that it took counts.
        if isinstance(error, KvorumError) and not isinstance(error, OverloadedError):
            self.health.record_failure(name, started_s, now_s)
        elif copy is None:
            if error is not None and now_s - started_s > _SILENT_S:
                self.health.record_failure(name, started_s, now_s)
        elif error is not None:
            self.health.record_interrupted(name, copy.size_bytes, started_s, now_s)
        elif copy.is_accepted:
            self.health.record_copy(name, copy.size_bytes, started_s, now_s)

    def _peer(self, host: host_pb2.Host) -> HostPeer:
        channels = self._channels_to(host)
        peer = self._peers.get((host.name, channels))
        if peer is None:
            peer = self._peers[host.name, channels] = HostPeer(host, self._node, channels)
        elif peer.host != host:
            peer.host = host
            peer.context.incarnation = host.incarnation
            channels.addresses[host.name] = host.address
            channels.reopen(host.name)
        peer.used_s = time.monotonic()
        return peer

    async def run(self) -> NoReturn:
        """Close idle connections until cancelled."""
        while True:
            await asyncio.sleep(_IDLE_S_MAX / 10)
            for (name, channels), peer in list(self._peers.items()):
                # A host's stream to a member would be closed too.
                if is_host(peer.host) and time.monotonic() - peer.used_s > _IDLE_S_MAX:
                    del self._peers[name, channels]
                    await channels.discard(peer.member)


def as_holder(node: Member) -> host_pb2.Host:
    """Return a member or an edge as a holder, any run of which may answer."""
    return host_pb2.Host(name=node.name, zone=node.zone, address=node.address)


def is_host(holder: host_pb2.Host) -> bool:
    """Return whether a holder is a host node. Members and edges are named without their run."""
    return bool(holder.incarnation)


def requested_record(
    driver: EngineClient, request: host_pb2.DescribeRequest | host_pb2.HoldPinsRequest
) -> NamespaceRecord:
    """Return the host namespace of another node's request, or raise `KvorumError`."""
    record = driver.namespace(NamespaceId(request.blocks.tenant, request.blocks.namespace))
    if record.created != request.created:
        message = f"creation number mismatch: expected {record.created}, got {request.created}"
        raise NamespaceConflictError(message, field="created")
    if not record.policy.on_hosts:
        message = f"the locality of {record.id.name} is not host"
        raise NamespaceConflictError(message, field="blocks.namespace")
    return record


def blocks_message(record: NamespaceRecord, slots: Mapping[bytes, int]) -> edge_pb2.EdgeBlocks:
    """Return the blocks in `slots` (key to slot) for a request. A host ignores the slots."""
    blocks = [common_pb2.BlockRef(key=key, slot=slot) for key, slot in slots.items()]
    return edge_pb2.EdgeBlocks(tenant=record.id.tenant, namespace=record.id.name, blocks=blocks)
