"""`kvorum named`: reads and writes named values on the strong tier."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

import click

from kvorum.cli.commands.data.options import overwrite_option
from kvorum.cli.groups import Group
from kvorum.cli.options import acting_options
from kvorum.cli.output import FunctionT, print_json, print_result
from kvorum.cli.parameters import duration
from kvorum.client import AsyncNamedValues, Client, NamedValues, NamespacePolicy, Tier
from kvorum.client.lowlevel import access
from kvorum.client.ops.named import VALUE_BYTES_MAX
from kvorum.core.errors import NamespaceNotFoundError
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ConflictError, NotFoundError
from kvorum.tools.files.block_format import FINGERPRINT
from kvorum.tools.files.local_io import open_source, open_target
from kvorum.tools.removals import confirm_removal
from kvorum.tools.text import Table, format_size

NAMESPACE_DEFAULT: Final = "named"
_POLICY: Final = NamespacePolicy().with_defaults(tier="strong")


def _options(function: FunctionT) -> FunctionT:
    decorate = click.option(
        "--namespace",
        envvar="KVORUM_NAMED_NAMESPACE",
        default=NAMESPACE_DEFAULT,
        show_default=True,
        help="If it does not exist, put creates it on the strong tier.",
    )
    return acting_options(decorate(function))


@click.group("named", cls=Group)
def command() -> None:
    """Read, write and watch named values: 0 bytes to 64 MiB each.

    They are linearizable and backed up in a strong-tier namespace, and cached in an eventual one.
    """


@command.command("put")
@click.argument("name")
@click.argument("file", metavar="FILE")
@click.option("--if-absent", is_flag=True, help="Only if the value does not exist.")
@click.option(
    "--if-version", type=click.IntRange(1), metavar="N", help="Only if this is the current version."
)
@click.option("--ttl", "ttl_s", type=duration(), default=0.0, help="Lifetime; 0 for no limit.")
@_options
def put(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    name: str,
    file: str,
    if_absent: bool,
    if_version: int | None,
    ttl_s: float,
    namespace: str,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Write FILE ("-" for stdin) as the value NAME. Exits with 1 if a condition does not hold."""
    with open_source(file) as source:
        value = source.read(VALUE_BYTES_MAX + 1)
    with _client(connection, namespace, create=True) as client:
        done = NamedValues(client).put(
            name, value, if_absent=if_absent, if_version=if_version, ttl_s=ttl_s
        )
    if not done.applied:
        raise ConflictError(f"condition failed: {name} is at version {done.version}", field="NAME")
    text = f"wrote {name}: {format_size(len(value))}, version {done.version}"
    print_result(as_json, {"name": name, "version": done.version, "bytes": len(value)}, text)


@command.command("get")
@click.argument("name")
@click.option("-o", "--output", default="-", metavar="FILE", help="Output file; stdout by default.")
@overwrite_option
@click.option("--replica", is_flag=True, help="Allow a possibly stale read from any replica.")
@_options
def get(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    name: str,
    output: str,
    overwrite: bool,
    replica: bool,
    namespace: str,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Write the value NAME to stdout or a file; --json prints its version and size instead."""
    with _client(connection, namespace) as client:
        consistency = "replica" if replica else "linearizable"
        found = NamedValues(client).get(name, consistency=consistency)
    if found is None:
        raise NotFoundError(f"value {name} not found")
    if as_json:
        print_json(
            {
                "name": name,
                "version": found.version,
                "bytes": len(found.value),
                "staleness_s": found.staleness_s,
            }
        )
    if not as_json or output != "-":
        with open_target(output, overwrite=overwrite) as target:
            target.write(found.value)


@command.command("delete")
@click.argument("name")
@click.option(
    "--if-version", type=click.IntRange(1), metavar="N", help="Only if this is the current version."
)
@_options
def delete(
    *,
    name: str,
    if_version: int | None,
    namespace: str,
    connection: ConnectionOptions,
    as_json: bool,
) -> None:
    """Delete the value NAME. Exits with 3 if there is none, with 1 if a condition does not hold."""
    with _client(connection, namespace) as client:
        done = NamedValues(client).delete(name, if_version=if_version)
        info = run_admin(connection, lambda admin: admin.namespace(namespace))
        if info.policy.tier == Tier.EVENTUAL:  # only one replica has deleted it so far
            replicas: set[str] = set()
            access.delete_values(client, [name], replicas)
            change = f"value {name} is deleted"
            confirm_removal(connection, change, namespace=namespace, replicas=replicas)
    if not done.applied and done.version:
        raise ConflictError(f"condition failed: {name} is at version {done.version}", field="NAME")
    if not done.applied:
        raise NotFoundError(f"value {name} not found")
    print_result(as_json, {"name": name, "deleted": True}, f"deleted {name}")


@command.command("list")
@click.argument("prefix", default="")
@_options
def list_all(*, prefix: str, namespace: str, connection: ConnectionOptions, as_json: bool) -> None:
    """List the values whose names begin with PREFIX."""
    with _client(connection, namespace) as client:
        found = NamedValues(client).list(prefix)
    rows: list[tuple[str, ...]] = [
        (one.name, str(one.version), format_size(one.size_bytes)) for one in found
    ]
    text = Table("Values", ("name", "version", "size"), rows, ("name",)).plain()
    values = [{"name": one.name, "version": one.version, "bytes": one.size_bytes} for one in found]
    print_result(as_json, {"values": values}, text if found else "no matching values")


@command.command("watch")
@click.argument("prefix", default="")
@_options
def watch(*, prefix: str, namespace: str, connection: ConnectionOptions, as_json: bool) -> None:
    """Print every change of values whose names begin with PREFIX, until Ctrl-C."""
    with _client(connection, namespace) as client, contextlib.suppress(KeyboardInterrupt):
        client.run(_print_changes(client, prefix, as_json=as_json))


async def _print_changes(client: Client, prefix: str, *, as_json: bool) -> None:
    async for change in AsyncNamedValues(client.core).watch(prefix):
        value = {"name": change.name, "version": change.version, "bytes": change.size_bytes}
        if change.missed:
            print_result(
                as_json,
                {"missed": True},
                "some changes were missed; list the values to resynchronize",
            )
        elif change.version:
            size = format_size(change.size_bytes)
            print_result(as_json, value, f"{change.name}: version {change.version}, {size}")
        else:
            print_result(as_json, value, f"{change.name}: gone")


@contextlib.contextmanager
def _client(
    connection: ConnectionOptions, namespace: str, *, create: bool = False
) -> Iterator[Client]:
    """Connect to a namespace with its own fingerprint.

    Raises:
        NamespaceNotFoundError: it does not exist and `create` is False.
    """
    fingerprint = FINGERPRINT
    try:
        fingerprint = run_admin(connection, lambda admin: admin.namespace(namespace)).fingerprint
    except NamespaceNotFoundError:
        if not create:
            raise
    with connection.opened(namespace, fingerprint, create=create, policy=_POLICY) as client:
        yield client
