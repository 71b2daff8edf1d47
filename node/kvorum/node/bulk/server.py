"""Accepts bulk connections over TCP and a Unix socket, and enforces their timeouts."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import shutil
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, KvorumError, OverloadedError
from kvorum.core.parsing.values import is_loopback_host
from kvorum.core.status.histogram import Histogram
from kvorum.node.bulk.cold_tier import ColdTier, Promoter
from kvorum.node.bulk.connections.connection import ServerConnection
from kvorum.node.bulk.connections.listeners import limit_unsent_bytes, listen
from kvorum.node.bulk.connections.reactor import Reactor
from kvorum.node.bulk.context import ServerContext
from kvorum.node.bulk.copy_threads import CopyThreads
from kvorum.node.bulk.limits import RETRY_AFTER_S, ByteLimit, GrantLimit
from kvorum.node.bulk.requests.calls import CallRelay
from kvorum.node.bulk.requests.strong_put import StrongPutForwarder
from kvorum.node.bulk.role import Role, error_frame
from kvorum.node.bulk.sessions import Sessions
from kvorum.node.bulk.settings import BulkSettings
from kvorum.node.bulk.sharing import ArenaSharing
from kvorum.node.bulk.shm import LeaseBoard
from kvorum.node.engine.events.base import NamespaceId, Records, cached_by_records
from kvorum.node.ipc.data_settings import OneSidedAccess
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.driver import Driver
from kvorum.node.runtime.process import descriptor_limit
from kvorum.node.runtime.tls_checks import node_files
from kvorum.system import cgroups, machine_paths, periodic
from kvorum.system.local_peers import SOCKET_DIRECTORY, Gate
from kvorum.system.tls_files import TlsFiles
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.session import ARENA_HEAD_BYTES
from kvorum.wire.stream import open_stream, tls_context

if TYPE_CHECKING:
    from kvorum.node.bulk.one_sided import ArenaRegistration

_PREFIX: Final = "kvorum-"
_DIRECTORIES_MAX: Final = 1_024
"""Socket directories examined for cleanup per start."""
_CONNECT_S: Final = 1.0
_LOG: Final = logging.getLogger(__name__)

SWEEP_S: Final = 0.25
LEDGER_ENTRIES: Final = 1 << 16
UNIX_SEND_BYTES: Final = 2 << 20
UNSENT_BYTES_MAX: Final = 128 << 10
"""Bytes that wait in a TCP socket for a slow reader. Bytes in flight are not limited."""
_BACKLOG: Final = 512
_PATH_BYTES_MAX: Final = 107
_SEVERAL_TENANTS: Final = (
    "one-sided reads are off: there are several tenants, and share_arena_across_tenants is not set"
)
_NO_DESCRIPTORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


def private_directory(node: str, fallback: str = "") -> str:
    """Create a private socket directory, and remove those left by killed nodes named `node`."""
    try:
        root = Path(tempfile.gettempdir())
    except FileNotFoundError:  # a read-only root file system
        if not fallback:
            raise
        root = Path(fallback).absolute()
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
    for directory in sorted(root.glob(f"{_PREFIX}*"))[:_DIRECTORIES_MAX]:
        if _is_stale(directory, node):
            shutil.rmtree(directory, ignore_errors=True)
    return tempfile.mkdtemp(prefix=_PREFIX, dir=root)  # 0700


def _is_stale(directory: Path, node: str) -> bool:
    """Whether a directory holds only sockets of this node, none of which has a listener."""
    try:
        found = list(directory.iterdir())
        is_ours = bool(found) and all(
            one.is_socket() and one.name.rpartition("-")[0] == node for one in found
        )
    except OSError:
        return False  # owned by another user, or being removed
    return is_ours and not _is_locked(directory)


def _lock(directory: str) -> int:
    """Mark a directory as in use until the returned descriptor is closed.

    A probe cannot tell a socket that is bound but not yet listening from a stale one.
    """
    descriptor = os.open(directory, os.O_RDONLY)
    with contextlib.suppress(OSError):  # the file system has no locks
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    return descriptor


def _is_locked(directory: Path) -> bool:
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        finally:
            os.close(descriptor)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _remove_stale_sockets(path: Path, name: str) -> None:
    """Remove `path`, and the sockets beside it that earlier runs of a node have left."""
    for other in path.parent.glob(f"{name}-*.sock"):
        if other.name.rpartition("-")[0] == name and not _is_served(other):
            other.unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def _link_for_containers(path: Path, name: str) -> None:
    link = machine_paths.ENGINE_DIRECTORY / path.name
    try:
        _remove_stale_sockets(link, name)
        link.hardlink_to(path)
    except OSError as error:
        _LOG.warning("containers get no shared memory: %s: %s", link, error.strerror)


def _is_served(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_CONNECT_S)
        try:
            connection.connect(str(path))
        except ConnectionRefusedError:
            return False
        except OSError:
            return True  # unknown: keep it
    return True


class Endpoints(NamedTuple):
    """Addresses of the bulk plane.

    Attributes:
        tcp_address: `host:port`; empty without TCP.
        unix_path: path of the Unix socket; empty without one.
        tls: whether TCP uses TLS.
    """

    tcp_address: str
    unix_path: str
    tls: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkServices:
    """The other parts of the data process that requests use; None where a node has none.

    Attributes:
        cold_tier: without one, cold blocks are reported as EVICTED.
        promoter: reads cold and compressed blocks.
        on_element_type: see `ServerContext`.
        forwarder: forwards strong-tier writes.
        relay: serves CALL.
        replace_arena: called at most once; see `ArenaReplacement.start`.
    """

    cold_tier: ColdTier | None
    promoter: Promoter | None
    on_element_type: Callable[[NamespaceId, bytes, str], None]
    forwarder: StrongPutForwarder | None
    relay: CallRelay | None
    replace_arena: Callable[[str], None]


class BulkServer:
    """The bulk plane of one node.

    `arena` must be a memory file.

    Attributes:
        tls: the node's certificates, after `start`.
    """

    def __init__(
        self,
        driver: Driver,
        arena: Arena,
        sessions: Sessions,
        role: Role,
        settings: BulkSettings,
        services: BulkServices,
    ) -> None:
        self._driver = driver
        self._arena = arena
        self._sessions = sessions
        self._role = role
        self._settings = settings
        self.tenants = settings.tenants
        self._sharing = ArenaSharing()
        self._services = services
        self._gate = Gate(settings.served_users)
        self._context: ServerContext | None = None
        self.tls: TlsFiles | None = None
        self._registration: ArenaRegistration | None = None
        self._listeners: list[socket.socket] = []
        self._directory: str = ""
        self._directory_lock: int | None = None
        self._path: str = ""
        self._connections: set[ServerConnection] = set()
        self._closed_zone_bytes: Counter[str] = Counter()
        self._sweep: periodic.Job | None = None

    async def start(self) -> Endpoints:
        """Start listening and return the addresses.

        Raises:
            InvalidArgumentError: an address or certificate is unusable.
        """
        settings = self._settings
        loop = asyncio.get_running_loop()
        cpus, arena = cgroups.spare_cpus(), self._arena
        threads = min(settings.io_threads, cpus)
        self._context = ServerContext(
            loop=loop,
            driver=self._driver,
            arena=self._arena,
            sessions=self._sessions,
            role=self._role,
            settings=settings,
            reactor=Reactor(arena.view(0, arena.capacity), arena.file, ARENA_HEAD_BYTES, threads),
            board=self._board() if settings.unix or settings.one_sided_transport else None,
            copy_threads=CopyThreads(loop, cpus or 1),
            cold_tier=self._services.cold_tier,
            promoter=self._services.promoter,
            on_element_type=self._services.on_element_type,
            granted=GrantLimit(settings.grant_limit(self._driver.engine.settings.capacity_bytes)),
            staged=ByteLimit("staging_bytes_max", settings.staging_bytes_max),
        )
        field = "bulk.tls_cert"
        try:
            if settings.tls:
                names = (self._role.name, settings.host)
                self.tls = node_files(settings.tls_cert, settings.tls_key, settings.tls_ca, names)
                tls_context(self.tls.loaded, server_side=True)  # fail now if they are unusable
            field = "bulk.host"
            address = self._listen_tcp() if settings.host else ""
            field = "bulk.unix_dir"
            path = self._listen_unix() if settings.unix else ""
        except InvalidArgumentError:
            await self.close()
            raise
        except (OSError, ValueError) as error:
            await self.close()
            raise InvalidArgumentError(
                f"bulk server cannot listen: {error}", field=field
            ) from error
        if settings.one_sided_transport:
            await self._register_arena(self._context)
        context = self._context
        loop.add_reader(context.reactor.fileno(), context.run_turn, context.poll)
        for listener in self._listeners:
            loop.add_reader(listener.fileno(), self._accept, listener)
        return Endpoints(address, path, settings.tls)

    @property
    def one_sided(self) -> OneSidedAccess | None:
        """What clients need for one-sided reads; None if they are off."""
        return None if self._registration is None else self._registration.access

    def check_tenants(self) -> None:
        """End all direct access to the arena if another tenant has come, or its own has gone.

        This blocks, so that access ends before the node stores a block of another tenant.
        """
        owner = self._sharing.update(self.tenants, _tenants_of(self._driver.engine.namespaces()))
        if owner is None or self._settings.share_arena_across_tenants:
            return
        if self._registration is not None and self.one_sided:
            _LOG.warning(_SEVERAL_TENANTS)
            self._registration.close()
            if self._context is not None:
                self._context.one_sided = False
        self._services.replace_arena(owner)
        # A client unmaps the arena when its new connection does not offer it.
        for connection in [one for one in self._connections if not one.copies]:
            connection.close()

    async def _register_arena(self, context: ServerContext) -> None:
        from kvorum.node.bulk.one_sided import ArenaRegistration  # noqa: PLC0415  # takes memory

        if context.board is None or not self._may_share_arena():
            _LOG.warning(_SEVERAL_TENANTS)
            return
        self._sharing.expose()
        self._registration = ArenaRegistration(self._settings.one_sided_transport)
        await asyncio.to_thread(
            self._registration.open,
            self._arena.view(0, self._arena.capacity),
            context.board.counters,
            loopback=is_loopback_host(self._settings.host),
        )
        context.one_sided = self.one_sided is not None

    def _board(self) -> LeaseBoard:
        """Create the lease board and move the engine's generation counters into it."""
        board = LeaseBoard(self._settings.board_slots, LEDGER_ENTRIES)
        self._driver.engine.publish(board.ledger)
        return board

    async def close(self) -> None:
        """Stop listening and close all connections; return when nothing uses the arena."""
        context = self._context
        for listener in self._listeners:
            if context is not None:
                context.loop.remove_reader(listener.fileno())
            listener.close()
        self._listeners.clear()
        if self._registration is not None:
            await asyncio.to_thread(self._registration.close)
        for connection in list(self._connections):
            connection.close()
        if self._sweep is not None:
            self._sweep.cancel()
            self._sweep = None
        if context is not None:
            if context.background:
                await asyncio.wait(context.background, timeout=self._settings.stall_s)
            context.copy_threads.close()
            context.loop.remove_reader(context.reactor.fileno())
            context.reactor.close()
            await asyncio.sleep(0)  # run the done callbacks of background work
            if context.board is not None:
                self._driver.engine.publish([1])
                context.board.close()
            self._context = None
        self._remove_socket()

    def _remove_socket(self) -> None:
        if self._path:
            Path(self._path).unlink(missing_ok=True)
        if self._directory:
            shutil.rmtree(self._directory, ignore_errors=True)
        if self._directory_lock is not None:
            os.close(self._directory_lock)
            self._directory_lock = None

    def status(self) -> dict[str, int | dict[str, int]]:
        """Return counters and gauges by name; each error count also appears as `errors_<code>`."""
        context = self._context
        if context is None:
            return {}
        errors = {f"errors_{name.lower()}": n for name, n in context.counters.errors.items()}
        counters, channels = context.counters, [one.channel for one in self._connections]
        return (
            counters.as_dict()
            | errors
            | {
                "bytes_in": counters.bytes_in + sum([one.received_bytes for one in channels]),
                "bytes_out": counters.bytes_out + sum([one.sent_bytes for one in channels]),
                "cpu_us": counters.cpu_us + context.reactor.thread_cpu_us,
                "thread_transfers": context.reactor.thread_transfers,
                "granted_bytes": context.granted.held,
                "staged_bytes": context.staged.held,
                "views": 0 if context.board is None else context.board.in_use,
                "calls": 0 if self._services.relay is None else len(self._services.relay),
                "sessions": len(self._sessions),
                "one_sided": int(context.one_sided),
            }
        )

    def zone_bytes(self) -> Counter[str]:
        """Return the bytes exchanged with callers in other zones, by counter name."""
        total = self._closed_zone_bytes.copy()
        for connection in self._connections:
            total.update(connection.zone_bytes())
        return total

    def durations(self) -> dict[str, Histogram]:
        """Return the durations of data requests by operation. A COMMIT counts as a put."""
        timed = {} if self._context is None else self._context.durations
        found = {Opcode(opcode).name.lower(): one for opcode, one in timed.items()}
        if found:
            found["put"] = Histogram.merged((found["put"], found.pop("commit")))
        return found

    def _listen_tcp(self) -> str:
        settings = self._settings
        listeners = listen(settings.host, settings.port, _BACKLOG)
        self._listeners += listeners
        host = f"[{settings.host}]" if ":" in settings.host else settings.host
        return f"{host}:{listeners[0].getsockname()[1]}"

    def _listen_unix(self) -> str:
        directory, name = self._settings.unix_dir, self._role.name[:40]
        if not directory:
            directory = self._directory = private_directory(name, self._settings.fallback_dir)
            self._directory_lock = _lock(directory)
        path = str(Path(directory) / f"{name}-{os.getpid()}.sock")
        if len(path.encode()) > _PATH_BYTES_MAX:
            raise InvalidArgumentError(
                f"Unix socket path is too long: {path}",
                field="bulk.unix_dir",
                limit=f"{_PATH_BYTES_MAX} bytes",
            )
        Path(directory).mkdir(0o755, exist_ok=True)  # /run is empty after a boot
        _remove_stale_sockets(Path(path), name)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._listeners.append(listener)
        listener.bind(path)
        self._path = path
        Path(path).chmod(0o666 if self._settings.unix_for_all else 0o600)
        listener.listen(_BACKLOG)
        if Path(directory) == SOCKET_DIRECTORY and machine_paths.owns_engine_directory():
            _link_for_containers(Path(path), name)
        return path

    def _accept(self, listener: socket.socket) -> None:
        context = self._context
        if context is None:
            return
        try:
            connection, _ = listener.accept()
        except OSError as error:
            if error.errno in _NO_DESCRIPTORS:
                _LOG.warning("cannot accept a connection: %s", error)
                self._pause(context, listener)
            return  # other errors mean that the client already left
        connection.setblocking(False)
        try:
            self._set_up(context, connection)
        except (OSError, ValueError) as error:
            _LOG.debug("connection lost during setup: %s", error)
            connection.close()

    def _pause(self, context: ServerContext, listener: socket.socket) -> None:
        """Stop accepting briefly, because the listener would stay readable and spin the loop."""
        context.loop.remove_reader(listener.fileno())

        def resume() -> None:
            if listener in self._listeners:
                context.loop.add_reader(listener.fileno(), self._accept, listener)

        context.loop.call_later(SWEEP_S, resume)

    def _set_up(self, context: ServerContext, connection: socket.socket) -> None:
        try:
            self._gate.check(connection)
            self._check_room(context)
        except KvorumError as error:
            self._reject(context, connection, error)
            return
        is_unix = connection.family == socket.AF_UNIX
        if is_unix:
            # Unix sockets do not auto-tune, and the default 208 KiB causes five wake-ups per MiB.
            # The kernel caps this at net.core.wmem_max.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BYTES)
        else:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            limit_unsent_bytes(connection, UNSENT_BYTES_MAX)
        tls = None if is_unix or self.tls is None else self.tls.current()
        if is_unix:
            copies = not self._may_share_arena()
            context.counters.arena_shared += not copies
        else:
            copies = tls is not None or self._settings.tcp_copies or self._is_multi_tenant()
        if not copies:
            self._sharing.expose()
        stream = open_stream(connection, tls)
        self._connections.add(
            ServerConnection(
                context,
                stream,
                self._services.forwarder,
                self._services.relay,
                self._closed,
                copies=copies,
            )
        )
        context.counters.accepted += 1
        context.counters.connections += 1
        if self._sweep is None:
            self._sweep = periodic.call_at_tick(SWEEP_S, self._check_timeouts)

    def _may_share_arena(self) -> bool:
        return self._settings.share_arena_across_tenants or not self._is_multi_tenant()

    def _is_multi_tenant(self) -> bool:
        self.check_tenants()
        return self._sharing.is_private

    def _check_room(self, context: ServerContext) -> None:
        limit = min(self._settings.connections_max, descriptor_limit() // 2)
        if len(self._connections) >= limit:
            context.counters.refused += 1
            raise OverloadedError(
                f"too many connections: {limit}",
                field="bulk.connections_max",
                limit=f"{limit} connections",
                retry_after_s=RETRY_AFTER_S,
            )

    def _reject(
        self, context: ServerContext, connection: socket.socket, error: KvorumError
    ) -> None:
        context.counters.failed(error)
        with connection:
            if self.tls is None or connection.family == socket.AF_UNIX:
                connection.send(error_frame(self._role, 0, error, is_fatal=True))

    def _closed(self, connection: ServerConnection) -> None:
        self._connections.discard(connection)
        self._closed_zone_bytes.update(connection.zone_bytes())
        if self._context is not None:
            counters = self._context.counters
            counters.connections -= 1
            counters.bytes_in += connection.channel.received_bytes
            counters.bytes_out += connection.channel.sent_bytes

    def _check_timeouts(self) -> None:
        """Check every connection's timeouts; the timer runs only while there are connections."""
        self._sweep = None
        context = self._context
        if context is None or not self._connections:
            return
        now_s, now_ms = time.monotonic(), context.driver.clock.now_ms()
        before = context.counters.cut_off
        for connection in list(self._connections):
            connection.check(now_s, now_ms)
        if context.counters.cut_off > before:  # one log line per sweep
            _LOG.info(
                "dropped stalled or unauthenticated connections: count=%d",
                context.counters.cut_off - before,
            )
        self._sweep = periodic.call_at_tick(SWEEP_S, self._check_timeouts)


@cached_by_records
def _tenants_of(records: Records) -> frozenset[str]:
    return frozenset(record.id.tenant for record in records)
