"""gRPC channels to other members, and the credentials used on them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import grpc
import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.auth import credentials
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
    """Opens channels to peers and closes them all at shutdown.

    Attributes:
        metadata: the peer token, to send with every RPC.
        credentials: TLS credentials, or None without TLS.
        compressor: shared by all replication streams.

    Raises:
        InvalidArgumentError: a TLS file cannot be read.
    """

    def __init__(self, config: NodeConfig, peer_token: str) -> None:
        self.metadata = credentials(peer_token)
        self.credentials = _channel_credentials(config) if config.tls else None
        self.compressor = Compressor(config.pipe_compression)
        self._open: list[grpc.aio.Channel] = []

    def open(self, member: Member) -> grpc.aio.Channel:
        """Return a new channel to `member`. It connects on first use."""
        if self.credentials is None:
            channel = grpc.aio.insecure_channel(member.address, options=_OPTIONS)
        else:
            channel = grpc.aio.secure_channel(member.address, self.credentials, options=_OPTIONS)
        self._open.append(channel)
        return channel

    async def close(self) -> None:
        """Close every channel, cancelling in-flight RPCs."""
        for channel in self._open:
            await channel.close()
        await self.compressor.close()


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
