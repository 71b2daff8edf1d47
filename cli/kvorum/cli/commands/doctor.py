"""`kvorum doctor`: runs all checks and prints each failure with its remedy."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import click

from kvorum.cli.options import connection_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import is_on_command_line
from kvorum.client import ClientSettings, Tls
from kvorum.client.admin.hosts import HostInfo, list_hosts
from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.config.environment import LOCAL_ENDPOINTS
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.rpc import ChannelPool, RpcClient
from kvorum.core.errors import KvorumError
from kvorum.placement.credentials import acting_tenant
from kvorum.placement.topology import ClusterMap, Member
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.doctor import machine, selftest, tls_rate, vllm_check, vllm_hosts
from kvorum.tools.doctor.host_nodes import check_hosts, shared_memory
from kvorum.tools.doctor.machine import Finding, finding
from kvorum.tools.doctor.nodes import check_engines, check_node, keeps_one_copy, reach
from kvorum.tools.doctor.vllm_setup import Setup
from kvorum.tools.errors import CommandError, ExitCode, UsageError
from kvorum.tools.processes import interrupted_by
from kvorum.wire.options import call_metadata

_NODES_AT_ONCE: Final = 8


class _Command(click.Command):
    """Explains where vLLM's flags go, if one is taken for a flag of this command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        lacks_separator = "--vllm" in args and "--" not in args
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if not lacks_separator:
                raise
            raise UsageError(
                f"`kvorum doctor` has no option {error.option_name}",
                field=error.option_name,
                hint="put vLLM's arguments after `--`: kvorum doctor --vllm -- MODEL ...",
            ) from error


@click.command("doctor", cls=_Command)
@click.argument("vllm_arguments", nargs=-1, type=click.UNPROCESSED, metavar="[-- VLLM_ARGUMENTS]")
@click.option(
    "--vllm",
    "checks_vllm",
    is_flag=True,
    help="Also run `vllm serve` with the arguments after `--`, and check its hits.",
)
@click.option(
    "--earlier-python",
    metavar="COMMAND",
    help="With --vllm, the Python of an earlier vLLM release: it stores, and this one loads.",
)
@connection_options
def command(
    *,
    vllm_arguments: tuple[str, ...],
    checks_vllm: bool,
    earlier_python: str | None,
    connection: ConnectionOptions,
    as_json: bool,
) -> int:
    """Check that a worker on this host can use the cluster, and say what to fix.

    Run it with the worker's environment. It checks DNS, both ports of every node, certificates,
    the token, versions, clocks, the zone, the C module and the limits on descriptors and memory.
    It measures the host's TLS rate. If nothing fails, it ends with `kvorum selftest`. Exits with 1
    if a check fails. With host nodes, it says whether this machine shares memory with its own.
    It warns of running engines that load hits through a buffer.

    With --vllm it then starts vLLM twice, in a temporary namespace. It compares the logprobs of
    restored prompts with those of vLLM's own cache, tries a burst and a longest prompt, and
    measures rates for `kvorum plan`. The report has no secrets. For an engine with --nnodes, run it
    on every host, with that host's arguments.
    """
    if not checks_vllm:
        if vllm_arguments or earlier_python is not None:
            raise UsageError("vLLM's arguments and --earlier-python need --vllm", field="--vllm")
        return _report(_check_host(connection), as_json=as_json)
    with interrupted_by(signal.SIGTERM), interrupted_by(signal.SIGHUP):
        _progress("reading vLLM's arguments")
        setup = Setup.read(
            vllm_arguments,
            _split(earlier_python),
            connection,
            has_endpoint_flag=is_on_command_line("endpoints"),
        )
        found = _check_host(setup.connection)
        if _has_failed(found):
            skipped = Finding("vLLM", "warn", "not started", "fix the failures above first")
            result = vllm_check.Result([skipped])
        else:
            result = vllm_hosts.run(setup, _progress)
    return _report([*found, *result.findings], result.figures, as_json=as_json)


def _split(python: str | None) -> list[str]:
    if python is None:
        return []
    with contextlib.suppress(ValueError):
        if words := shlex.split(python):
            return words
    raise UsageError("--earlier-python is empty or has an open quote", field="--earlier-python")


def _progress(text: str) -> None:
    print(f"kvorum doctor: {text}", file=sys.stderr, flush=True)


def _report(
    found: Sequence[Finding], figures: Mapping[str, Any] | None = None, *, as_json: bool
) -> ExitCode:
    found = list(dict.fromkeys(found))
    value = {"passed": not _has_failed(found), "checks": [one._asdict() for one in found]}
    lines = list(_lines(found))
    if figures and "plan_flags" in figures:
        lines.append("\nFor `kvorum plan MODEL`, beside the flags of your GPU and traffic:")
        lines.append(figures["plan_flags"])
    print_result(as_json, value if figures is None else value | {"vllm": figures}, "\n".join(lines))
    return ExitCode.FAILURE if _has_failed(found) else ExitCode.OK


def _check_host(connection: ConnectionOptions) -> list[Finding]:
    found, nodes = list[Finding](), 0
    try:
        tls = connection.tls()
    except (KvorumError, CommandError) as error:
        remedy = "check --tls-ca, --tls-cert and --tls-key"
        found.append(Finding("certificates", "fail", error.message, remedy))
    else:
        found += machine.certificates(tls.current()) if tls else ()
        if not _has_failed(found):
            nodes = asyncio.run(_check_cluster(connection, tls, found))
    found += machine.limits(nodes)
    found.append(tls_rate.check())
    if not _has_failed(found):
        found += _selftest(connection)
    return found


