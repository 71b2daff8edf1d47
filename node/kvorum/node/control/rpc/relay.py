"""Lets containers reach a single host's gRPC server, whose loopback port they cannot see.

gRPC can listen on a Unix socket, but does not tell who has connected to it. So a relay checks the
caller, and copies the bytes. It carries little: lookups and payload use the bulk plane's socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.system import local_peers, machine_paths

_LOG: Final = logging.getLogger(__name__)

_CONNECTIONS_MAX: Final = 256
_READ_BYTES: Final = 1 << 20


class Relay:
    """Forwards a socket in the engines' directory to the server at `address`."""

    def __init__(self, config: NodeConfig, address: str) -> None:
        self._host, self._port = split_address(address)
        self._gate = local_peers.Gate(config.served_users)
        self._connections: set[asyncio.StreamWriter] = set()
        self.is_needed = not config.tls and machine_paths.owns_engine_directory()

    async def run(self) -> NoReturn:
        """Serve until cancelled."""
        path = machine_paths.ENGINE_DIRECTORY / machine_paths.relay_name(self._port)
        with contextlib.ExitStack() as stack:
            try:
                server = await asyncio.start_unix_server(self._serve, path, limit=_READ_BYTES)
                stack.callback(server.close)
                path.chmod(0o666)  # the gate decides
            except OSError as error:
                _LOG.warning("containers cannot reach this node: %s: %s", path, error.strerror)
            stack.callback(self._close_connections)
            while True:
                await asyncio.Event().wait()

    def _close_connections(self) -> None:
        for connection in self._connections:
            connection.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(KvorumError, OSError), contextlib.ExitStack() as stack:
            stack.callback(writer.close)
            self._gate.check(writer.get_extra_info("socket"))
            if len(self._connections) >= _CONNECTIONS_MAX:
                return
            self._connections.add(writer)
            stack.callback(self._connections.discard, writer)
            # While this node is stopping, another user could take its port.
            if (listener := local_peers.find_listener(self._host, self._port)) is None:
                return
            from_server, to_server = await asyncio.open_connection(
                listener.ip, self._port, limit=_READ_BYTES
            )
            await asyncio.gather(_copy(reader, to_server), _copy(from_server, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while (data := await reader.read(_READ_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
