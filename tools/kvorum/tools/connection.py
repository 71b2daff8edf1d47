"""How a tool reaches a cluster, and the clients that it opens."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from kvorum.client import AsyncAdmin, Client, ClientSettings, NamespacePolicy, Tls
from kvorum.core.errors import InvalidArgumentError, KvorumError, NamespaceNotFoundError, shown
from kvorum.core.fingerprint import Fingerprint
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.files import block_format

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionOptions:
    """The values of the `connection_options` flags."""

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
            paths = {"--tls-cert": self.tls_cert, "--tls-key": self.tls_key}
            flags = {path.resolve(): flag for flag, path in paths.items() if path}
            flag = flags.get(Path(str(error.filename)).resolve(), "--tls-ca")
            message = f"cannot read {error.filename}: {error.strerror}"
            raise FileError(message, field=flag) from error

    def observer(self) -> Client:
        """Return a client for status requests, which opens no namespace."""
        return self._client("none", block_format.FINGERPRINT, NamespacePolicy(), create=False)

    def files(
        self, namespace: str, *, create: bool, policy: NamespacePolicy | None = None
    ) -> Client:
        """Return a connected client of a namespace of files; see `opened`."""
        return self.opened(namespace, block_format.FINGERPRINT, create=create, policy=policy)

    def existing(self, namespace: str) -> Client:
        """Return a connected client of a namespace, whatever its model; see `opened`."""
        info = run_admin(self, lambda admin: admin.namespace(namespace))
        return self.opened(namespace, info.fingerprint, create=False)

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
            UnavailableError: no endpoint responds.
            KvorumError: the namespace is missing, has another fingerprint, or belongs to another
                tenant.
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
                history=self.history,
                report_usage=False,
            ),
        )


def run_admin(
    connection: ConnectionOptions, work: Callable[[AsyncAdmin], Coroutine[Any, Any, T]]
) -> T:
    """Run `work` with an admin client and return its result."""

    async def run() -> T:
        async with AsyncAdmin(
            connection.endpoints,
            token=connection.token,
            tls=connection.tls(),
            timeout_s=connection.timeout_s,
        ) as admin:
            return await work(admin)

    return asyncio.run(run())


def resolve_namespace(connection: ConnectionOptions, name: str, tenant: str = "") -> str:
    """Return the namespace that has `name`, or else serves it; an unknown name is unchanged.

    Raises:
        UsageError: several namespaces have that served name.
    """

    async def find(admin: AsyncAdmin) -> list[str]:
        try:
            await admin.namespace(name, tenant=tenant)
        except (NamespaceNotFoundError, InvalidArgumentError):  # a served name may be any text
            models = [one for one in await admin.models() if tenant in ("", one.tenant)]
            return [one.namespace for one in models if name in one.names]
        except KvorumError:  # the command's own call reports that
            pass
        return [name]

    found = run_admin(connection, find) if name else []
    if len(found) > 1:
        raise UsageError(
            f"{len(found)} namespaces serve {shown(name)}: {', '.join(found)}",
            field="namespace",
            hint="name one of them; `kvorum namespace list` shows their engines and last use",
        )
    return found[0] if found else name
