"""`kvorum certs`: issues and renews certificates, and replaces the CA."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from kvorum.cli.errors import UsageError
from kvorum.cli.groups import Group
from kvorum.cli.output import Table, common_options, print_result
from kvorum.cli.parameters import HOST, duration
from kvorum.core.validation import check_name

if TYPE_CHECKING:
    from kvorum.cli.authority import Authority, CertificateInfo

_LIFETIME_S_MAX: Final = 3_650 * 86_400

lifetime_option: Final = click.option(
    "--valid-for",
    "lifetime_s",
    type=duration(1, _LIFETIME_S_MAX),
    default="365d",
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
_directory: Final = click.argument(
    "directory", type=click.Path(path_type=Path, exists=True, file_okay=False)
)


def open_authority(directory: Path) -> Authority:
    """Return the CA in `directory`."""
    from kvorum.cli.authority import Authority  # noqa: PLC0415  # loads cryptography

    return Authority(directory)


@click.group("certs", cls=Group)
def command() -> None:
    """Manage the certificates in a directory that `kvorum init` wrote."""


@command.command("list")
@_directory
@common_options
def list_all(*, directory: Path, as_json: bool) -> None:
    """List the certificates in DIRECTORY, with their names and expiry times."""
    _print(open_authority(directory).certificates(), as_json)


@command.command("issue")
@_directory
@click.option("--node", metavar="NAME", help="Issue nodes/NAME.pem for a member; needs --host.")
@click.option("--client", metavar="NAME", help="Issue clients/NAME.pem for a client.")
@hosts_option
@lifetime_option
@common_options
def issue(
    *,
    directory: Path,
    node: str | None,
    client: str | None,
    hosts: tuple[str, ...],
    lifetime_s: float,
    as_json: bool,
) -> None:
    """Issue a certificate and a key for a new member or client."""
    authority = open_authority(directory)
    if node is not None and client is None and hosts:
        issued = authority.issue_node(check_name(node, "--node"), hosts, lifetime_s)
    elif client is not None and node is None and not hosts:
        issued = authority.issue_client(check_name(client, "--client"), lifetime_s)
    else:
        raise UsageError(
            "pass either --node NAME with --host HOST, the host of its address, or --client NAME",
            field="--node",
        )
    _print([issued], as_json, f"The key is {issued.path.removesuffix('.pem')}.key.")


@command.command("renew")
@_directory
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
    """Replace the named certificates, or all, and their keys.

    Running nodes and clients reload their files without a restart.
    """
    renewed = open_authority(directory).renew(names, hosts, lifetime_s)
    _print(renewed, as_json, "Copy each certificate and its key over the ones in use.")


@command.command("add-ca")
@_directory
@common_options
def add_ca(*, directory: Path, as_json: bool) -> None:
    """Start replacing the CA: add a new one to ca.pem and sign with it from now on."""
    _print(
        [open_authority(directory).add_ca()],
        as_json,
        "Copy ca.pem to every node and client, then run `kvorum certs renew`.",
    )


@command.command("drop-ca")
@_directory
@common_options
def drop_ca(*, directory: Path, as_json: bool) -> None:
    """Finish replacing the CA: remove the previous one from ca.pem and delete its key."""
    _print(
        [open_authority(directory).drop_ca()],
        as_json,
        "This CA was removed. Copy ca.pem to every node and client.",
    )


def _print(certificates: Sequence[CertificateInfo], as_json: bool, *notes: str) -> None:
    columns = ("kind", "file", "expires", "issuer", "names")
    rows: list[tuple[str, ...]] = [
        (one.kind, one.path, one.expires, one.issuer, ", ".join(one.names)) for one in certificates
    ]
    text = "\n".join([Table("", columns, rows, columns).plain(), *notes])
    print_result(as_json, {"certificates": [asdict(one) for one in certificates]}, text)
