"""`kvorum init`: writes the cluster file, certificates, tokens and bundles of a new cluster."""

from __future__ import annotations

import itertools
import secrets
import shlex
import shutil
import string
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.commands.security.certs import (
    INSTALL_ADVICE,
    gpu_hosts_option,
    hosts_option,
    lifetime_option,
    open_authority,
    open_bundles,
)
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import GB_PRICE, is_given
from kvorum.core import limits
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import shown
from kvorum.core.keys import SECRET_BYTES
from kvorum.core.parsing.values import is_loopback_host, parse_token, split_address, split_list
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.credentials import initial_host_token, token_digest
from kvorum.placement.slots import SlotMap
from kvorum.placement.tenancy import Tenant
from kvorum.placement.topology import ClusterMap, Member
from kvorum.tools.errors import FileError, UsageError, file_errors
from kvorum.tools.inputs import read_cluster_file, read_file
from kvorum.tools.install.inventory import FILE as INVENTORY_FILE
from kvorum.tools.install.inventory import (
    Inventory,
    Node,
    address_of,
    parse_gpu_hosts,
    parse_member,
)
from kvorum.tools.text import flag_of, format_count

_ADMIN: Final = "admin"
_NODES_SHOWN_MAX: Final = 9
_ZONES_MIN: Final = 3
_FEW_ZONES: Final = """
warning: with fewer than three zones, losing or restarting any node takes away its shard's majority,
which stops the strong tier and all administration. Zones cannot be added later."""
_RECOVERED: Final = """

The host token is new. Replace it on every host node and edge, which then join by themselves."""
_UNPRICED: Final = """
No cross-zone price is set, so blocks move freely between zones. Where a cloud charges for that,
it costs more than the cache saves: see `kvorum plan`, and set it with `kvorum prices`."""


