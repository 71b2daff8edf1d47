"""gRPC channels to other members, and the credentials used on them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, cast

import grpc
import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.auth import credentials
from kvorum.node.cluster.reopening_channel import ReopeningChannel
from kvorum.node.config import NodeConfig
from kvorum.node.replication.compression import Compressor
from kvorum.placement import Member
from kvorum.v1 import common_pb2, status
from kvorum.v1.proxy import proxy_option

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
    # The minimum backoff is also the connect timeout, so it must cover a handshake under load.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    # Reconnect quickly, so that a restarted member soon receives replication again.
    ("grpc.max_reconnect_backoff_ms", 250),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
)


class PeerChannels:
    """Opens channels that follow a peer's address, and closes them all at shutdown.

    Attributes:
        metadata: the peer token, to send with every RPC. Updated in place when it is rotated.
        credentials: TLS credentials, or None without TLS.
        compressor: shared by all replication streams.
        addresses: where each peer is dialed, by name.

    Raises:
        InvalidArgumentError: a TLS file cannot be read.
    """

    def __init__(self, config: NodeConfig, peer_token: str) -> None:
        self.metadata = list(credentials(peer_token))
        self.credentials = _channel_credentials(config) if config.tls else None
        self.compressor = Compressor(config.pipe_compression)
        self.addresses: dict[str, str] = {}
        self._open: defaultdict[str, list[ReopeningChannel]] = defaultdict(list)
        self._closed = False

    def open(self, member: Member) -> grpc.aio.Channel:
        """Return a new channel to `member`. It connects on first use."""
        channel = ReopeningChannel(
            lambda: self.connect(self.addresses.get(member.name, member.address))
        )
        self._open[member.name].append(channel)
        return cast("grpc.aio.Channel", channel)  # stubs use only the four call factories

    def connect(self, address: str) -> grpc.aio.Channel:
        """Return a channel to a fixed address, which the caller must close."""
        if self._closed:
            raise UnavailableError("the node is stopping", field="node")
        if self.credentials is None:
            return grpc.aio.insecure_channel(address, options=_OPTIONS)
        return grpc.aio.secure_channel(address, self.credentials, options=_OPTIONS)

    def set_address(self, name: str, address: str) -> None:
        """Dial the peer `name` at `address` from now on."""
        if self.addresses.get(name) != address:
            self.addresses[name] = address
            self.reopen(name)

    def reopen(self, name: str | None = None) -> None:
        """Use new connections for later calls to one peer, or to all."""
        for channel in self._all() if name is None else self._open[name]:
            channel.reopen()

    async def close_replaced(self) -> None:
        """Close the connections that `reopen` replaced, once they are idle."""
        for channel in self._all():
            await channel.close_replaced()

    async def close(self) -> None:
        """Close every channel, cancelling in-flight RPCs."""
        self._closed = True
        for channel in self._all():
            await channel.close()
        await self.compressor.close()

    def _all(self) -> list[ReopeningChannel]:
        return [channel for channels in self._open.values() for channel in channels]


def request_context(map_digest: bytes, incarnation: int = 0) -> common_pb2.RequestContext:
    """Return the context for a request to a peer. A nonzero `incarnation` must be the peer's."""
    return common_pb2.RequestContext(
        protocol_version=limits.PROTOCOL_VERSION, map_digest=map_digest, incarnation=incarnation
    )


@contextmanager
def rpc_errors(peer: str) -> Iterator[None]:
    """Convert a failed RPC to the member named `peer` into a `KvorumError`."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise status.from_rpc_error(error, peer) from error


def _channel_credentials(config: NodeConfig) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(
        root_certificates=read_setting_file(config, "tls_ca"),
        private_key=read_setting_file(config, "tls_key"),
        certificate_chain=read_setting_file(config, "tls_cert"),
    )


def server_credentials(config: NodeConfig) -> grpc.ServerCredentials:
    """Return server credentials that require a client certificate from the cluster's CA."""
    return grpc.ssl_server_credentials(
        [(read_setting_file(config, "tls_key"), read_setting_file(config, "tls_cert"))],
        root_certificates=read_setting_file(config, "tls_ca"),
        require_client_auth=True,
    )


def read_setting_file(config: NodeConfig, setting: str) -> bytes:
    """Return the contents of the file that a setting names."""
    path = Path(getattr(config, setting))
    try:
        return path.read_bytes()
    except OSError as error:
        raise InvalidArgumentError(
            f"cannot read {path}: {error.strerror}",
            field=setting,
            hint="check the path and its permissions",
        ) from error
