"""Both ends of an IPC channel in one process, connected to a test engine."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from kvorum.node.engine.events.base import Effect
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.messages import GetStatus
from kvorum.node.ipc.server import Handlers, IpcServer
from tests.unit.node.fake_node import FakeNode, fake_node


@dataclass(slots=True)
class Connected:
    """A test engine, both ends of its IPC channel, and the effects that were received."""

    made: FakeNode
    server: IpcServer
    driver: RemoteDriver
    effects: list[Effect] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)


@asynccontextmanager
async def connected(handlers: Handlers | None = None) -> AsyncIterator[Connected]:
    """Connect both ends until the end of the context."""
    made = fake_node()
    own: Handlers = {GetStatus: lambda _: made.driver.engine.status(), **(handlers or {})}
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    driver = RemoteDriver(made.arena, made.driver.clock)
    server = IpcServer(made.driver, own)
    one = Connected(made, server, driver)
    made.driver.on_effect = server.push  # type: ignore[assignment]  # the engine here has no tiers
    driver.on_effect = one.effects.append
    driver.on_lost = one.lost.append
    await loop.create_unix_connection(lambda: server, sock=far)
    await loop.create_unix_connection(lambda: driver, sock=near)
    try:
        yield one
    finally:
        driver.close()
        async with asyncio.timeout(10):
            await server.closed
            await driver.closed.wait()