@click.command("init")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--name", default="kvorum", show_default=True, help="Name of the cluster.")
@click.option(
    "--zones",
    default="3",
    show_default=True,
    metavar="COUNT|NAME,...",
    help="The zones' names, or their number for a, b, c and so on.",
)
@click.option(
    "--shards",
    type=click.IntRange(1, limits.SHARDS_MAX),
    default=1,
    show_default=True,
    help="Members per zone, named NAME-ZONE-SHARD.",
)
@click.option(
    "--address",
    default="127.0.0.1:{port}",
    show_default=True,
    metavar="TEMPLATE",
    help="Each member's host:port; may contain {name}, {zone}, {shard} and {port}.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    default=7411,
    show_default=True,
    help="{port} of the first member; the others count up.",
)
@click.option(
    "--member",
    "listed",
    multiple=True,
    metavar="NAME,ZONE,SHARD,HOST:PORT",
    help="List the members instead of --zones, --shards, --address and --port; repeatable.",
)
@click.option(
    "--tenant",
    "tenants",
    multiple=True,
    metavar="NAME",
    help="Create a tenant with a token and a client certificate; repeatable.",
)
@click.option(
    "--key-secret-from",
    "old_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Keep the key_secret of this cluster file, so that its backups can be restored. "
    "Clients need new certificates and tokens.",
)
@click.option(
    "--recover-from",
    "old_directory",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIRECTORY",
    help="Replace the lost cluster of this directory. Its CA, tenants and key_secret are kept, so "
    "that its clients keep working, and so are its members unless flags describe others.",
)
@click.option(
    "--cross-zone-price",
    type=GB_PRICE,
    default=0.0,
    help="Price of 1 GB between zones, such as 0.02. KV then stays in the zone that computed it.",
)
@gpu_hosts_option
@hosts_option
@lifetime_option
@common_options
def command(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    directory: Path,
    name: str,
    listed: tuple[str, ...],
    tenants: tuple[str, ...],
    gpu_hosts: tuple[str, ...],
    hosts: tuple[str, ...],
    old_file: Path | None,
    old_directory: Path | None,
    cross_zone_price: float,
    lifetime_s: float,
    as_json: bool,
    **grid: Any,  # noqa: ANN401  # the arguments of `_grid`
) -> None:
    """Write a new cluster's files to a new or empty DIRECTORY, with a bundle for each machine.

    Without --address or --member, the members run on the first GPU hosts, one on each.
    Without --tenant, the first tenant is "default". A client needs its tenant's token.
    """
    _check_exclusions(grid)
    old = old_directory and read_cluster_file(old_directory / "cluster.toml")
    name = old.map.cluster if old and not is_given("name") else name
    machines = parse_gpu_hosts(gpu_hosts)
    members = tuple(map(parse_member, listed)) or _grid(name, **grid)
    describes_members = any(map(is_given, ("listed", "gpu_hosts", *grid)))
    keeps_members = old is not None and not describes_members and not hosts
    if old and not describes_members:
        members = old.map.members
    elif machines and not listed and not is_given("address"):
        members = _on_gpu_hosts(members, machines, grid["port"])
    tokens = {} if old else _tenant_tokens(tenants)
    cluster = ClusterFile(
        ClusterMap(name, 1, members, SlotMap.even(1 + max(one.shard for one in members))),
        read_cluster_file(old_file).key_secret if old_file else secrets.token_bytes(SECRET_BYTES),
        _new_token(),
        _new_token(),
        tuple(Tenant(one, token_digest(tokens[one])) for one in tokens),
        cross_zone_price=cross_zone_price,
    )
    if old and old_directory:  # the new epoch and peer token keep nodes of the old cluster out
        cluster = replace(
            old,
            map=replace(cluster.map, epoch=old.map.epoch + 1),
            peer_token=cluster.peer_token,
            tenants=old.tenants or _later_default(old_directory),
            cross_zone_price=cross_zone_price or old.cross_zone_price,
        )
    _create_empty(directory)
    try:
        if old_directory:
            _copy_credentials(old_directory, directory, with_nodes=keeps_members)
        _write(directory, cluster, tokens, hosts, lifetime_s)
        kept = Inventory.read(old_directory).hosts if old_directory and not machines else ()
        bundles = _write_bundles(directory, cluster, machines, kept, lifetime_s)
    except BaseException:
        _remove_written(directory)  # so that the command can be repeated
        raise
    result = _result(directory, cluster) | {"bundles": [str(one.absolute()) for one in bundles]}
    is_local = all(is_loopback_host(Node.of(member).machine) for member in members)
    text = _instructions(result) if is_local and not machines else _bundle_steps(directory, bundles)
    print_result(as_json, result, text + (_RECOVERED if old else ""))
    if len(cluster.map.zones) < _ZONES_MIN:
        click.echo(_FEW_ZONES, err=True)
    if len(cluster.map.zones) > 1 and not cluster.cross_zone_price and not as_json:
        click.echo(_UNPRICED, err=True)


def _check_exclusions(grid: Mapping[str, Any]) -> None:
    for flag in filter(is_given, grid if is_given("listed") else ()):
        raise UsageError(f"--member and --{flag} are mutually exclusive", field="--member")
    if is_given("old_directory") and (is_given("tenants") or is_given("old_file")):
        raise UsageError(
            "--recover-from excludes --tenant and --key-secret-from", field="--recover-from"
        )


def _new_token() -> str:
    return secrets.token_hex(24)  # never starts with "-", which a command line would misread


def _tenant_tokens(flags: Sequence[str]) -> dict[str, str]:
    names = [name for text in flags for name in split_list(text)]
    if _ADMIN in names:
        raise UsageError(f"the name {_ADMIN} belongs to the operator's bundle", field="--tenant")
    return {name: _new_token() for name in names or [DEFAULT_TENANT]}


def _later_default(directory: Path) -> tuple[Tenant, ...]:
    """Return the tenant of a cluster that began without any, if that has got a token since."""
    path = directory / f"tenants/{DEFAULT_TENANT}.token"
    if not path.exists():
        return ()
    token = parse_token(read_file(path, "--recover-from"), "--recover-from")
    return (Tenant(DEFAULT_TENANT, token_digest(token)),)


def _on_gpu_hosts(
    members: Sequence[Member], machines: Sequence[str], port: int
) -> tuple[Member, ...]:
    if len(machines) < len(members):
        raise UsageError(
            f"{len(members)} members need as many GPU hosts, but --gpu-host names "
            f"{format_count(len(machines), 'distinct machine')}",
            field="--gpu-host",
            hint="name more, give the members other machines with --address, or pass --zones 1",
        )
    pairs = zip(members, machines, strict=False)
    return tuple(replace(member, address=address_of(machine, port)) for member, machine in pairs)


