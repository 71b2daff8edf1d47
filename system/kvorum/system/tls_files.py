"""Certificate files that can be replaced while a process runs.

Callers read `TlsFiles.current` for each new connection, so a change needs no watcher and works for
renames and symlink swaps alike. Established connections keep the certificates they started with.
This module uses only `ssl`, so that the data process can import it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import ssl
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.config.bundle import client_credential
from kvorum.core.errors import InvalidArgumentError
from kvorum.system.files import read_bytes
from kvorum.system.memory import memfd

_LOG: Final = logging.getLogger(__name__)


class _TlsSocket(ssl.SSLSocket):
    """Closes itself if `wrap_socket` finds the connection reset; before 3.11.8, Python leaks it."""

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        try:
            return super().recv(buflen, flags)
        except ConnectionError:
            self.close()
            raise


@dataclass(frozen=True, slots=True)
class TlsMaterial:
    """A CA bundle, a certificate chain and its private key, in PEM; None if not configured."""

    ca: bytes | None = None
    cert: bytes | None = None
    key: bytes | None = field(default=None, repr=False)

    def context(self, *, server_side: bool = False, any_strength: bool = False) -> ssl.SSLContext:
        """Return a context for TLS 1.2 or later that verifies the other side.

        native/src/tls.c makes the same settings, and a test compares the two.

        Args:
            server_side: whether the context accepts connections.
            any_strength: allow the short keys that gRPC accepts and `ssl` does not, for checks.

        Raises:
            OSError, ValueError: a file is malformed, or the key is not the certificate's.
        """
        # Unlike `create_default_context` since Python 3.13, this accepts a CA without the keyUsage
        # extension, as gRPC does.
        context = ssl.SSLContext(
            ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT
        )
        context.sslsocket_class = _TlsSocket
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        if not server_side:  # as `create_default_context`; a server trusts only whole chains
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if any_strength:
            context.set_ciphers("DEFAULT:@SECLEVEL=0")
        if self.ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(cadata=self.ca_text)
        with self.identity_file() as path:
            if path is not None:
                context.load_cert_chain(path, password=b"")  # never prompt on the terminal
        return context

    @property
    def ca_text(self) -> str | None:
        """The CA bundle without the non-ASCII characters that its comments may have."""
        return None if self.ca is None else self.ca.decode("ascii", errors="ignore")

    @contextlib.contextmanager
    def identity_file(self) -> Iterator[str | None]:
        """Yield the path of a private file with the key and the chain, for OpenSSL to load."""
        if self.cert is None or self.key is None:
            yield None
            return
        with _private_file(self.key + b"\n" + self.cert) as path:
            yield str(path)

    def defect(self) -> str | None:
        """Return why the files cannot be used together; None if they can."""
        for name, pem in (("CA bundle", self.ca), ("certificate", self.cert), ("key", self.key)):
            if pem is not None and not 0 < pem.count(b"-----BEGIN ") == pem.count(b"-----END "):
                return f"the {name} is incomplete or not in PEM format"
        try:
            self.context(any_strength=True)
        except (OSError, ValueError) as error:
            if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                return "the key does not belong to the certificate"
            return f"a certificate or the key is malformed or encrypted: {error}"
        return None


Veto = Callable[[TlsMaterial, TlsMaterial], str | None]
"""Returns why well-formed new material must not replace the old, given (old, new)."""


class TlsFiles:
    """The latest usable contents of a set of certificate files.

    Args:
        paths: the files by `TlsMaterial` attribute; those not configured are None or empty.
            A client's bundle can be given for each.
        veto: a further condition on replacements.

    Raises:
        OSError: a file cannot be read.
        TooLargeError: a file is larger than `limits.PEM_FILE_BYTES_MAX`.
    """

    def __init__(self, paths: Mapping[str, str | Path | None], veto: Veto | None = None) -> None:
        # Not resolved: Kubernetes replaces a secret by pointing a symlink elsewhere.
        given = {name: Path(path).absolute() for name, path in paths.items() if path}
        first = _read(given)
        self._material = TlsMaterial(**first)
        self._fixed = {name: first[name] for name in given if not given[name].is_file()}  # pipes
        self._paths = {name: path for name, path in given.items() if name not in self._fixed}
        self._veto = veto
        self._refusal = ""

    @property
    def loaded(self) -> TlsMaterial:
        """The material in use, without looking at the files."""
        return self._material

    @property
    def refusal(self) -> str:
        """Why the files were not adopted when they were last read; empty if they were."""
        return self._refusal

    def current(self) -> TlsMaterial:
        """Read the files, adopt them if they are usable, and return the material in use.

        The result is the same object until the contents change. Any thread may call this.
        """
        refusal = self._reload() or ""
        if refusal and refusal != self._refusal:
            _LOG.warning("TLS files not reloaded, keeping the previous ones: %s: %s", self, refusal)
        self._refusal = refusal
        return self._material

    def _reload(self) -> str | None:
        try:
            new = TlsMaterial(**self._fixed, **_read(self._paths))
        except (OSError, InvalidArgumentError) as error:
            return str(error)
        if new == self._material:
            return None
        refusal = new.defect() or (self._veto(self._material, new) if self._veto else None)
        if refusal is None:
            self._material = new
            _LOG.info("TLS files reloaded: %s", self)
        return refusal

    def __str__(self) -> str:
        return " ".join(f"{name}={path}" for name, path in self._paths.items())


def _read(paths: Mapping[str, Path]) -> dict[str, bytes]:
    contents = {}
    for name, path in paths.items():
        data = read_bytes(path, limits.PEM_FILE_BYTES_MAX, f"tls.{name}")
        contents[name] = client_credential(data, name, f"tls.{name}")
    return contents


@contextlib.contextmanager
def _private_file(content: bytes) -> Iterator[Path]:
    """Yield a temporary file that only this user can read, in memory if the system allows."""
    with contextlib.ExitStack() as stack:
        try:
            fd = memfd.create("kvorum-tls")
        except OSError:
            path = Path(stack.enter_context(tempfile.NamedTemporaryFile(prefix="kvorum-tls")).name)
        else:
            stack.callback(os.close, fd)
            path = Path(f"/proc/self/fd/{fd}")
        path.write_bytes(content)
        yield path