def _has_failed(found: Sequence[Finding]) -> bool:
    return any(one.status == "fail" for one in found)


async def _check_cluster(
    connection: ConnectionOptions, tls: Tls | None, found: list[Finding]
) -> int:
    """Add the findings about the endpoints and all nodes; return the number of nodes."""
    timeout_s = connection.timeout_s
    seeds = await asyncio.gather(
        *(reach("endpoints", x, tls, timeout_s) for x in connection.endpoints)
    )
    if connection.endpoints == LOCAL_ENDPOINTS and seeds[0].status != "fail":
        del seeds[1:]  # one host has only the first; the others are checked below if they exist
    found += seeds
    if all(one.status == "fail" for one in seeds):
        return 0
    hosts: list[HostInfo] = []
    health = HealthTracker(ClientSettings(), ClientStats())
    rpc = RpcClient(ChannelPool(tls, 1), health, call_metadata(connection.token), lambda _: None)
    try:
        discovery = MapDiscovery(connection.endpoints, rpc, timeout_s, loopback_only=tls is None)
        topology = await discovery.fetch_topology(None)
        cluster_map, edges = (
            discovery.validated_map(topology),
            discovery.validated_edges(topology.offload),
        )
        found += await _check_nodes(rpc, cluster_map.members, timeout_s, are_members=True)
        with contextlib.suppress(KvorumError):  # `check_node` has reported it
            hosts = await list_hosts(rpc, discovery, timeout_s)
        # Hosts and edges must not see the admin token, which the members refuse as a tenant's.
        is_accepted = any((one.check, one.status) == ("token", "ok") for one in found)
        if is_accepted and acting_tenant(rpc.metadata) is None:
            found += await _check_nodes(rpc, edges, timeout_s, are_members=False)
            found += await check_hosts(rpc, hosts, timeout_s)
        elif hosts or edges:
            remedy = "run it with a tenant's own token, which the members accept"
            found.append(Finding("host nodes and edges", "warn", "not checked", remedy))
        found += await check_engines(rpc, cluster_map.shard_members(0), timeout_s)
        has_one_copy = await keeps_one_copy(rpc, cluster_map.shard_members(0), timeout_s)
    except KvorumError as error:
        remedy = (
            error.hint or "check that --endpoints names gRPC ports of the nodes, and the TLS flags"
        )
        found.append(Finding("cluster map", "fail", error.message, remedy))
        return 0
    finally:
        await rpc.pool.close()
    if hosts and not connection.zone:
        found.append(Finding("zone", "ok", "not needed: engines use their host's node"))
    elif connection.zone in {one.zone for one in hosts}:
        found.append(Finding("zone", "ok", f"{connection.zone} has host nodes"))
    else:
        found.append(_zone(connection.zone, cluster_map, has_one_copy=has_one_copy))
    return len(cluster_map.members) + len(edges)


async def _check_nodes(
    rpc: RpcClient, nodes: Sequence[Member], timeout_s: float, *, are_members: bool
) -> list[Finding]:
    slots = asyncio.Semaphore(_NODES_AT_ONCE)

    async def check(node: Member) -> list[Finding]:
        async with slots:
            return [one async for one in check_node(rpc, node, timeout_s, is_member=are_members)]

    return [one for of_node in await asyncio.gather(*map(check, nodes)) for one in of_node]


def _zone(zone: str | None, cluster_map: ClusterMap, *, has_one_copy: bool) -> Finding:
    if has_one_copy:
        return Finding("zone", "ok", "not needed: each block has one copy, which all zones read")
    zones = cluster_map.zones
    return finding(
        "zone",
        f"this host is in {zone or 'no zone'}, and the cluster in {', '.join(zones)}",
        passes=zone in zones or len(zones) == 1,
        remedy="set KVORUM_ZONE to this host's zone, or its traffic crosses zones",
        is_fatal=bool(zone),
    )


def _selftest(connection: ConnectionOptions) -> list[Finding]:
    try:
        verified = run_admin(connection, lambda admin: selftest.run(admin, connection, 0.0))
    except (KvorumError, CommandError) as error:
        remedy = error.hint or "see the problems in `kvorum status`"
        return [Finding("selftest", "fail", error.message, remedy)]
    passed = Finding("selftest", "ok", "stored and fetched on every shard and both tiers")
    return [passed] if verified.host is None else [passed, shared_memory(verified.host)]


def _lines(found: Sequence[Finding]) -> Iterator[str]:
    """Yield every problem, and one line for each check without any."""
    for check in dict.fromkeys(one.check for one in found):
        own = [one for one in found if one.check == check]
        problems = [one for one in own if one.status != "ok"]
        for one in problems:
            yield f"{one.status.upper():<5}{check}: {one.detail}"
        yield from dict.fromkeys(f"     remedy: {one.remedy}" for one in problems)
        if not problems:
            more = f" (and {len(own) - 1} more)" if len(own) > 1 else ""
            yield f"ok   {check}: {own[0].detail}{more}"
