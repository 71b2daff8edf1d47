"""The relay gives a container no more than the node's port would give that user."""

import asyncio
import contextlib
import os
from types import SimpleNamespace

import pytest

from kvorum.node.control.rpc.relay import Relay
from kvorum.system import local_peers, machine_paths
from tests.integration.support.settling import eventually_async

STRANGER = 54_321


async def greet(_, writer):
    with contextlib.closing(writer):
        writer.write(b"served")


@pytest.mark.parametrize(
    ("caller", "served_users", "received"),
    [(os.geteuid(), "", b"served"), (STRANGER, "", b""), (STRANGER, str(STRANGER), b"served")],
)
async def test_only_served_users_are_relayed(caller, served_users, received, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    monkeypatch.setattr(machine_paths, "ENGINE_DIRECTORY", tmp_path.relative_to(tmp_path))
    monkeypatch.setattr(local_peers, "_unix_peer", lambda _: caller)
    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        config = SimpleNamespace(served_users=served_users, tls=False)
        relay = Relay(config, f"127.0.0.1:{port}")
        relaying, name = asyncio.create_task(relay.run()), machine_paths.relay_name(port)
        await eventually_async((tmp_path / name).exists)
        reader, writer = await asyncio.open_unix_connection(name)
        with contextlib.closing(writer):
            assert await reader.read() == received
        await eventually_async(lambda: not relay._connections)
        relaying.cancel()
        await asyncio.wait((relaying,))
