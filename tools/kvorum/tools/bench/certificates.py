"""Certificates for benchmarks with mutual TLS."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from kvorum.client import Tls
from kvorum.tools.authority import NODES, Authority
from kvorum.tools.local.ports import LOOPBACK

_LIFETIME_S: Final = 7 * 24 * 3_600.0


class Certificates:
    """A new CA, and one certificate that all servers and clients share.

    Attributes:
        paths: the files `ca`, `cert` and `key`.
        flags: TLS flags for a node.
        tls: TLS settings for a client.
    """

    def __init__(self, folder: Path) -> None:
        authority = Authority(folder)
        authority.create("bench")
        hosts = (LOOPBACK, *(f"kvorum-{zone}-0" for zone in "abc"))
        authority.issue_node("bench", hosts, _LIFETIME_S)
        ca, cert, key = (
            folder / "ca.pem",
            folder / NODES / "bench.pem",
            folder / NODES / "bench.key",
        )
        self.paths = {"ca": str(ca), "cert": str(cert), "key": str(key)}
        self.flags = {f"tls-{name}": path for name, path in self.paths.items()}
        self.tls = Tls.from_files(ca=ca, cert=cert, key=key)
