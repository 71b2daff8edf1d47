"""One replica in a process of its own: `python -m tests.integration.consensus.member <JSON>`.

Each input line is a request and each output line a result. `write` prints a line for each command
as soon as it is acknowledged, so the test knows every acknowledgement before a kill.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from kvorum.consensus.embedded.backend import RunningConsensus, start
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.transport.grpc_streams import SERVER_OPTIONS, PeerConfig, RaftService
from kvorum.core.errors import KvorumError
from kvorum.v1 import raft_pb2_grpc
from tests.unit.consensus.embedded.world import Kv


def credentials(folder: Path, name: str) -> tuple[grpc.ServerCredentials, grpc.ChannelCredentials]:
    authority = (folder / "ca.pem").read_bytes()
    key, chain = ((folder / f"{name}.{kind}").read_bytes() for kind in ("key", "pem"))
    server = grpc.ssl_server_credentials([(key, chain)], authority, require_client_auth=True)
    return server, grpc.ssl_channel_credentials(authority, key, chain)


def say(**what: object) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


async def write(consensus: RunningConsensus, prefix: str, count: int) -> None:
    async def one(number: int) -> None:
        key = f"{prefix}-{number}"
        try:
            await consensus.propose(f"{key}=v".encode(), 5.0)
        except KvorumError as error:
            say(refused=key, why=type(error).__name__)
        else:
            say(acknowledged=key)

    await asyncio.gather(*(one(number) for number in range(count)))
    say(done=prefix)


async def main() -> None:
    task: dict[str, Any] = json.loads(sys.argv[1])
    name, addresses, folder = task["node"], task["addresses"], Path(task["folder"])
    as_server, as_client = credentials(folder, name)
    service = RaftService(None)
    server = grpc.aio.server(options=SERVER_OPTIONS)
    raft_pb2_grpc.add_RaftServiceServicer_to_server(service, server)
    server.add_secure_port(addresses[name], as_server)
    await server.start()
    machine = Kv()
    settings = EmbeddedSettings(
        "c", "g", name, tuple(addresses),
        tick_s=0.01, heartbeat_s=0.05, quorum_silence_s=0.45,
        election_min_s=0.3, election_max_s=0.6,
        snapshot_entries=200, keep_entries=20, segment_bytes=20_000, snapshot_log_bytes=40_000,
    )  # fmt: skip
    others = {peer: address for peer, address in addresses.items() if peer != name}
    consensus = await start(
        settings, machine, folder / name, PeerConfig(others, as_client, ()), service
    )
    say(ready=name)
    tasks = set()
    while line := await asyncio.to_thread(sys.stdin.readline):
        order = json.loads(line)
        if order["op"] == "write":
            writing = asyncio.create_task(write(consensus, order["prefix"], order["count"]))
            tasks.add(writing)
        elif order["op"] == "status":
            status = consensus.status()
            say(leads=consensus.is_leader, applied=status.applied_index, halted=status.halted)
        else:
            lost = [key for key in order["keys"] if key not in machine.values]
            say(lost=lost, held=len(machine.values))


if __name__ == "__main__":
    asyncio.run(main())
