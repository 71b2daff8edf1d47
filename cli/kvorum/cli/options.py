"""Connection and admin flags that several commands share."""

from __future__ import annotations

import functools
import logging
import socket
from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Final

import click

from kvorum.cli import installed
from kvorum.cli.output import FunctionT, common_options
from kvorum.cli.parameters import ADDRESSES, duration, is_given, is_on_command_line
from kvorum.client.config import environment
from kvorum.core.errors import UnauthenticatedError, UnavailableError
from kvorum.core.limits import CALL_S_MAX
from kvorum.core.parsing.values import parse_token, split_address
from kvorum.core.validation import check_name
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.inputs import read_cluster_file, read_file

PORT_DEFAULT: Final = environment.LOCAL_PORT
ENDPOINTS_DEFAULT: Final = ",".join(environment.LOCAL_ENDPOINTS)
"""The default endpoints of `kvorum up`."""

_DISCOVERY_LOG: Final = logging.getLogger("kvorum.client.cluster.discovery")
_LISTENS_S: Final = 1.0
_PATH: Final = click.Path(path_type=Path)


_CONNECTION_FLAGS: Final = tuple(
    item.name for item in fields(ConnectionOptions) if item.name != "endpoints"
)


def connection_options(function: FunctionT, *, optional: bool = False) -> FunctionT:
    """Add `common_options` and the connection flags, passed to the command as `connection`.

    If `optional`, that is None unless the command line itself names endpoints.
    """
    return _connection_flags(common_options(function), optional=optional)


def _connection_flags(function: FunctionT, *, optional: bool = False) -> FunctionT:
    @click.option(
        "--endpoints",
        "--endpoint",
        "endpoints",
        envvar=None if optional else "KVORUM_ENDPOINTS",
        type=ADDRESSES,
        default=None if optional else ENDPOINTS_DEFAULT,
        show_default=True,
        metavar="HOST:PORT,...",
        help="One or more nodes of the cluster. The bundle in KVORUM_BUNDLE provides these, the "
        "tokens and the certificates. So do the files of `kvorum install`.",
    )
    @click.option(
        "--token",
        envvar="KVORUM_TOKEN",
        help="Bearer token of the tenant; or name a file with it in KVORUM_TOKEN_FILE.",
    )
    @click.option("--zone", envvar="KVORUM_ZONE", help="Preferred zone.")
    @click.option(
        "--timeout",
        "timeout_s",
        envvar="KVORUM_TIMEOUT",
        type=duration(0.01, CALL_S_MAX),
        default=10.0,
        show_default=True,
        help="Timeout of each call.",
    )
    @click.option(
        "--tls-ca", envvar="KVORUM_TLS_CA", type=_PATH, help="CA certificate of the nodes."
    )
    @click.option("--tls-cert", envvar="KVORUM_TLS_CERT", type=_PATH, help="Client certificate.")
    @click.option("--tls-key", envvar="KVORUM_TLS_KEY", type=_PATH, help="Client private key.")
    @click.option(
        "--history",
        envvar="KVORUM_HISTORY",
        type=_PATH,
        help="Record fetches and stores in this file, for `kvorum check`.",
    )
    @functools.wraps(function)
    def wrapped(endpoints: tuple[str, ...] | None, token: str | None, **flags: object) -> object:
        if endpoints is None:
            others = {name: flags[name] for name in flags.keys() - _CONNECTION_FLAGS}
            return function(connection=None, **others)
        # The CLI logs only errors, but an unknown --zone is worth a warning.
        if not _DISCOVERY_LOG.isEnabledFor(logging.WARNING):
            _DISCOVERY_LOG.setLevel(logging.WARNING)
        flags["token"] = tenant_token(token)
        own = {name: flags.pop(name) for name in _CONNECTION_FLAGS}
        connection = ConnectionOptions(endpoints=endpoints, **own)  # type: ignore[arg-type]  # click's types
        if _names_cluster(connection, flags):
            connection = _with_bundle(connection, environment.bundle())
        else:
            if "admin_token" in flags and not (flags["admin_token"] or connection.token):
                flags["cluster"] = installed.cluster_file()
            connection = _with_installation(connection)
        connection = replace(connection, token=connection.token or mounted_token())
        try:
            result: object = function(connection=connection, **flags)
        except UnavailableError as error:
            is_local = ",".join(connection.endpoints) == ENDPOINTS_DEFAULT
            if not is_local or any(map(_listens, endpoints)):
                raise
            raise UnavailableError(
                error.message,
                hint="start a local cluster with `kvorum up`, pass --endpoints, or set "
                + environment.BUNDLE,
            ) from error
        except UnauthenticatedError as error:
            raise UnauthenticatedError(
                error.message,
                field="--token",
                hint="pass a tenant's token in --token or KVORUM_TOKEN, or for admin commands the "
                "admin token in --admin-token or KVORUM_ADMIN_TOKEN, which --tenant needs too; "
                f"after a rotation, put the new bundle in {environment.BUNDLE}",
            ) from error
        return result

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def _names_cluster(connection: ConnectionOptions, flags: Mapping[str, object]) -> bool:
    files = connection.tls_ca, connection.tls_cert, connection.tls_key, flags.get("cluster")
    return any(files) or is_given("endpoints") or environment.names_cluster()


def _with_installation(connection: ConnectionOptions) -> ConnectionOptions:
    """Use the cluster of `kvorum install`, if this machine has one."""
    if bundle := environment.installed_bundle():
        return _with_bundle(connection, bundle)
    return installed.node_connection(connection)