def _grid(cluster: str, zones: str, shards: int, address: str, port: int) -> tuple[Member, ...]:
    names: Sequence[str] = split_list(zones)
    if len(names) == 1 and names[0].isdecimal():
        names = string.ascii_lowercase[: int(names[0][:9])]
    if not 1 <= len(names) <= limits.ZONES_MAX:
        raise UsageError(
            f"invalid zones {shown(zones)}", field="--zones", limit=f"1 to {limits.ZONES_MAX} zones"
        )
    members = []
    for index, (zone, shard) in enumerate(itertools.product(names, range(shards))):
        name, own = f"{cluster}-{zone}-{shard}", address
        for key, value in {
            "name": name,
            "zone": zone,
            "shard": shard,
            "port": port + index,
        }.items():
            own = own.replace(f"{{{key}}}", str(value))
        split_address(own, "--address")
        members.append(Member(name, zone, shard, own))
    return tuple(members)


def _create_empty(directory: Path) -> None:
    with file_errors("create", "DIRECTORY", directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not any(directory.iterdir()):
            (directory / "nodes").mkdir(mode=0o700)  # fails if another run got here first
            return
    raise FileError(
        f"{directory} is not empty",
        field="DIRECTORY",
        hint="nothing is overwritten; `kvorum certs` adds and renews certificates",
    )


def _remove_written(directory: Path) -> None:
    """Keep what has appeared beside this run's files, such as a log of its output."""
    for name in ("nodes", "clients", "tenants", "bundles"):
        shutil.rmtree(directory / name, ignore_errors=True)
    for pattern in ("ca.*", "*.token", "cluster.toml", INVENTORY_FILE):
        for path in directory.glob(pattern):
            path.unlink()


def _copy_credentials(source: Path, target: Path, *, with_nodes: bool) -> None:
    """Copy the CA, the clients' certificates and tokens, and optionally the nodes' certificates."""
    patterns = ["ca.*", "metrics.token", "clients/*.pem", "clients/*.key", "tenants/*"]
    if with_nodes:
        patterns.append("nodes/*")
    try:
        for name in ("ca.pem",) if with_nodes else ("ca.pem", "ca.key"):
            (source / name).stat()
        for path in (path for pattern in patterns for path in source.glob(pattern)):
            copy = target / path.relative_to(source)
            copy.parent.mkdir(mode=0o700, exist_ok=True)
            shutil.copy(path, copy)
    except OSError as error:
        message = f"cannot copy {error.filename}: {error.strerror}"
        hint = "recovery needs ca.pem, and ca.key to issue certificates for other members"
        raise FileError(message, field="--recover-from", hint=hint) from error


def _write(
    directory: Path,
    cluster: ClusterFile,
    tokens: Mapping[str, str],
    hosts: Sequence[str],
    lifetime_s: float,
) -> None:
    from kvorum.tools.authority import write_files  # noqa: PLC0415  # loads cryptography

    authority = open_authority(directory)
    if not (directory / "ca.pem").exists():  # files that exist were recovered
        authority.create(cluster.map.cluster)
    for member in cluster.map.members:
        if not (directory / f"nodes/{member.name}.pem").exists():
            host, _ = split_address(member.address)
            authority.issue_node(member.name, (host, *hosts), lifetime_s)
    for client in dict.fromkeys((_ADMIN, *tokens)):
        if not (directory / f"clients/{client}.pem").exists():
            authority.issue_client(client, lifetime_s)
    texts = {
        "cluster.toml": cluster.render(),
        "admin.token": f"{cluster.admin_token}\n",
        "peer.token": f"{cluster.peer_token}\n",
        "host.token": f"{initial_host_token(cluster)}\n",
        **{f"tenants/{tenant}.token": f"{token}\n" for tenant, token in tokens.items()},
    }
    write_files({directory / name: text.encode() for name, text in texts.items()}, replace=False)


def _write_bundles(
    directory: Path,
    cluster: ClusterFile,
    machines: Sequence[str],
    recovered: Sequence[Node],
    lifetime_s: float,
) -> dict[Path, Bundle]:
    bundles = open_bundles(directory)
    # A host's zone matters only for the price of its traffic.
    priced = cluster.map.members if cluster.cross_zone_price else ()
    zones = {Node.of(member).machine: member.zone for member in priced}
    for machine in machines:
        bundles.add_host(machine, "", zones.get(machine, ""), lifetime_s)
    for host in recovered:
        bundles.add_host(host.machine, host.name, host.zone, lifetime_s)
    return bundles.write()


def _bundle_steps(directory: Path, bundles: Mapping[Path, Bundle]) -> str:
    rows = []
    for path, bundle in bundles.items():
        nodes = {"member": bundle.member, "host node": bundle.host}
        if found := [(role, node) for role, node in nodes.items() if node]:
            machine, _ = split_address(found[0][1].address)
            roles = " and ".join(f"{role} {node.name}" for role, node in found)
            rows.append(f"  {path}  for {machine}: {roles}")
    if len(rows) > _NODES_SHOWN_MAX:
        rows[_NODES_SHOWN_MAX:] = [f"  and {len(rows) - _NODES_SHOWN_MAX} more"]
    admin = shlex.quote(str(directory.absolute() / f"clients/{_ADMIN}.bundle"))
    lines = [
        f"Wrote the cluster to {directory.absolute()}. Keep that private, and off the nodes.",
        f"\n{INSTALL_ADVICE}",
        *rows,
        "\nThen connect:",
        f"  export KVORUM_BUNDLE={admin}",
        "  kvorum status",
    ]
    return "\n".join(lines)


def _result(directory: Path, cluster: ClusterFile) -> dict[str, Any]:
    """Describe the files and how to use them, without any secret."""

    def file(name: str) -> str:
        return str(directory.absolute() / name)

    def tls(stem: str) -> dict[str, str]:
        return {
            "tls_ca": file("ca.pem"),
            "tls_cert": file(f"{stem}.pem"),
            "tls_key": file(f"{stem}.key"),
        }

    return {
        "directory": file(""),
        "cluster_file": file("cluster.toml"),
        "host_token_file": file("host.token"),
        "endpoints": [one.address for one in cluster.map.shard_members(0)],
        "members": [asdict(one) | tls(f"nodes/{one.name}") for one in cluster.map.members],
        "admin": {"token_file": file("admin.token"), **tls(f"clients/{_ADMIN}")},
        "tenants": [
            {"name": one.name, "token_file": file(f"tenants/{one.name}.token")}
            | tls(f"clients/{one.name}")
            for one in cluster.tenants
        ],
    }


def _instructions(result: Mapping[str, Any]) -> str:
    members, tenants = result["members"], result["tenants"]
    tls = ("tls_ca", "tls_cert", "tls_key")
    counts = f"{format_count(len(members), 'member')} and {format_count(len(tenants), 'tenant')}"
    lines = [
        f"Wrote {counts} to {result['directory']}.",
        "Only `kvorum certs` needs ca.key: keep it off the nodes.",
        "Host nodes and edges need host.token and a certificate: keep cluster.toml off them.",
        "\nStart each node, on its machine, with the four files that its command names:",
    ]
    for member in members[:_NODES_SHOWN_MAX]:
        words = ["kvorum", "node", "--cluster", result["cluster_file"], "--name", member["name"]]
        words += [word for key in tls for word in (flag_of(key), member[key])]
        lines.append(f"  {shlex.join(words)}")
    if len(members) > _NODES_SHOWN_MAX:
        lines.append(f"  # and {len(members) - _NODES_SHOWN_MAX} more; --json lists them all")
    variables = {key.upper(): result["admin"][key] for key in tls}
    variables |= {"ENDPOINTS": ",".join(result["endpoints"]), "CLUSTER": result["cluster_file"]}
    lines.append("\nThen connect:")
    lines += [f"  export KVORUM_{key}={shlex.quote(value)}" for key, value in variables.items()]
    for tenant in tenants[:1]:
        lines.append(f'  export KVORUM_TOKEN="$(cat {shlex.quote(tenant["token_file"])})"')
    return "\n".join([*lines, "  kvorum status"])
