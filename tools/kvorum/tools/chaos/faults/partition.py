"""Network partitions between nodes, implemented by HTTP proxies without root.

Each node gets its own proxy through `KVORUM_PEER_PROXY`, which identifies the sender:

    node a ──CONNECT b──▶ proxy of a ──▶ node b

A cut delays one direction of a link. As with dropped packets there is no error: connections stay
open, new ones hang, and pending data arrives after healing. Clients are not affected.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, Self

from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.system.local_peers import Gate
from kvorum.system.proxy import NODE_HEADER, PROXY_VARIABLE
from kvorum.tools.local.ports import LOOPBACK

_READ_BYTES: Final = 1 << 18
_HEAD_S: Final = 10.0
_POLL_S: Final = 0.01
_START_S: Final = 10.0
_TAKEN: Final = b"HTTP/1.1 200 OK\r\n\r\n"

Link = tuple[str, str]
"""Sender and receiver."""


class PartitionProxy:
    """Runs all nodes' proxies on one thread; a context manager.

    Attributes:
        carried: links that have carried data.
        held: how often traffic was delayed.

    Args:
        addresses: returns the node name for each host:port.
    """

    def __init__(self, addresses: Callable[[], Mapping[str, str]]) -> None:
        self.carried: set[Link] = set()
        self.held = 0
        self._addresses = addresses
        self._gate = Gate()
        self._cuts: frozenset[Link] = frozenset()
        self._servers: dict[str, asyncio.Server] = {}
        self._connections: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._run, name="kvorum-links")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._over = asyncio.Event()
        self._serving = threading.Event()

    def __enter__(self) -> Self:
        self._thread.start()
        if not self._serving.wait(_START_S):
            raise UnavailableError("the partition proxy did not start", field="links")
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if self._loop is not None and self._loop.is_running():
            self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join(_START_S)

    def environment(self, name: str) -> list[str]:
        """Return the NAME=VALUE variables that route a node through its proxy.

        Raises:
            UnavailableError: the proxy cannot be opened.
        """
        if self._loop is None:
            raise UnavailableError("the partition proxy is not running", field="links")
        try:
            opened = asyncio.run_coroutine_threadsafe(self._open(name), self._loop)
            port = opened.result(_START_S)
        except (OSError, TimeoutError) as error:
            raise UnavailableError(f"no proxy for {name}: {error}", field="links") from error
        # The second overrides a `no_proxy` that excludes loopback addresses.
        return [f"{PROXY_VARIABLE}=http://{LOOPBACK}:{port}", "no_grpc_proxy="]

    def cut(self, links: Iterable[Link]) -> None:
        """Add links to the cut."""
        self._cuts |= frozenset(links)

    def heal(self) -> None:
        """Remove all cuts."""
        self._cuts = frozenset()

    # ------------------------------------------------------------ in the thread

    def _run(self) -> None:
        asyncio.run(self._serve())

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._serving.set()
        await self._over.wait()
        for server in self._servers.values():
            server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _open(self, name: str) -> int:
        """Start a node's proxy if needed, and return its port."""
        if name not in self._servers:
            accept = partial(self._accept, name)
            self._servers[name] = await asyncio.start_server(accept, LOOPBACK, 0)
        port: int = self._servers[name].sockets[0].getsockname()[1]
        return port

    def _accept(
        self, source: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.get_running_loop().create_task(self._connect(source, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _connect(
        self, source: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        writers = [writer]
        try:
            # The nodes take the proxy's connections for their owner's.
            self._gate.check(writer.get_extra_info("socket"))
            address, named = await _connect_target(reader)
            nodes = self._addresses()
            target = nodes.get(address, named if address.startswith(f"{LOOPBACK}:") else "")
            if target not in nodes.values():
                return
            there, back = (source, target), (target, source)
            if not await self._wait_for_link(there, back, reader):
                return
            host, _, port = address.rpartition(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            writers.append(far_writer)
            writer.write(_TAKEN)
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(self._pump(there, reader, far_writer))
                pumps.create_task(self._pump(back, far_reader, writer))
        except (OSError, KvorumError):
            return  # the node is down, or the caller is refused; abort the connection below
        finally:
            for end in writers:
                end.transport.abort()

    async def _wait_for_link(self, there: Link, back: Link, reader: asyncio.StreamReader) -> bool:
        """Wait until neither direction is cut; return False if the caller disconnects first."""
        while {there, back} & self._cuts:
            self.held += 1
            if reader.at_eof():
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _pump(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one direction; a cut also delays EOF and errors."""
        while True:
            try:
                data = await reader.read(_READ_BYTES)
            except OSError:
                data = b""
            while link in self._cuts:
                self.held += 1
                await asyncio.sleep(_POLL_S)
            if not data:
                break
            self.carried.add(link)
            writer.write(data)
            try:
                await writer.drain()
            except OSError:
                break  # the receiver disconnected
        writer.close()


async def _connect_target(reader: asyncio.StreamReader) -> tuple[str, str]:
    """Return the host:port and the `NODE_HEADER` of a CONNECT request; "" for what is missing."""
    try:
        async with asyncio.timeout(_HEAD_S):
            head = await reader.readuntil(b"\r\n\r\n")
    except (TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return "", ""
    method, _, rest = head.decode("latin-1").partition(" ")
    node = rest.partition(f"\r\n{NODE_HEADER}: ")[2].partition("\r\n")[0]
    return rest.partition(" ")[0] if method == "CONNECT" else "", node
