"""gRPC channels to other members, and the credentials used on them."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import Final, cast

import grpc
import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import credentials
from kvorum.node.control.cluster.compression import Compressor
from kvorum.node.control.cluster.peer import Peer
from kvorum.node.control.cluster.peer_calls import BULK, GRPC, PeerBulk
from kvorum.placement.topology import Member
from kvorum.system.channels import (
    FIXED_WINDOW_OPTIONS,
    Options,
    ReopeningChannel,
    channel_credentials,
    open_channel,
)
from kvorum.system.proxy import proxy_option
from kvorum.system.tls_files import TlsFiles
from kvorum.v1 import common_pb2
from kvorum.v1.zone_traffic import ZONE_HEADER
from kvorum.wire.batch import BatchChannel
from kvorum.wire.options import Tls

_HEAD_BYTES_MAX: Final = 64 << 10

MESSAGE_OPTIONS: Final = (
    ("grpc.max_receive_message_length", limits.MESSAGE_BYTES_MAX + _HEAD_BYTES_MAX),
    ("grpc.max_send_message_length", limits.MESSAGE_BYTES_MAX + _HEAD_BYTES_MAX),
)
_OPTIONS: Final = (
    *MESSAGE_OPTIONS,
    # Without this, channels to one address share a connection and payload delays heartbeats.
    ("grpc.use_local_subchannel_pool", 1),
    proxy_option(),
    # A member may return at another IP address; by default, names are resolved 30 s apart.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # The minimum backoff is also the connect timeout, so it must cover a handshake under load.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    # Reconnect quickly, so that a restarted member soon receives replication again.
    ("grpc.max_reconnect_backoff_ms", 250),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
)
_SMALL_CALL_OPTIONS: Final = (*_OPTIONS, *FIXED_WINDOW_OPTIONS)


class PeerChannels:
    """Opens channels that follow a peer's address, and closes them all at shutdown.

    Attributes:
        metadata: the peer token, then this node's zone, for every RPC. It is updated in place.
        credentials: returns the current TLS credentials; None without TLS.
        tls: the files from which they come.
        compressor: shared by all replication streams.
        addresses: where each peer is dialed, by name.
        traffic: payload bytes that this node's calls to peers sent and received, by transport.
        one_sided_transport: the plug-in for pulls from the peers that offer it; empty for none.
    """

    def __init__(
        self, config: NodeConfig, peer_token: str, tls: TlsFiles | None = None, zone: str = ""
    ) -> None:
        self.metadata = [*credentials(peer_token), *([(ZONE_HEADER, zone)] if zone else ())]
        self.credentials = None if tls is None else lambda: channel_credentials(tls.current())
        self.tls = tls
        self.compressor = Compressor(config.pipe_compression)
        self.addresses: dict[str, str] = {}
        self._open: defaultdict[str, list[ReopeningChannel]] = defaultdict(list)
        self.traffic = Counter({BULK: 0, GRPC: 0})
        self.one_sided_transport = ""
        self._peers: dict[Member, Peer] = {}
        self._bulk: dict[str, PeerBulk] = {}
        self._batches: dict[str, BatchChannel] = {}
        self._heartbeats: dict[str, BatchChannel] = {}
        self._uses_bulk = config.bulk
        self._closed = False
        self._sibling = partial(PeerChannels, config, tls=tls, zone=zone)
        self._by_token: dict[str, PeerChannels] = {}

    def with_token(self, token: str) -> PeerChannels:
        """Return separate channels for nodes that must not get the peer token."""
        if token not in self._by_token:
            self._by_token[token] = self._sibling(token)
        return self._by_token[token]

    def peer(self, member: Member) -> Peer:
        """Return `member` on the one connection that all its calls without payload share."""
        if member not in self._peers:
            channel = self._open_with(member, _SMALL_CALL_OPTIONS)
            self._peers[member] = Peer(member.name, channel, self.metadata)
        return self._peers[member]

    def open(self, member: Member) -> grpc.aio.Channel:
        """Return a new channel, for payload or for calls that nothing may delay.

        It connects on first use.
        """
        return self._open_with(member, _OPTIONS)

    def _open_with(self, member: Member, options: Options) -> grpc.aio.Channel:
        address = self.addresses.get(member.name, member.address)
        channel = ReopeningChannel(address, self.tls, options)
        self._open[member.name].append(channel)
        return cast("grpc.aio.Channel", channel)  # stubs use only the four call factories

    def batches(self, member: Member) -> BatchChannel:
        """Return the channel that all small calls to `member` share."""
        if member.name not in self._batches:
            self._batches[member.name] = BatchChannel(self.open(member))
        return self._batches[member.name]

    def heartbeats(self, member: Member) -> Peer:
        """Return `member` on the stream for heartbeats and other small periodic calls.

        Calls of the same tick share a message, and no request delays them.
        """
        if member.name not in self._heartbeats:
            channel = self._open_with(member, _SMALL_CALL_OPTIONS)
            self._heartbeats[member.name] = BatchChannel(channel)
        return Peer(member.name, self._heartbeats[member.name].channel, self.metadata)

    def bulk(self, member: Member) -> PeerBulk | None:
        """Return the bulk connections to `member`; None if this node uses only gRPC."""
        name = member.name
        if self._uses_bulk and name not in self._bulk:
            self._bulk[name] = PeerBulk(
                name,
                lambda: self.addresses.get(name, member.address),
                self.open(member),
                self.metadata,
                None if self.tls is None else Tls.following(self.tls),
                one_sided_transport=self.one_sided_transport,
            )
        return self._bulk.get(name)

    def connect(self, address: str) -> grpc.aio.Channel:
        """Return a channel to a fixed address, which the caller must close."""
        if self._closed:
            raise UnavailableError("the node is stopping", field="node")
        return open_channel(address, self.tls, _OPTIONS)

    def forget_sessions(self) -> None:
        """Open new sessions on the bulk plane for later calls."""
        for bulk in self._bulk.values():
            bulk.forget()

    def set_address(self, name: str, address: str) -> None:
        """Dial the peer `name` at `address` from now on."""
        if self.addresses.get(name) != address:
            self.addresses[name] = address
            self.reopen(name)

    def reopen(self, name: str) -> None:
        """Close the connections to a peer once they are idle; later calls use new ones."""
        for channel in self._open[name]:
            channel.reopen(self.addresses.get(name))
        if name in self._bulk:
            self._bulk[name].forget()
        for streams in (self._batches, self._heartbeats):
            if name in streams:
                streams[name].retire()

    async def discard(self, member: Member) -> None:
        """Close and forget the connections to a node that has no call in progress."""
        self._peers.pop(member, None)
        self.addresses.pop(member.name, None)
        if (bulk := self._bulk.pop(member.name, None)) is not None:
            bulk.close()
        for channel in self._open.pop(member.name, ()):
            await channel.close()

    async def close(self) -> None:
        """Close every channel, cancelling in-flight RPCs."""
        self._closed = True
        for bulk in self._bulk.values():
            bulk.close()
        for channel in self._all():
            await channel.close()
        for batches in (*self._batches.values(), *self._heartbeats.values()):
            await batches.close()
        for channels in list(self._by_token.values()):
            await channels.close()
        await self.compressor.close()

    def _all(self) -> list[ReopeningChannel]:
        return [channel for channels in self._open.values() for channel in channels]


def request_context(map_digest: bytes, incarnation: int = 0) -> common_pb2.RequestContext:
    """Return the context for a request to a peer. A nonzero `incarnation` must be the peer's."""
    return common_pb2.RequestContext(
        protocol_version=limits.PROTOCOL_VERSION, map_digest=map_digest, incarnation=incarnation
    )
