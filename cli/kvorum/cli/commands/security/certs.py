"""`kvorum certs`: issues and renews certificates with their bundles, and replaces the CA."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from kvorum.cli.groups import Group
from kvorum.cli.output import common_options, print_result
from kvorum.cli.parameters import HOST, duration
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import split_address
from kvorum.core.validation import check_name
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.install.inventory import Inventory, Node, parse_gpu_hosts, parse_member
from kvorum.tools.text import Table

if TYPE_CHECKING:
    from kvorum.tools.authority import Authority, CertificateInfo
    from kvorum.tools.install.bundles import Bundles

LIFETIME_S_DEFAULT: Final = 365 * 86_400
_LIFETIME_S_MAX: Final = 3_650 * 86_400
INSTALL_ADVICE: Final = (
    'Copy each bundle to its machine, and there run `sudo "$(command -v kvorum)" install BUNDLE`:'
)
_DISTRIBUTE_CA: Final = "Give every node and client its new bundle, or ca.pem."

lifetime_option: Final = click.option(
    "--valid-for",
    "lifetime_s",
    type=duration(1, _LIFETIME_S_MAX),
    default=f"{LIFETIME_S_DEFAULT // 86_400}d",
    show_default=True,
    help="Lifetime of the certificates.",
)
hosts_option: Final = click.option(
    "--host",
    "hosts",
    type=HOST,
    multiple=True,
    help="A DNS name or IP address to add to the node certificates; repeatable.",
)
gpu_hosts_option: Final = click.option(
    "--gpu-host",
    "gpu_hosts",
    multiple=True,
    metavar="HOST,...",
    help="DNS names or IP addresses of machines that get a host node; repeatable.",
)
directory_argument: Final = click.argument(
    "directory", type=click.Path(path_type=Path, exists=True, file_okay=False)
)


def open_authority(directory: Path) -> Authority:
    """Return the CA in `directory`."""
    from kvorum.tools.authority import Authority  # noqa: PLC0415  # loads cryptography

    return Authority(directory)


def open_bundles(directory: Path) -> Bundles:
    """Return the bundles in `directory`."""
    from kvorum.tools.install.bundles import Bundles  # noqa: PLC0415  # loads cryptography

    return Bundles(directory)


@click.group("certs", cls=Group)
def command() -> None:
    """Manage the certificates and bundles in a directory that `kvorum init` wrote."""


@command.command("list")
@directory_argument
@common_options
def list_all(*, directory: Path, as_json: bool) -> None:
    """List the certificates in DIRECTORY, with their names and expiry times."""
    _print(open_authority(directory).certificates(), as_json)


@command.command("issue")
@directory_argument
@gpu_hosts_option
@click.option("--zone", help="With --gpu-host: their zone, if traffic between zones has a price.")
@click.option(
    "--member", metavar="NAME,ZONE,SHARD,HOST:PORT", help="Issue the bundle of a new member."
)
@click.option(
    "--client",
    metavar="NAME",
    help="Issue clients/NAME.pem and its bundle, with tenants/NAME.token. For a new team, run "
    "`kvorum tenant add` instead.",
)
@click.option(
    "--node",
    metavar="NAME",
    help="With --host: issue only nodes/NAME.pem. With one --gpu-host: its host node's name.",
)
@hosts_option
@lifetime_option
@common_options
def issue(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    directory: Path,
    gpu_hosts: tuple[str, ...],
    zone: str | None,
    member: str | None,
    node: str | None,
    client: str | None,
    hosts: tuple[str, ...],
    lifetime_s: float,
    as_json: bool,
) -> None:
    """Issue the certificates and the bundle of a new GPU host, member or client."""
    authority = open_authority(directory)
    if zone and not gpu_hosts:
        raise UsageError("--zone needs --gpu-host", field="--zone")
    if gpu_hosts or member:
        if client or hosts or (member and (gpu_hosts or node)):
            raise UsageError(
                "--gpu-host and --member exclude each other, --client and --host", field="--member"
            )
        bundles = open_bundles(directory)
        if member:
            added = [Node.of(parse_member(member))]
            bundles.add_member(added[0], lifetime_s)
        else:
            added = _add_hosts(bundles, parse_gpu_hosts(gpu_hosts), node, zone, lifetime_s)
        print_added(directory, bundles, {one.name for one in added}, as_json)
        return
    if node is not None and client is None and hosts:
        issued = authority.issue_node(check_name(node, "--node"), hosts, lifetime_s)
    elif client is not None and node is None and not hosts:
        issued = _issue_client(directory, check_name(client, "--client"), lifetime_s)
    else:
        raise UsageError(
            "pass --gpu-host HOST, --member, --client NAME, or --node NAME with --host HOST, the "
            "host of its address",
            field="--node",
        )
    _update_bundles(directory)
    _print([issued], as_json, f"The key is {issued.path.removesuffix('.pem')}.key.")


def _issue_client(directory: Path, name: str, lifetime_s: float) -> CertificateInfo:
    authority = open_authority(directory)
    try:
        bundles = open_bundles(directory)
    except (FileError, InvalidArgumentError):  # it is used only as a CA
        return authority.issue_client(name, lifetime_s)
    bundles.check_client(name)
    if not bundles.is_tenant(name):
        click.echo(f"note: {name} is no tenant, so its clients need a tenant's token", err=True)
        return authority.issue_client(name, lifetime_s)
    bundles.add_client(name, lifetime_s)  # `kvorum tenant add` may have done so
    path = directory / "clients" / f"{name}.pem"
    return next(one for one in authority.certificates() if path.samefile(one.path))


def _add_hosts(
    bundles: Bundles, machines: Sequence[str], name: str | None, zone: str | None, lifetime_s: float
) -> list[Node]:
    if not machines or (name and len(machines) > 1):
        limit = "one with --node" if name else "at least one"
        raise UsageError(f"got {len(machines)} GPU hosts", field="--gpu-host", limit=limit)
    name = check_name(name, "--node") if name else ""
    zone = check_name(zone, "--zone") if zone else ""
    return [bundles.add_host(machine, name, zone, lifetime_s) for machine in machines]


def print_added(directory: Path, bundles: Bundles, names: set[str], as_json: bool) -> None:
    """Write the bundles, and say which of them have these nodes."""
    authority = open_authority(directory)
    machines = {
        str(path): split_address(node.address)[0]
        for path, bundle in bundles.write().items()
        for node in (bundle.member, bundle.host)
        if node and node.name in names
    }
    issued = [asdict(one) for one in authority.certificates() if Path(one.path).stem in names]
    lines = [INSTALL_ADVICE, *(f"  {path}  for {machine}" for path, machine in machines.items())]
    print_result(as_json, {"certificates": issued, "bundles": list(machines)}, "\n".join(lines))


def _update_bundles(directory: Path) -> None:
    """Write the bundles again. A directory that is used only as a CA has none."""
    if not (directory / "cluster.toml").exists():
        return
    try:
        open_bundles(directory).write()
    except (FileError, InvalidArgumentError) as error:
        if (directory / "bundles").exists():
            raise FileError(
                f"the certificates were changed, but not the bundles: {error.message}",
                field="DIRECTORY",
                hint="correct that, and run `kvorum certs renew`",
            ) from error
        click.echo(f"warning: no bundles were written: {error.message}", err=True)


@command.command("renew")
@directory_argument
@click.argument("names", nargs=-1, metavar="[NAME]...")
@hosts_option
@lifetime_option
@common_options
def renew(
    *,
    directory: Path,
    names: tuple[str, ...],
    hosts: tuple[str, ...],
    lifetime_s: float,
    as_json: bool,
) -> None:
    """Replace the named certificates, or all, and their keys, and update all bundles.

    Running nodes and clients reload their files without a restart.
    """
    Inventory.read(directory)  # a damaged one would keep the new keys out of the bundles
    renewed = open_authority(directory).renew(names, hosts, lifetime_s)
    _update_bundles(directory)
    _print(renewed, as_json, "Install the new bundles, or copy each certificate and its key.")


@command.command("add-ca")
@directory_argument
@common_options
def add_ca(*, directory: Path, as_json: bool) -> None:
    """Start replacing the CA: add a new one to ca.pem and sign with it from now on."""
    added = open_authority(directory).add_ca()
    _update_bundles(directory)
    _print([added], as_json, f"{_DISTRIBUTE_CA} Then run `kvorum certs renew`.")


@command.command("drop-ca")
@directory_argument
@common_options
def drop_ca(*, directory: Path, as_json: bool) -> None:
    """Finish replacing the CA: remove the previous one from ca.pem and delete its key."""
    dropped = open_authority(directory).drop_ca()
    _update_bundles(directory)
    _print([dropped], as_json, f"This CA was removed. {_DISTRIBUTE_CA}")


def _print(certificates: Sequence[CertificateInfo], as_json: bool, *notes: str) -> None:
    columns = ("kind", "file", "expires", "issuer", "names")
    rows: list[tuple[str, ...]] = [
        (one.kind, one.path, one.expires, one.issuer, ", ".join(one.names)) for one in certificates
    ]
    text = "\n".join([Table("", columns, rows, columns).plain(), *notes])
    print_result(as_json, {"certificates": [asdict(one) for one in certificates]}, text)
