"""The checks of host nodes. Clients work without any one of them, so these only warn."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from kvorum.client.admin.hosts import HostInfo
from kvorum.client.cluster.home import SOCKET_DIRECTORY
from kvorum.client.transport.rpc import RpcClient
from kvorum.core.status.disk_status import drive_faults
from kvorum.core.status.host_status import LEAVING
from kvorum.placement.topology import Member
from kvorum.system.machine_paths import ENGINE_DIRECTORY
from kvorum.tools.doctor.machine import Finding, finding
from kvorum.tools.doctor.nodes import check_node
from kvorum.tools.doctor.selftest import HostRoute
from kvorum.wire.options import Transport

_NAMED_MAX: Final = 5
_CONTACTED_MAX: Final = 8


async def check_hosts(rpc: RpcClient, hosts: Sequence[HostInfo], timeout_s: float) -> list[Finding]:
    """Check the reports of all hosts, and the ports, token and version of a few."""
    if not hosts:
        return []
    serving = [Member(host.name, host.zone, 0, host.address) for host in hosts if not host.problem]
    troubles = [
        f"{host.name}: {text}"
        for host in hosts
        if host.problem != LEAVING
        for text in ([host.problem] if host.problem else drive_faults(host.counters))
    ]
    reports = finding(
        "host nodes",
        "; ".join([f"{len(serving)} of {len(hosts)} serve", *troubles[:_NAMED_MAX]]),
        passes=not troubles,
        remedy="see `kvorum status`; a host that was lost is listed for ten minutes",
        is_fatal=False,
    )

    async def check(host: Member) -> list[Finding]:
        return [
            one._replace(status="warn") if one.status == "fail" else one
            async for one in check_node(rpc, host, timeout_s, is_member=False)
        ]

    # As in the client, the token leaves this machine only over TLS.
    usable = [host for host in serving if rpc.pool.tls is not None or host.is_loopback]
    checked = await asyncio.gather(*map(check, usable[:_CONTACTED_MAX]))
    return [reports, *(one for of_host in checked for one in of_host)]


def shared_memory(route: HostRoute) -> Finding:
    """Judge the transport that a fetch from this machine's host node took."""
    if route.transport == Transport.SHM.value:
        return Finding("shared memory", "ok", f"with host node {route.name}")
    remedy = (
        f"run a host node on this machine, mount its --unix-dir (usually {SOCKET_DIRECTORY}) "
        f"at the same path, or {ENGINE_DIRECTORY} there, and check KVORUM_HOST"
    )
    if route.transport == Transport.UNIX.value:
        remedy = "a host node shares its arena only in a cluster with one tenant"
    detail = f"none: blocks come from host node {route.name} over {route.transport}"
    return Finding("shared memory", "warn", detail, remedy)
