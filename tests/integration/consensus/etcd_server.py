"""A real etcd server of one member on loopback, that can be killed and started again."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvorum.tools.local.ports import free_ports

_START_S = 20.0


class EtcdServer:
    """One etcd in a process of its own, with its own data.

    Attributes:
        port: of its clients; the same after a restart.
    """

    def __init__(self, folder: Path, *options: str, scheme: str = "http") -> None:
        found = shutil.which("etcd")
        if found is None:
            pytest.skip("etcd is not installed")
        self._folder = folder
        self.port, peer_port = free_ports(2)
        client, peer = f"{scheme}://127.0.0.1:{self.port}", f"http://127.0.0.1:{peer_port}"
        self._command = [
            found, "--name", "e0", "--data-dir", str(folder / "etcd"),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
            "--initial-cluster", f"e0={peer}", "--logger", "zap", *options,
        ]  # fmt: skip
        self._process: subprocess.Popen[bytes] | None = None
        self._stack = ExitStack()

    @property
    def endpoint(self) -> str:
        """host:port for clients."""
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        """Start it, with the data that it had; return once it listens."""
        log = self._stack.enter_context((self._folder / "etcd.log").open("ab"))
        self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        async with asyncio.timeout(_START_S):
            while not await asyncio.to_thread(self._listens):
                assert self._process.poll() is None, "etcd ended"
                await asyncio.sleep(0.02)

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        """Kill -9."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def forget(self) -> None:
        """Delete its data; it must be stopped."""
        shutil.rmtree(self._folder / "etcd")

    def close(self) -> None:
        """End it for good."""
        self.kill()
        self._stack.close()