def _with_bundle(
    connection: ConnectionOptions, bundle: environment.ClientBundle | None
) -> ConnectionOptions:
    """Take what no flag or other variable gives from a bundle."""
    if bundle is None:
        return connection
    if not is_given("endpoints"):
        connection = replace(connection, endpoints=bundle.endpoints)
    if not (connection.tls_cert or connection.tls_key):
        if expiry := bundle.expiry():
            raise expiry
        connection = replace(connection, tls_cert=bundle.path, tls_key=bundle.path)
    token = connection.token or bundle.client.token or None
    return replace(connection, token=token, tls_ca=connection.tls_ca or bundle.path)


def _bundled_admin_token() -> str | None:
    bundle = environment.bundle()
    return (bundle.client.admin_token or None) if bundle else None


def tenant_token(token: str | None) -> str | None:
    """Return the value of `--token`; unless the flag is given, KVORUM_TOKEN_FILE is read too."""
    file = None if is_on_command_line("token") else environment.token_file()
    return token if file is None else parse_token(read_file(file, environment.TOKEN_FILE))


def mounted_token() -> str | None:
    """Return the token that a Kubernetes pod has in a Secret, if any."""
    file = environment.mounted_token()
    return None if file is None else parse_token(read_file(file, "--token"))


def _listens(node: str) -> bool:
    """Return whether a local address accepts connections."""
    with socket.socket() as probe:
        probe.settimeout(_LISTENS_S)
        return probe.connect_ex(split_address(node)) == 0


def admin_options(function: FunctionT) -> FunctionT:
    """Like `connection_options`, with `--admin-token` and `--cluster`, which set the token."""
    return _connection_flags(_token_flags(function, required=True))


def observer_options(function: FunctionT) -> FunctionT:
    """Like `admin_options`, for a command that also accepts a tenant's token."""
    return _connection_flags(_token_flags(function, required=False))


def status_options(function: FunctionT) -> FunctionT:
    """Like `observer_options`, but fall back to the tenant's token if the admin token fails."""
    return _connection_flags(_token_flags(function, required=False, falls_back=True))


def tenant_options(function: FunctionT) -> FunctionT:
    """Like `observer_options`, with `--tenant`. Only with that is the admin token used."""
    as_operator = _token_flags(function, required=False)

    @click.option("--tenant", default="", help="Act for this tenant, with the admin token.")
    @functools.wraps(as_operator)
    def wrapped(**flags: object) -> object:
        unused = {} if flags["tenant"] else {"admin_token": None, "cluster": None}
        result: object = as_operator(**(flags | unused))
        return result

    return _connection_flags(wrapped)  # type: ignore[return-value]  # click calls it with the flags' names


def acting_options(function: FunctionT) -> FunctionT:
    """Like `tenant_options`, but `connection` then has a token that acts as the tenant."""

    @functools.wraps(function)
    def wrapped(tenant: str, connection: ConnectionOptions, **flags: object) -> object:
        if tenant:
            token = f"{check_name(tenant, '--tenant')}@{connection.token or _token_of(None)}"
            connection = replace(connection, token=token)
        result: object = function(connection=connection, **flags)
        return result

    return tenant_options(wrapped)  # type: ignore[return-value]  # as above


def _token_flags(function: FunctionT, *, required: bool, falls_back: bool = False) -> FunctionT:
    function = common_options(function)  # first, so that the help lists them last

    @click.option(
        "--admin-token",
        envvar="KVORUM_ADMIN_TOKEN",
        default=_bundled_admin_token,
        help="The admin token.",
    )
    @click.option(
        "--cluster",
        envvar="KVORUM_CLUSTER",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="Read the admin token from this cluster file.",
    )
    @functools.wraps(function)
    def wrapped(
        admin_token: str | None,
        cluster: Path | None,
        connection: ConnectionOptions,
        **flags: object,
    ) -> object:
        given = {x for x in ("token", "admin_token", "cluster") if is_on_command_line(x)}
        if cluster and not is_given("admin_token"):
            admin_token = None  # the cluster file takes precedence over a bundle
        if given == {"token"} and not required:
            admin_token = cluster = None  # a flag takes precedence over the environment
        try:
            token = admin_token or (_token_of(cluster) if required or cluster else connection.token)
            return function(connection=replace(connection, token=token), **flags)
        except (UnauthenticatedError, FileError):
            # The environment may name another cluster's file, or one that only root can read.
            # An installed one has the first admin token, which may have been rotated.
            is_optional = falls_back or (not required and cluster and not is_given("cluster"))
            if not (is_optional and (admin_token or cluster)) or given - {"token"}:
                raise
        return function(connection=connection, **flags)

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def _token_of(cluster: Path | None) -> str:
    if cluster is None:
        raise UsageError(
            "this command needs the admin token",
            hint="set KVORUM_BUNDLE to clients/admin.bundle, or pass --admin-token, or --cluster "
            "FILE as written by `kvorum init`, `kvorum up --cluster-file FILE` or, as "
            "cluster.toml, by `kvorum up --state-dir`",
            field="--admin-token",
        )
    return read_cluster_file(cluster).admin_token


dry_run_option: Final = click.option(
    "--dry-run", is_flag=True, help="Print the changes, and make none."
)


drives_option: Final = click.option(
    "--drive",
    "drives",
    multiple=True,
    metavar="DIR",
    help="Mount point of a drive that keeps KV, in its subdirectory kvorum; repeatable.",
)
