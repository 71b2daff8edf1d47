"""The checks of one node, as seen from this host."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from importlib.metadata import version
from typing import Final

from kvorum.client import Tls
from kvorum.client.admin.models import model_reports
from kvorum.client.cluster.status import member_statuses
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import (
    KvorumError,
    PermissionDeniedError,
    UnauthenticatedError,
)
from kvorum.core.parsing.values import dial_address, split_address
from kvorum.placement.topology import Member
from kvorum.system.channels import is_relayed
from kvorum.tools.doctor.machine import Finding, finding
from kvorum.v1 import bulk_pb2, cluster_pb2, node_health_pb2
from kvorum.v1.context import request_context
from kvorum.v1.model_status import BUFFER_HINT, buffer_warnings, public_models

CLOCK_OFFSET_S_MAX: Final = 1.0
_ALERT_S: Final = 0.3
"""With TLS 1.3, a server rejects a client's certificate after the handshake."""
_DNS: Final = (
    "fix the name or the resolver; with hostNetwork, set dnsPolicy ClusterFirstWithHostNet"
)
_BLOCKED: Final = (
    "check that the node runs, and open the port in firewalls and network policies; a pod with "
    "hostNetwork needs an ipBlock in networkPolicy.clients"
)
_REJECTED: Final = "pass a tenant's current token in --token, KVORUM_TOKEN or KVORUM_TOKEN_FILE"


async def reach(check: str, address: str, tls: Tls | None, timeout_s: float) -> Finding:
    """Resolve an address, connect to it and complete a TLS handshake."""
    if tls is None and is_relayed(address):
        return Finding(check, "ok", f"{address}, through a socket of the host")
    host, _ = split_address(address)
    try:
        await asyncio.to_thread(_connect, host, address, tls, timeout_s)
    except socket.gaierror as error:
        return Finding("DNS", "fail", f"cannot resolve {host}: {error.strerror}", _DNS)
    except ssl.SSLCertVerificationError as error:
        remedy = (
            "pass the cluster's CA in --tls-ca, or fix the node's certificate: `kvorum certs renew`"
        )
        return Finding("certificates", "fail", f"{address}: {error.verify_message}", remedy)
    except (ssl.SSLError, ConnectionResetError, BrokenPipeError) as error:
        remedy = "pass a valid certificate from the cluster's CA, or no TLS flags if it has no TLS"
        return Finding("certificates", "fail", f"{address} ended the handshake: {error}", remedy)
    except OSError as error:
        return Finding(check, "fail", f"{address}: {error.strerror or error}", _BLOCKED)
    return Finding(check, "ok", address)


def _connect(host: str, address: str, tls: Tls | None, timeout_s: float) -> None:
    with socket.create_connection(split_address(dial_address(address)), timeout_s) as plain:
        if tls is not None:
            context = tls.current().context(any_strength=True)
            context.set_alpn_protocols(["h2"])
            with context.wrap_socket(plain, server_hostname=tls.server_name or host) as secure:
                secure.settimeout(_ALERT_S)
                with contextlib.suppress(TimeoutError):
                    if not secure.recv(1):
                        raise ConnectionResetError("connection closed")


async def check_node(
    rpc: RpcClient, member: Member, timeout_s: float, *, is_member: bool = True
) -> AsyncIterator[Finding]:
    """Check a node's ports, the token, its version, clock and readiness, until one is unusable."""
    tls, link, name = rpc.pool.tls, rpc.link(member), member.name
    yield (port := await reach("gRPC port", member.address, tls, timeout_s))
    if port.status == "fail":
        return
    context = request_context(b"")
    try:
        hello = bulk_pb2.BulkServiceHelloRequest(context=context)
        session = await rpc.unary_untracked(name, link.bulk.Hello, hello, timeout_s)
        yield Finding("token", "ok", f"accepted by {name}")
        for one in session.endpoints:
            if one.transport == bulk_pb2.BULK_TRANSPORT_TCP and not is_relayed(member.address):
                yield await reach("bulk port", one.address, tls if one.tls else None, timeout_s)
        request = cluster_pb2.GetNodeStatusRequest(context=context)
        status = await rpc.unary_untracked(name, link.cluster.GetNodeStatus, request, timeout_s)
        yield finding(
            "versions",
            f"{name} has {status.version} and this client {version('kvorum')}",
            passes=status.version == version("kvorum"),
            remedy="only consecutive releases work together: upgrade the older one",
            is_fatal=False,
        )
        for found in await _health(rpc, member, timeout_s) if is_member else ():
            yield found
    except (UnauthenticatedError, PermissionDeniedError) as error:
        yield Finding("token", "fail", error.message, _REJECTED)
    except KvorumError as error:
        yield Finding("requests", "fail", f"{name}: {error}", "read the node's log")


async def check_engines(
    rpc: RpcClient, members: Sequence[Member], timeout_s: float
) -> list[Finding]:
    """Warn of running engines that load hits through a buffer. `members` are those of shard 0."""
    models = public_models(model_reports(await member_statuses(rpc, members, b"", timeout_s)))
    return [Finding("engines", "warn", text, BUFFER_HINT) for text in buffer_warnings(models)]


async def keeps_one_copy(rpc: RpcClient, members: Iterable[Member], timeout_s: float) -> bool:
    """Return whether engines' blocks get one copy, according to the first member that responds."""
    for member in members:
        with contextlib.suppress(KvorumError):  # `check_node` reports it
            health = await _get_health(rpc, member, timeout_s)
            return health.auto_replicas == 1
    return False


async def _get_health(
    rpc: RpcClient, member: Member, timeout_s: float
) -> node_health_pb2.GetHealthResponse:
    request = node_health_pb2.GetHealthRequest(context=request_context(b""))
    method = rpc.link(member).health.GetHealth
    return await rpc.unary_untracked(member.name, method, request, timeout_s)


async def _health(rpc: RpcClient, member: Member, timeout_s: float) -> list[Finding]:
    name, sent_s = member.name, time.time()
    health = await _get_health(rpc, member, timeout_s)
    # The node read its clock at some point during the call.
    offset_s = health.unix_ms / 1000 - min(max(health.unix_ms / 1000, sent_s), time.time())
    clock = finding(
        "clock",
        f"{name} differs from this host by {offset_s:+.3f} s",
        passes=abs(offset_s) <= CLOCK_OFFSET_S_MAX,
        remedy="synchronize both with NTP: certificates, tokens and TTLs depend on the time",
        is_fatal=False,
    )
    ready = finding(
        "readiness",
        f"{name}: {'; '.join(health.not_ready) or 'ready'}",
        passes=not health.not_ready,
        remedy="wait if the node is starting or being refilled; otherwise see its log",
    )
    return [clock, ready] if health.unix_ms else [ready]
