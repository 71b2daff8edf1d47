"""A group of three replicas in this process, on either backend."""

from __future__ import annotations

import abc
import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc.aio

from kvorum.consensus.embedded import backend
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.transport.grpc_streams import SERVER_OPTIONS, PeerConfig, RaftService
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.consensus.etcd.startup import start
from kvorum.consensus.interface import Consensus, Event
from kvorum.core.errors import KvorumError
from kvorum.v1 import raft_pb2_grpc
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.support.settling import eventually_async
from tests.unit.consensus.embedded.world import Kv

NAMES = ("n0", "n1", "n2")
DEADLINE_S = 50.0
_TOKEN = "a token of the peers"  # noqa: S105 - of this test


class Group(abc.ABC):
    """Replicas by name, with their state machines and the events that they published."""

    def __init__(self) -> None:
        self.replicas: dict[str, Consensus] = {}
        self.machines: dict[str, Kv] = {}
        self.events: dict[str, list[Event]] = {name: [] for name in NAMES}

    @abc.abstractmethod
    async def make(self, name: str, machine: Kv, settings: dict[str, Any]) -> Consensus:
        """Start a replica."""

    @abc.abstractmethod
    async def open(self) -> None:
        """Start what all replicas share."""

    @abc.abstractmethod
    async def shut(self) -> None:
        """End what all replicas share."""

    async def start(self, *names: str, **settings: Any) -> None:
        for name in names or NAMES:
            self.machines[name] = Kv()
            self.replicas[name] = await self.make(name, self.machines[name], settings)
            self.replicas[name].subscribe(self.events[name].append)

    async def stop(self, *names: str) -> None:
        for name in names:
            await self.replicas.pop(name).close()

    async def close(self) -> None:
        await self.stop(*self.replicas)
        await self.shut()

    async def leader(self, *, but: str = "") -> Consensus:
        """Wait for a leader whose name is not `but`, and return it."""
        found: list[Consensus] = []

        def led() -> bool:
            found[:] = [
                replica
                for name, replica in self.replicas.items()
                if replica.is_leader and name != but
            ]
            return bool(found)

        await eventually_async(led)
        return found[0]

    async def write(self, *commands: str) -> None:
        """Propose commands at the current leader until they are acknowledged."""
        for command in commands:
            async with asyncio.timeout(DEADLINE_S):
                while True:
                    leader = await self.leader()
                    try:
                        await leader.propose(command.encode(), 5.0)
                        break
                    except KvorumError as error:
                        if not error.retryable:
                            raise
                        await asyncio.sleep(0.02)

    def other(self, consensus: Consensus) -> str:
        """Return the name of another replica that runs."""
        return next(name for name, each in self.replicas.items() if each is not consensus)


class EmbeddedGroup(Group):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._servers: list[grpc.aio.Server] = []
        self._services: dict[str, RaftService] = {}
        self._addresses: dict[str, str] = {}

    async def open(self) -> None:
        for name in NAMES:
            server = grpc.aio.server(options=SERVER_OPTIONS)
            self._services[name] = RaftService(_TOKEN)
            raft_pb2_grpc.add_RaftServiceServicer_to_server(self._services[name], server)
            self._addresses[name] = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            self._servers.append(server)

    async def make(self, name: str, machine: Kv, settings: dict[str, Any]) -> Consensus:
        others = {peer: self._addresses[peer] for peer in NAMES if peer != name}
        peers = PeerConfig(others, None, (("authorization", f"Bearer {_TOKEN}"),))
        made = EmbeddedSettings(
            "c", "g", name, NAMES,
            tick_s=0.01, heartbeat_s=0.05, quorum_silence_s=0.45,
            election_min_s=0.3, election_max_s=0.6,
        )  # fmt: skip
        made = replace(made, **settings)
        return await backend.start(made, machine, self._folder / name, peers, self._services[name])

    async def shut(self) -> None:
        for server in self._servers:
            await server.stop(None)


class EtcdGroup(Group):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.server = EtcdServer(folder)
        self.endpoints: dict[str, str] = {}

    async def open(self) -> None:
        await self.server.start()

    async def make(self, name: str, machine: Kv, settings: dict[str, Any]) -> Consensus:
        endpoint = self.endpoints.get(name, self.server.endpoint)
        made = EtcdSettings("c", "g", name, NAMES, (endpoint,), lease_s=2, call_s=1.0)
        return await start(replace(made, **settings), machine)

    async def shut(self) -> None:
        self.server.close()
