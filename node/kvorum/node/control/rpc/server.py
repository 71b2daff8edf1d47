"""Creates the gRPC server of a node of any kind, without its services."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc.aio
from google.protobuf.message import Message

from kvorum.core.errors import UnavailableError
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.cluster.channels import MESSAGE_OPTIONS
from kvorum.node.control.rpc.interceptor import CallInterceptor
from kvorum.system.channels import FIXED_WINDOW_OPTIONS
from kvorum.system.grpc_poller import make_poller_nonblocking

_OPTIONS: Final = (
    *MESSAGE_OPTIONS,
    ("grpc.so_reuseport", 0),
    *FIXED_WINDOW_OPTIONS,
    ("grpc.max_concurrent_streams", 1_024),
    ("grpc.server_handshake_timeout_ms", 15_000),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),  # Raft replicas ping every 2 s
    ("grpc.keepalive_permit_without_calls", 1),
)


def unary(handler: Callable[..., Any], request: type[Message]) -> grpc.RpcMethodHandler[Any, Any]:
    """Return the gRPC handler of a unary method."""
    return grpc.unary_unary_rpc_method_handler(
        handler, request.FromString, lambda response: response.SerializeToString()
    )


def listening_server(
    interceptor: CallInterceptor,
    address: str,
    certificates: NodeCertificates | None,
    connections: int,
) -> grpc.aio.Server:
    """Return an unstarted server without services, or raise `UnavailableError`."""
    options = (*_OPTIONS, ("grpc.max_allowed_incoming_connections", connections))
    server = grpc.aio.server(interceptors=(interceptor,), options=options)
    make_poller_nonblocking()
    try:
        if certificates is not None:
            server.add_secure_port(address, certificates.server_credentials())
        else:
            server.add_insecure_port(address)
    except RuntimeError as error:
        raise UnavailableError(f"cannot listen on {address}: {error}", field="listen") from error
    return server
