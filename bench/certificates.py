"""Certificates for benchmarks of a local cluster with mTLS."""

from __future__ import annotations

import ssl
from pathlib import Path

import trustme

from kvorum.client import Tls


class Certificates:
    """A test CA and one certificate that all nodes and clients share.

    Attributes:
        paths: the files `ca`, `cert` and `key`.
        flags: TLS flags for a node.
        tls: TLS settings for a client.
    """

    def __init__(self, folder: Path) -> None:
        authority = trustme.CA()
        issued = authority.issue_cert("127.0.0.1", *(f"kvorum-{zone}-0" for zone in "abc"))
        self.paths = {name: folder / f"{name}.pem" for name in ("ca", "cert", "key")}
        authority.cert_pem.write_to_path(self.paths["ca"])
        issued.private_key_pem.write_to_path(self.paths["key"])
        self.paths["cert"].write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        self.flags = {f"tls-{name}": str(path) for name, path in self.paths.items()}
        self.tls = Tls.from_files(
            ca=self.paths["ca"], cert=self.paths["cert"], key=self.paths["key"]
        )

    def context(self) -> ssl.SSLContext:
        """Return an SSL context for a client socket."""
        context = ssl.create_default_context(cafile=self.paths["ca"])
        context.load_cert_chain(self.paths["cert"], self.paths["key"])
        return context
