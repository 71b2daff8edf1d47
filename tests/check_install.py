"""Checks that the installed Kvorum stores and fetches over TLS with its C module.

Run it with the Python of the installation. It needs no test package and no other file, so it
also checks the wheels and the image of a release.

The right bytes alone would prove little: without the module, payload takes Python's TLS, and if
that fails, gRPC. So Python's TLS is disabled in all processes, and the transport is asserted.
"""

import os
import runpy
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from pathlib import Path

from kvorum import native
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, Tls
from kvorum.core.fingerprint import opaque_fingerprint

BLOCK_TOKENS = 16
BLOCK_BYTES = 5 << 20
TIMEOUT_S = 30


def disable_python_tls(directory):
    """Disable it here, and in the nodes that this process starts."""
    startup = directory / "sitecustomize.py"
    startup.write_text("import ssl\nssl.SSLContext.wrap_socket = None\n")
    runpy.run_path(str(startup))
    os.environ["PYTHONPATH"] = str(directory)


def round_trip(client):
    """Store and fetch a new block, and return the transports that carried it."""
    tokens = list(os.urandom(BLOCK_TOKENS))
    block = os.urandom(BLOCK_BYTES)
    before = Counter(client.stats.stored_bytes_by_transport)
    assert client.store(tokens, [block])
    stored = Counter(client.stats.stored_bytes_by_transport) - before
    fetched = client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S))
    assert bytes(fetched.blocks[0]) == block
    return {*stored, *fetched.bytes_by_transport}


def check_cluster(directory):
    files = directory / "certificates"
    command = Path(sysconfig.get_path("scripts")) / "kvorum"
    subprocess.run([command, "init", files], check=True, stdout=subprocess.DEVNULL)
    flags = {
        "tls-ca": str(files / "ca.pem"),
        "tls-cert": str(files / "nodes/kvorum-a-0.pem"),
        "tls-key": str(files / "nodes/kvorum-a-0.key"),
    }
    tls = Tls.from_files(
        ca=files / "ca.pem", cert=files / "clients/admin.pem", key=files / "clients/admin.key"
    )
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=64 << 20, node_flags=flags)) as cluster,
        Client(
            cluster.endpoints,
            namespace="check",
            fingerprint=opaque_fingerprint("check", block_tokens=BLOCK_TOKENS),
            tls=tls,
            settings=ClientSettings(transport="tcp"),
        ) as client,
    ):
        client.connect(TIMEOUT_S)
        # A client uses gRPC until its bulk connection is open.
        deadline = time.monotonic() + TIMEOUT_S
        while (transports := round_trip(client)) != {"tcp"}:
            assert time.monotonic() < deadline, f"payload took {transports}: expected only tcp"
            time.sleep(0.1)


def main():
    assert native.ENABLED, f"the C module is not in use: {native.DESCRIPTION}"
    module = Path(native.extension.__file__)
    assert module.is_relative_to(sys.prefix), f"{module} is not part of {sys.prefix}"
    with tempfile.TemporaryDirectory() as name:
        disable_python_tls(Path(name))
        check_cluster(Path(name))
    sys.stdout.write(f"stored and fetched over TLS with {module}: {native.DESCRIPTION}\n")


if __name__ == "__main__":
    main()
