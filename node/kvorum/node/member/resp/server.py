"""Listens on the RESP port, and limits and secures its connections."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import socket
import ssl
from typing import Final

from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.http.listener import accept, bind_near, listen
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.resp.buffers import SEND_S_MAX, SMALL_BYTES_MAX, Budgets, Outbox
from kvorum.node.member.resp.keyspace import Keyspace
from kvorum.node.member.resp.session import AUTHENTICATION_S_MAX, Session, Shared
from kvorum.node.runtime.process import descriptor_limit
from kvorum.system.local_peers import Gate
from kvorum.system.tls_files import TlsFiles, TlsMaterial

_LOG: Final = logging.getLogger(__name__)

PORT_OFFSET: Final = 3_000
"""With `resp_port = "auto"`, the RESP port is the gRPC port plus this."""

_BACKLOG: Final = 1_024
_LINGER_S: Final = 1.0


class RespServer:
    """Serves Redis clients between `open` and `close`. With `tls`, it accepts only mutual TLS."""

    def __init__(
        self, config: NodeConfig, node: ServiceContext, keyspace: Keyspace, tls: TlsFiles | None
    ) -> None:
        self._config = config
        self._shared = Shared(node, keyspace, Budgets(), node.admission.stats.resp)
        self._tls = tls
        self._gate = Gate(config.served_users)
        self._listener: socket.socket | None = None
        self._connections: dict[asyncio.Task[None], Session | None] = {}  # oldest first
        self._numbers = itertools.count(1)

    def open(self) -> None:
        """Bind the port, unless it is off. Connections wait until `run` is called.

        Raises:
            UnavailableError: the port cannot be bound.
        """
        config, cluster_map = self._config, self._shared.node.map_store.map
        if config.resp_port == "off":
            return
        host, _ = split_address(config.listen or cluster_map.member(config.name).address)
        if config.resp_port == "auto":
            self._listener = bind_near(config, cluster_map, PORT_OFFSET, "RESP", "resp_port")
        else:
            try:
                self._listener = listen(host, int(config.resp_port))
            except OSError as error:
                raise UnavailableError(
                    f"cannot listen on {host}:{config.resp_port}: {error.strerror}",
                    field="resp_port",
                ) from error
        if self._listener is not None:
            self._listener.listen(_BACKLOG)
            port = self._listener.getsockname()[1]
            _LOG.info("RESP serving: host=%s port=%d tls=%s", host, port, config.tls)

    def close(self) -> None:
        """Release the port. Call it after `run` has ended."""
        if self._listener is not None:
            self._listener.close()

    async def run(self) -> None:
        """Accept connections until cancelled."""
        if self._listener is None:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._shared.keyspace.run())
            while True:
                connection, _ = await accept(self._listener, "RESP")
                refusal = self._refusal(connection)
                if not refusal:
                    self._track(group.create_task(self._serve(connection)), connection)
                    continue
                self._shared.stats.refused_connections += 1
                with connection, contextlib.suppress(OSError):
                    if self._tls is None:
                        connection.send(f"-{refusal}\r\n".encode(errors="replace"))

    def _refusal(self, connection: socket.socket) -> str:
        """Return the error with which a new connection is closed; empty if it is served."""
        try:
            self._gate.check(connection)
        except KvorumError as error:
            return f"DENIED {error}"  # the code of Redis's protected mode
        return "" if self._make_room() else "ERR max number of clients reached"

    def _make_room(self) -> bool:
        """Return whether another connection fits, at the cost of an unauthenticated one."""
        if len(self._connections) < min(self._config.resp_connections_max, descriptor_limit() // 4):
            return True
        for task, session in self._connections.items():
            if session is None or session.tenant is None:
                del self._connections[task]
                task.cancel()
                return True
        return False

    def _track(self, task: asyncio.Task[None], connection: socket.socket) -> None:
        def release(_: object) -> None:
            self._connections.pop(task, None)
            self._shared.stats.connections = len(self._connections)
            connection.close()  # here, because a task may be cancelled before it starts

        self._connections[task] = None
        self._shared.stats.connections = len(self._connections)
        task.add_done_callback(release)

    async def _serve(self, connection: socket.socket) -> None:
        try:
            writer, reader = await self._connect(connection)
            try:
                await self._run_session(reader, writer)
                await _close(reader, writer)
            finally:
                writer.transport.abort()
        except* OSError as errors:  # includes timeouts and TLS errors
            _LOG.debug("RESP connection ended: %r", errors.exceptions[0])
        except* Exception:  # noqa: BLE001  # a bug must not stop the node
            _LOG.exception("RESP connection failed")

    async def _connect(
        self, connection: socket.socket
    ) -> tuple[asyncio.StreamWriter, asyncio.StreamReader]:
        loop = asyncio.get_running_loop()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        reader = asyncio.StreamReader(SMALL_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)
        context = None if self._tls is None else _tls_context(self._tls.loaded)
        async with asyncio.timeout(AUTHENTICATION_S_MAX):
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol, connection.dup(), ssl=context
            )
        return asyncio.StreamWriter(transport, protocol, reader, loop), reader

    async def _run_session(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        outbox = Outbox(writer, self._shared.budgets.replies)
        session = Session(self._shared, next(self._numbers), reader, outbox)
        if (task := asyncio.current_task()) in self._connections:
            self._connections[task] = session
        try:
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(outbox.run())
                await session.run()
                await outbox.drain()
                sending.cancel()
        finally:
            outbox.close()


@functools.lru_cache(maxsize=1)
def _tls_context(material: TlsMaterial) -> ssl.SSLContext:
    return material.context(server_side=True)


async def _close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Close a connection without a reset, which could destroy the last reply."""
    if writer.can_write_eof() and not writer.is_closing():
        writer.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_S):
                while await reader.read(SMALL_BYTES_MAX):
                    pass
    writer.close()
    async with asyncio.timeout(SEND_S_MAX):
        await writer.wait_closed()
