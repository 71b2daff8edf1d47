"""The choice of transport, and the credentials of connections. Nodes use these too."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Self

from kvorum.core import limits
from kvorum.core.config.bundle import client_credential
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_token
from kvorum.system.files import read_text
from kvorum.system.tls_files import TlsFiles, TlsMaterial

if TYPE_CHECKING:
    import grpc


class Transport(enum.StrEnum):
    """Preferred payload transport. gRPC is always the fallback."""

    AUTO = "auto"
    """Shared memory on the same machine, framed TCP elsewhere."""
    GRPC = "grpc"
    """gRPC only."""
    TCP = "tcp"
    """Framed TCP."""
    UNIX = "unix"
    """Frames over a Unix socket, on the same machine."""
    SHM = "shm"
    """Shared memory, on the same machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls:
    """TLS configuration, with PEM-encoded certificates.

    Attributes:
        ca: CA certificates that signed the nodes' certificates; None for gRPC's default roots.
        cert: the client certificate, for mutual TLS.
        key: the private key of `cert`.
        server_name: name in the nodes' certificates, if it differs from the host in the address.

    Raises:
        InvalidArgumentError: only one of `cert` and `key` is given.
    """

    ca: bytes | None = None
    cert: bytes | None = None
    key: bytes | None = None
    server_name: str | None = None
    _files: TlsFiles | None = field(default=None, init=False, compare=False)

    def __post_init__(self) -> None:
        if (self.cert is None) is not (self.key is None):
            raise InvalidArgumentError(
                "tls.cert and tls.key must be given together",
                field="tls.key" if self.key is None else "tls.cert",
                limit="both, or neither",
            )

    def __repr__(self) -> str:
        return f"Tls(server_name={self.server_name!r}, mutual={self.cert is not None})"

    @classmethod
    def from_files(
        cls,
        *,
        ca: str | Path | None = None,
        cert: str | Path | None = None,
        key: str | Path | None = None,
        server_name: str | None = None,
    ) -> Self:
        """Read the certificates from files, now and again for every new connection.

        A client therefore follows renewed files without a restart. While they are missing,
        incomplete or mismatched, it logs a warning and keeps the previous ones.

        Raises:
            OSError: a file cannot be read.
            InvalidArgumentError: only one of `cert` and `key` is given.
        """
        return cls.following(TlsFiles({"ca": ca, "cert": cert, "key": key}), server_name)

    @classmethod
    def following(cls, files: TlsFiles, server_name: str | None = None) -> Self:
        """Like `from_files`, for files that are already open."""
        first = files.loaded
        tls = cls(ca=first.ca, cert=first.cert, key=first.key, server_name=server_name)
        object.__setattr__(tls, "_files", files)
        return tls

    def source(self) -> TlsFiles | TlsMaterial:
        """Return the files that this was read from, or else its fixed certificates."""
        return self._files or TlsMaterial(self.ca, self.cert, self.key)

    def current(self) -> TlsMaterial:
        """Return the certificates for a new connection."""
        source = self.source()
        return source.current() if isinstance(source, TlsFiles) else source

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the gRPC channel credentials."""
        from kvorum.system.channels import channel_credentials  # noqa: PLC0415  # loads gRPC

        return channel_credentials(self.current())

    def options(self) -> list[tuple[str, str]]:
        """Return the gRPC channel options that the credentials need."""
        if self.server_name is None:
            return []
        return [("grpc.ssl_target_name_override", self.server_name)]


def call_metadata(token: str | Path | None) -> Sequence[tuple[str, str]]:
    """Return the gRPC metadata for a token or a token file, or raise `InvalidArgumentError`."""
    if token is None:
        return ()
    if isinstance(token, Path):
        text = read_text(token, limits.SETTINGS_FILE_BYTES_MAX, "token")
        token = client_credential(text.encode(), "token", "token").decode()
    return (("authorization", f"Bearer {parse_token(token)}"),)
