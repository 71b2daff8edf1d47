"""Flags that several commands share, and the connection that they describe.

What the commands of operators share: a client for operators, and the operator's token.

Flags and arguments that are sizes, such as 512MiB.
"""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from kvorum.cli.errors import FileError, UsageError
from kvorum.cli.files import block_format
from kvorum.cli.output import FunctionT, common_options
from kvorum.client import AsyncAdmin, Client, ClientSettings, NamespacePolicy, Tls
from kvorum.core.errors import UnavailableError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.limits import CALL_S_MAX
from kvorum.node.config import parse_size
from kvorum.placement import ClusterFile

__all__ = [
    "ENDPOINTS_DEFAULT",
    "PORT_DEFAULT",
    "Connection",
    "common_options",
    "connection_options",
]

PORT_DEFAULT: Final = 7411
ENDPOINTS_DEFAULT: Final = ",".join(f"127.0.0.1:{PORT_DEFAULT + zone}" for zone in range(3))
"""Where `kvorum up` serves unless told otherwise."""

_LISTENS_S: Final = 1.0
_PATH: Final = click.Path(path_type=Path)

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """How to reach a cluster, as the flags of `connection_options` say.

    Attributes:
        endpoints: host:port of some nodes.
        token: bearer token of the tenant; None for an open cluster.
        zone: zone to ask first; None for no preference.
        timeout_s: seconds that one call may take.
        tls_ca: path of the authority of the nodes' certificates; with the next two for mutual TLS.
        tls_cert: path of the own certificate.
        tls_key: path of its key.
        history: file to which fetches and stores are written down; None for none.
    """

    endpoints: tuple[str, ...]
    token: str | None = field(repr=False)
    zone: str | None
    timeout_s: float
    tls_ca: Path | None
    tls_cert: Path | None
    tls_key: Path | None
    history: Path | None = None

    def tls(self) -> Tls | None:
        """Return the certificates; None if no flag names one.

        Raises:
            FileError: a file cannot be read.
            InvalidArgumentError: a certificate without its key.
        """
        if not (self.tls_ca or self.tls_cert or self.tls_key):
            return None
        try:
            return Tls.from_files(ca=self.tls_ca, cert=self.tls_cert, key=self.tls_key)
        except OSError as error:
            raise FileError(
                f"{error.filename} cannot be read: {error.strerror}", field="--tls-ca"
            ) from error

    def observer(self) -> Client:
        """Return a client that asks about nodes and opens no namespace."""
        return self._client("none", block_format.FINGERPRINT, NamespacePolicy(), create=False)

    def files(
        self, namespace: str, *, create: bool, policy: NamespacePolicy | None = None
    ) -> Client:
        """Return a connected client of a namespace of files; see `opened`."""
        return self.opened(namespace, block_format.FINGERPRINT, create=create, policy=policy)

    def opened(
        self,
        namespace: str,
        fingerprint: Fingerprint,
        *,
        create: bool,
        policy: NamespacePolicy | None = None,
    ) -> Client:
        """Return a connected client of a namespace.

        Raises:
            UnavailableError: no endpoint answers.
            KvorumError: the namespace is missing, has another fingerprint, or is not the caller's.
        """
        client = self._client(namespace, fingerprint, policy or NamespacePolicy(), create=create)
        try:
            client.connect(timeout_s=self.timeout_s)
        except BaseException:
            client.close()
            raise
        return client

    def _client(
        self, namespace: str, fingerprint: Fingerprint, policy: NamespacePolicy, *, create: bool
    ) -> Client:
        return Client(
            self.endpoints,
            namespace=namespace,
            fingerprint=fingerprint,
            zone=self.zone,
            token=self.token,
            tls=self.tls(),
            policy=policy,
            create=create,
            settings=ClientSettings(
                call_deadline_s=self.timeout_s,
                history=None if self.history is None else str(self.history),
            ),
        )


_CONNECTION_FLAGS: Final = tuple(
    item.name for item in fields(Connection) if item.name != "endpoints"
)


