"""The format of a bundle: one file with all that a machine or a client needs to join a cluster.

It is TOML with a checksum of its values, so that a damaged copy is refused as a whole. A client's
bundle can stand in for each of its credential files, which are then reloaded as usual.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any, Final, Self

import msgspec
import tomli_w

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.documents import parse_toml

_VERSION_KEY: Final = "kvorum_bundle"
_VERSION: Final = 1
_HEADER: Final = "# Written by Kvorum. It contains secrets. Do not edit it.\n"
_COPY_AGAIN: Final = "copy it again from the directory of `kvorum init`"


class Identity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A certificate and its key in PEM, and a token if the role needs one."""

    cert: str
    key: str
    token: str = ""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"


class NodeIdentity(Identity, frozen=True, kw_only=True):
    """A node. A founding member has `cluster_file`; any other has the peer or the host token."""

    name: str
    address: str
    zone: str = ""
    shard: int = 0
    cluster_file: str = ""


class ClientIdentity(Identity, frozen=True, kw_only=True):
    """An engine or an operator. `expires_s` is the Unix time at which its certificate ends."""

    expires_s: int
    admin_token: str = ""


class Bundle(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The credentials of up to one member, one host node and one client.

    `has_hosts` tells a member whether host nodes hold the KV, which decides its sizes.
    """

    cluster: str
    endpoints: tuple[str, ...]
    ca: str
    has_hosts: bool = False
    metrics_token: str = ""
    member: NodeIdentity | None = None
    host: NodeIdentity | None = None
    client: ClientIdentity | None = None

    def __repr__(self) -> str:
        return f"Bundle(cluster={self.cluster!r})"

    def for_client(self) -> Bundle:
        """Return it without the nodes' secrets."""
        return Bundle(
            cluster=self.cluster, endpoints=self.endpoints, ca=self.ca, client=self.client
        )

    def render(self) -> str:
        """Return the text of its file."""
        values = {_VERSION_KEY: _VERSION, **msgspec.to_builtins(self)}
        return _HEADER + tomli_w.dumps(values | {"sha256": _checksum(values)})

    @classmethod
    def parse(cls, data: bytes, field: str) -> Self:
        """Parse a bundle's file.

        Raises:
            InvalidArgumentError: it is no bundle, is damaged, or has a later format.
        """
        if not is_bundle(data):
            raise InvalidArgumentError(
                "the file is not a bundle",
                field=field,
                hint="`kvorum init` and `kvorum certs` write bundles, as NAME.bundle",
            )
        try:
            values = parse_toml(_decode(data), "it", field)
        except InvalidArgumentError as error:
            raise _damaged(error.message, field) from None
        if values.pop("sha256", None) != _checksum(values):
            raise _damaged("its checksum does not match", field)
        if values.get(_VERSION_KEY) != _VERSION:
            raise InvalidArgumentError(
                "the bundle has the format of a later release", field=field, hint="upgrade Kvorum"
            )
        try:
            return msgspec.convert(values, cls)
        except msgspec.ValidationError as error:
            raise _damaged(str(error), field) from None

    def require_client(self, field: str) -> ClientIdentity:
        """Return its client; raises `InvalidArgumentError` if it has none."""
        if self.client is None:
            raise InvalidArgumentError(
                "the bundle has only the credentials of nodes",
                field=field,
                hint="use one in clients/ of the directory of `kvorum init`",
            )
        return self.client


def is_bundle(data: bytes) -> bool:
    """Return whether a file is meant to be a bundle, rather than a PEM file or a token."""
    return f"{_VERSION_KEY} =" in _decode(data)


def client_credential(data: bytes, name: str, field: str) -> bytes:
    """Return "ca", "cert", "key" or "token" from a bundle, and any other file as it is.

    Raises:
        InvalidArgumentError: the bundle is damaged, or has no client.
    """
    if not is_bundle(data):
        return data
    bundle = Bundle.parse(data, field)
    text: str = bundle.ca if name == "ca" else getattr(bundle.require_client(field), name)
    return text.encode()


def _decode(data: bytes) -> str:
    return data.decode(json.detect_encoding(data), errors="replace")


def _checksum(values: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=str).encode()).hexdigest()


def _damaged(reason: str, field: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"the bundle is damaged: {reason}", field=field, hint=_COPY_AGAIN)
