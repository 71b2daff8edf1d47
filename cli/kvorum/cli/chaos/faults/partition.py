"""Links: carries what nodes say to one another, and holds back what a scenario says.

A node uses the HTTP proxy in `KVORUM_PEER_PROXY`. Each node is started with one of its own,
so that it is known who speaks with whom, and nobody need be root:

    node a ──CONNECT b──▶ proxy of a ──▶ node b

A cut holds back what one node sends to another. As with packets that are dropped, nobody is told,
connections stay open, new ones come to nothing, and what was sent arrives after the end of it.
Clients reach all nodes as ever.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import Final, Self

from kvorum.cli.local.ports import LOOPBACK
from kvorum.core.errors import UnavailableError
from kvorum.v1.proxy import PROXY_VARIABLE

_READ_BYTES: Final = 1 << 18
_HEAD_S: Final = 10.0
_POLL_S: Final = 0.01
_START_S: Final = 10.0
_TAKEN: Final = b"HTTP/1.1 200 OK\r\n\r\n"

Link = tuple[str, str]
"""Who sends, and to whom."""


class PartitionProxy:
    """The proxies of all nodes, in a thread of their own; a context manager.

    Attributes:
        carried: links over which something went.
        held: how often something was held back.

    Args:
        addresses: returns who serves at which host:port.
    """

    def __init__(self, addresses: Callable[[], Mapping[str, str]]) -> None:
        self.carried: set[Link] = set()
        self.held = 0
        self._addresses = addresses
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
            raise UnavailableError("the links between the nodes cannot be carried", field="links")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._loop is not None and self._loop.is_running():
            self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join(_START_S)

    def environment(self, name: str) -> list[str]:
        """Return what the environment of a node must have, as NAME=VALUE.

        Raises:
            UnavailableError: no proxy can be opened for it.
        """
        if self._loop is None:
            raise UnavailableError("the links are not there yet", field="links")
        try:
            opened = asyncio.run_coroutine_threadsafe(self._open(name), self._loop)
            port = opened.result(_START_S)
        except (OSError, TimeoutError) as error:
            raise UnavailableError(f"no proxy for {name}: {error}", field="links") from error
        # The second undoes a `no_proxy` for this machine's own addresses.
        return [f"{PROXY_VARIABLE}=http://{LOOPBACK}:{port}", "no_grpc_proxy="]

    def cut(self, links: Iterable[Link]) -> None:
        """Hold back what goes over some links, too."""
        self._cuts |= frozenset(links)

    def heal(self) -> None:
        """Hold nothing back."""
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
        """Listen for a node, once; return the port."""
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
            address = await _asked_for(reader)
            target = self._addresses().get(address)
            if target is None:
                return
            there, back = (source, target), (target, source)
            if not await self._meet(there, back, reader):
                return
            host, _, port = address.rpartition(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            writers.append(far_writer)
            writer.write(_TAKEN)
            async with asyncio.TaskGroup() as pumps:
                pumps.create_task(self._pump(there, reader, far_writer))
                pumps.create_task(self._pump(back, far_reader, writer))
        except OSError:
            return  # the node is gone, and the caller learns it below
        finally:
            for end in writers:
                end.transport.abort()

    async def _meet(self, there: Link, back: Link, reader: asyncio.StreamReader) -> bool:
        """Wait until a connection can be made; return False if the caller gives it up before."""
        while {there, back} & self._cuts:
            self.held += 1
            if reader.at_eof():
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _pump(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Carry bytes one way; an end or a break is news, too, and held back like bytes."""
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
                break  # whoever was to read is gone
        writer.close()


async def _asked_for(reader: asyncio.StreamReader) -> str:
    """Return the host:port that a caller wants to reach; empty if that isn't what it says."""
    try:
        async with asyncio.timeout(_HEAD_S):
            head = await reader.readuntil(b"\r\n\r\n")
    except (TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return ""
    method, _, rest = head.decode("latin-1").partition(" ")
    return rest.partition(" ")[0] if method == "CONNECT" else ""
