"""Issues the certificates for the controller's Secrets, as `kvorum certs` does."""

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.tools.authority import Authority

CERTIFICATE_S: Final = 365 * 86_400.0


def new_ca(name: str) -> dict[str, bytes]:
    """Return the Secret of a new CA."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        Authority(directory).create(name)
        files = {"ca.crt": directory / "ca.pem", "ca.key": directory / "ca.key"}
        return {key: path.read_bytes() for key, path in files.items()}


def issue(ca: bytes, ca_key: bytes, hosts: Sequence[str]) -> dict[str, bytes]:
    """Return a TLS Secret for the nodes, or for a client if there are no `hosts`."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        (directory / "ca.pem").write_bytes(ca)
        (directory / "ca.key").write_bytes(ca_key)
        authority = Authority(directory)
        if hosts:
            issued = authority.issue_node(hosts[0], hosts, CERTIFICATE_S)
        else:
            issued = authority.issue_client("worker", CERTIFICATE_S)
        path = Path(issued.path)
        key = path.with_suffix(".key").read_bytes()
        return {"ca.crt": ca, "tls.crt": path.read_bytes(), "tls.key": key}