def connection_options(function: FunctionT) -> FunctionT:
    """Add the flags that say where the cluster is, as one argument `connection`."""

    @click.option(
        "--endpoint",
        "endpoints",
        envvar="KVORUM_ENDPOINTS",
        default=ENDPOINTS_DEFAULT,
        show_default=True,
        metavar="HOST:PORT,...",
        help="Nodes of the cluster; some suffice.",
    )
    @click.option("--token", envvar="KVORUM_TOKEN", help="Bearer token of the tenant.")
    @click.option("--zone", envvar="KVORUM_ZONE", help="Zone to ask first.")
    @click.option(
        "--timeout",
        "timeout_s",
        envvar="KVORUM_TIMEOUT",
        type=click.FloatRange(0.01, CALL_S_MAX),
        default=10.0,
        show_default=True,
        metavar="SECONDS",
        help="For one call.",
    )
    @click.option("--tls-ca", envvar="KVORUM_TLS_CA", type=_PATH, help="Authority of the nodes.")
    @click.option("--tls-cert", envvar="KVORUM_TLS_CERT", type=_PATH, help="Own certificate.")
    @click.option("--tls-key", envvar="KVORUM_TLS_KEY", type=_PATH, help="Its private key.")
    @click.option(
        "--history",
        envvar="KVORUM_HISTORY",
        type=_PATH,
        help="File to write fetches and stores to, for kvorum check.",
    )
    @functools.wraps(function)
    def wrapped(endpoints: str, **flags: object) -> object:
        own = {name: flags.pop(name) for name in _CONNECTION_FLAGS}
        nodes = tuple(word.strip() for word in endpoints.split(","))
        connection = Connection(endpoints=nodes, **own)  # type: ignore[arg-type]  # click's types
        try:
            result: object = function(connection=connection, **flags)
        except UnavailableError as error:
            if endpoints != ENDPOINTS_DEFAULT or any(map(_listens, nodes)):
                raise
            raise UnavailableError(
                f"{error.message}; `kvorum up` starts a cluster here, --endpoint names another one"
            ) from error
        return result

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def _listens(node: str) -> bool:
    """Return whether anybody takes connections at an address of this machine."""
    host, _, port = node.rpartition(":")
    with socket.socket() as probe:
        probe.settimeout(_LISTENS_S)
        return probe.connect_ex((host, int(port))) == 0


def run_admin(connection: Connection, work: Callable[[AsyncAdmin], Coroutine[Any, Any, T]]) -> T:
    """Do some work with a client for operators; return what it returns.

    Raises:
        KvorumError: whatever the work raises.
    """

    async def run() -> T:
        async with AsyncAdmin(
            connection.endpoints,
            token=connection.token,
            tls=connection.tls(),
            timeout_s=connection.timeout_s,
        ) as admin:
            return await work(admin)

    return asyncio.run(run())


def admin_options(function: FunctionT) -> FunctionT:
    """Add `--admin-token` and `--cluster`; `connection` then has the operator's token."""

    @click.option("--admin-token", envvar="KVORUM_ADMIN_TOKEN", help="The operator's token.")
    @click.option(
        "--cluster",
        envvar="KVORUM_CLUSTER",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="The cluster file, which has that token.",
    )
    @functools.wraps(function)
    def wrapped(
        admin_token: str | None, cluster: Path | None, connection: Connection, **flags: object
    ) -> object:
        token = admin_token or _token_of(cluster)
        result: object = function(connection=replace(connection, token=token), **flags)
        return result

    return wrapped  # type: ignore[return-value]  # click calls it with the flags' names


def _token_of(cluster: Path | None) -> str:
    if cluster is None:
        raise UsageError(
            "this needs the operator's token; --cluster FILE has it, which "
            "`kvorum up --cluster-file FILE` writes",
            field="--admin-token",
        )
    return read_cluster_file(cluster).admin_token


def read_cluster_file(path: Path) -> ClusterFile:
    """Return what the file that `--cluster` names says.

    Raises:
        FileError: it cannot be read.
        InvalidArgumentError: it is no cluster file.
    """
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise FileError(f"{path} cannot be read: {error.strerror}", field="--cluster") from error
    except UnicodeDecodeError as error:
        raise FileError(f"{path} is no text in UTF-8", field="--cluster") from error
    return ClusterFile.parse(text)


def parse_size_option(_: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """Return the bytes that a flag names, as its `callback`; None if it was not given.

    Raises:
        InvalidArgumentError: it is no size.
    """
    return None if value is None else parse_size(value, param.opts[0])
