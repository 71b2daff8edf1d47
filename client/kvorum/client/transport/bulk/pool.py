"""BulkPlane: sessions on the bulk planes of all nodes, opened and renewed over gRPC.

It works in the background, on the event loop. A node without a bulk plane is remembered, and asked
again seldom.

NodePool: the channels to one node's bulk plane, bounded, for any thread.

Threads: where the event loop has its channels used, since they block.

A node that hangs keeps the threads that speak with it. It must keep neither their callers, who may
have their answer from another replica by then, nor all of the threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, NoReturn, TypeVar
from weakref import WeakValueDictionary

from kvorum.client.cluster.metadata import View
from kvorum.client.security import Tls
from kvorum.client.settings import ClientSettings, Transport
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.endpoints import Endpoint, choose
from kvorum.client.transport.bulk.shm import SharedMemory
from kvorum.client.transport.bulk.stream import Patience
from kvorum.client.transport.rpc import (
    Caller,
    clear_tracebacks,
    raise_if_cancelled,
    request_context,
)
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.placement import Member
from kvorum.v1 import bulk_pb2
from kvorum.v1.bulk import ViewLease

_LOG: Final = logging.getLogger(__name__)

TOKEN_NONE: Final = b""
OVER_MAX: Final = 32
"""Views that are over, of one channel, before the node is told at once."""
T = TypeVar("T")

TRANSFERS_MAX: Final = 16
ASKERS_MAX: Final = 64
"""Threads for questions; one is started only when all others are taken."""
NODE_ASKERS_MAX: Final = 4
"""Those of them that one node may take."""
ABSENT_S: Final = 30.0
_RETRY_S: Final = 0.25
_TELL_S: Final = 0.02
_RENEW_AT: Final = 0.5
HELLOS_MAX: Final = 16


class NodePool:
    """Channels to one node, made when they are needed and kept for the next who needs one.

    Attributes:
        node: name of the node.
        ask_at: when to say hello to the node next, in seconds of the monotonic clock.
        failures: times in a row that this was in vain.
        asking: whether that is being done now.
        telling: whether `flush` will be called soon.
        ready: whether a channel could be made under this session.

    Args:
        node: name of the node.
        channels_max: channels, those in use included.
        stale: is called, in any thread, when the session should be opened anew.
        soon: is called, in any thread, to have `flush` called soon; False if that cannot be.
        poll_s: see `Stream`.
    """

    def __init__(
        self,
        node: str,
        channels_max: int,
        stale: Callable[[NodePool], None],
        soon: Callable[[NodePool], bool] = lambda _: False,
        poll_s: float = 0.0,
    ) -> None:
        self.node = node
        self.ask_at = 0.0
        self.failures = 0
        self.asking = False
        self.telling = False
        self._channels_max = channels_max
        self._stale = stale
        self._soon = soon
        self._poll_s = poll_s
        self._lock = threading.Lock()
        self._token = TOKEN_NONE
        self._map_digest = b""
        self._expires_at = 0.0
        self._ways: tuple[Endpoint, ...] = ()
        self._idle: list[Channel] = []
        self._used: set[Channel] = set()
        self._making = 0
        self._shared: SharedMemory | None = None
        self._closed = False
        self._warned = False
        self.ready = False

    @property
    def token(self) -> bytes:
        """The session; empty without one."""
        return self._token

    def prove(self, end: float, stall_s: float) -> bool:
        """Make a first channel, so that no caller waits in vain; return whether that went well."""
        with self._lock:
            self.ready = self.ready or bool(self._idle or self._used)
        channel = self.acquire(end, stall_s)
        if channel is not None:
            self.ready = True
            self.give_back(channel)
        return self.ready

    def opened(
        self, token: bytes, expires_at: float, ways: Sequence[Endpoint], map_digest: bytes
    ) -> None:
        """Take a session that the node opened or renewed, and where it can be used."""
        with self._lock:
            self._token, self._expires_at, self._map_digest = token, expires_at, map_digest
            self._ways = tuple(ways)

    def acquire(self, end: float, stall_s: float) -> Channel | None:
        """Return a channel for the caller alone; `give_back` must follow.

        Returns None if there is none to be had: no session, too many in use, or the node cannot be
        reached that way.

        Args:
            end: when the caller's time is over, in seconds of the monotonic clock.
            stall_s: seconds that the node may take to answer a new connection.
        """
        while self._idle:
            with self._lock:
                if not self._idle:
                    break
                channel = self._idle.pop()
                self._used.add(channel)
            if channel.stream.idle() or channel.catch_up():
                return channel
            self._discard(channel)  # the node closed it, or said what nobody asked for
        with self._lock:
            count = len(self._used) + len(self._idle) + self._making
            ways, token, shared = self._ways, self._token, self._shared
            ready = token and ways and time.monotonic() < self._expires_at and not self._closed
            if not ready or count >= self._channels_max:
                return None
            self._making += 1
        try:
            return self._make(ways, token, shared, Patience(end, stall_s))
        finally:
            with self._lock:
                self._making -= 1

    def give_back(self, channel: Channel) -> None:
        """Take a channel back; one that failed is closed."""
        with self._lock:
            kept = channel.stream.open and not self._closed
            if kept:
                self._used.discard(channel)
                self._idle.append(channel)
        if not kept:
            self._discard(channel)
        elif channel.over:
            self._tell(channel)

    def shares(self, memory: SharedMemory) -> bool:
        """Return whether memory is that of the node's present life, as far as its channels know.

        A node that ended changes no entry of its board any more, so nobody heard there of blocks
        that were deleted since.
        """
        with self._lock:
            if memory is not self._shared:
                return False
            return bool(self._used) or bool(self._idle and self._idle[-1].stream.idle())

    def release(self, channel: Channel, leases: Sequence[ViewLease]) -> None:
        """End views that a channel opened, with its next request or soon; for any thread."""
        channel.over.extend(leases)
        if channel.open:  # or it is closed, and its views with it
            self._tell(channel)

    def _tell(self, channel: Channel) -> None:
        """See to it that the node hears soon of the views that are over."""
        if len(channel.over) >= OVER_MAX or not self._soon(self):
            self.flush()

    def flush(self) -> None:
        """Tell the node of all views that are over, on channels that nobody uses."""
        while True:
            with self._lock:
                channel = next((channel for channel in self._idle if channel.over), None)
                if channel is None:
                    return  # whoever uses one sends them along, or gives it back
                self._idle.remove(channel)
                self._used.add(channel)
            channel.flush()
            with self._lock:
                kept = channel.open and not self._closed
                if kept:
                    self._used.discard(channel)
                    self._idle.append(channel)
            if not kept:
                self._discard(channel)

    def close(self) -> None:
        """Close every channel; what others have under way fails at once."""
        with self._lock:
            self._closed = True
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
            used = list(self._used)
        for channel in idle:
            channel.discard()
        for channel in used:
            channel.give_up()

    def forget(self) -> None:
        """The session is of no use any more: a new one has to be opened."""
        with self._lock:
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
        for channel in idle:
            channel.discard()
        self._stale(self)

    def unmap(self) -> None:
        """Let go of the node's shared memory, unless a channel to it lives.

        The arena of a node that ended stays in the machine's memory as long as anybody maps it, and
        its successor needs that room. The last one frees it, which takes long: not for a caller.
        """
        with self._lock:
            if self._used or any(channel.catch_up() for channel in self._idle):
                return
            idle, self._idle = self._idle, []
            shared, self._shared = self._shared, None
        for channel in idle:
            channel.discard()
        del shared  # only here, without the lock

    def _make(
        self,
        ways: Sequence[Endpoint],
        token: bytes,
        shared: SharedMemory | None,
        patience: Patience,
    ) -> Channel | None:
        for way in ways:
            try:
                channel = Channel.connect(
                    way, self.node, token, self._map_digest, patience, shared, poll_s=self._poll_s
                )
            except KvorumError as error:
                self._log_failure(error)
                continue  # try the next endpoint; gRPC is the fallback
            with self._lock:
                self._shared = channel.shared or self._shared
                if not self._closed:
                    self._used.add(channel)
                    return channel
            channel.discard()
            return None
        if time.monotonic() >= patience.end and (self._used or self._idle):
            self._stale(self)  # the caller was short of time, which says nothing of other channels
        else:
            self.forget()
        return None

    def _log_failure(self, error: KvorumError) -> None:
        """Warn once about a TLS failure: gRPC may still work, so nothing else would report it."""
        cause = error.__cause__
        is_tls = isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError)
        level = logging.WARNING if is_tls and not self._warned else logging.DEBUG
        self._warned |= is_tls
        _LOG.log(level, "bulk connection failed, using a fallback: node=%s: %s", self.node, error)

    def _discard(self, channel: Channel) -> None:
        with self._lock:
            self._used.discard(channel)
        channel.discard()


class Grip:
    """The channel of one transfer, by which another thread ends that one and no later one."""

    __slots__ = ("_channel", "_given_up", "_has_begun", "_lock")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channel: Channel | None = None
        self._has_begun = self._given_up = False

    def use(self, channel: Channel, transfer: Callable[[Channel], T]) -> T | None:
        """Carry the transfer out; None if it was given up before."""
        with self._lock:
            if self._given_up:
                return None
            self._channel, self._has_begun = channel, True
        try:
            return transfer(channel)
        finally:
            with self._lock:
                self._channel = None

    def give_up(self) -> bool:
        """End the transfer at once; return whether it had begun. If not, it never will."""
        with self._lock:
            self._given_up = True
            if self._channel is not None:
                self._channel.give_up()
            return self._has_begun


class Threads:
    """The threads of one client, for its event loop."""

    def __init__(self) -> None:
        self._transfers = ThreadPoolExecutor(TRANSFERS_MAX, thread_name_prefix="kvorum-bulk")
        self._askers = ThreadPoolExecutor(ASKERS_MAX, thread_name_prefix="kvorum-ask")
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()
        self._closed = False

    async def work(self, task: Callable[[], T], grip: Grip | None = None) -> T:
        """Run a task that uses the caller's memory.

        Cancelled, however often, it waits until that memory is the caller's again.

        Args:
            task: what to run.
            grip: under which alone the task uses that memory; it is given up at a cancellation.

        Raises:
            UnavailableError: the client is closed.
        """
        self._check_open()
        queued = self._transfers.submit(task)
        running = asyncio.wrap_future(queued)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            if running.cancelled():  # by `close`
                raise_if_cancelled()
                self._check_open()
            queued.cancel()
            running.add_done_callback(_heard)
            has_begun = grip is None or grip.give_up()
            while has_begun and not running.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait((running,))
            raise

    async def ask(self, node: str, question: Callable[[], T]) -> T:
        """Put a brief question to a node, never behind transfers.

        Cancelled, it leaves the question to end by itself, which saves the channel.

        Raises:
            UnavailableError: the client is closed.
        """
        turns = self._turns.setdefault(node, asyncio.Semaphore(NODE_ASKERS_MAX))
        await turns.acquire()
        if self._closed:
            turns.release()  # the next in line has to hear of it, too
        self._check_open()
        running = asyncio.wrap_future(self._askers.submit(question))
        running.add_done_callback(lambda _: turns.release())
        running.add_done_callback(_heard)
        return await asyncio.shield(running)

    def aside(self, chore: Callable[[], None]) -> None:
        """Have something done that nobody waits for, unless the client is closed."""
        if not self._closed:
            self._askers.submit(chore)

    def close(self) -> None:
        """Begin nothing more; threads end with their tasks."""
        self._closed = True
        self._transfers.shutdown(wait=False, cancel_futures=True)
        self._askers.shutdown(wait=False)  # questions that wait find no channel

    def _check_open(self) -> None:
        if self._closed:
            raise UnavailableError("the client was closed during the call")


def _heard(done: asyncio.Future[Any]) -> None:
    """Keep the loop from logging a failure whose caller has gone on without it."""
    if not done.cancelled():
        clear_tracebacks(done.exception())


class BulkPlane:
    """The bulk planes of all nodes.

    Attributes:
        enabled: whether anything but gRPC may be used for blocks of the eventual tier; False for
            a namespace of the strong one.
        stall_s: seconds without progress after which a node counts as hung.
        closed: whether the client was closed.
        threads: use the channels for the event loop.

    Args:
        caller: calls nodes over gRPC.
        settings: which ways to take, and bounds.
        tls: certificates; None for plain text.
        loopback_only: whether sessions must not travel to other machines in plain text.
    """

    def __init__(
        self, caller: Caller, settings: ClientSettings, tls: Tls | None, *, loopback_only: bool
    ) -> None:
        self.enabled = settings.transport != Transport.GRPC
        self.stall_s = settings.stall_s
        self._caller = caller
        self._settings = settings
        self._transport = Transport(settings.transport)
        self._tls = tls
        self._loopback_only = loopback_only
        self._pools: dict[tuple[str, str], NodePool] = {}
        self._members: dict[tuple[str, str], Member] = {}
        self._map_digest = b""
        self._wanted = asyncio.Event()
        self._settled = asyncio.Event()
        self._hellos = asyncio.Semaphore(HELLOS_MAX)
        self._loop: asyncio.AbstractEventLoop | None = None
        self.closed = False
        self.threads = Threads()

    # ------------------------------------------------------------ for any thread

    def pool(self, member: Member) -> NodePool | None:
        """Return the channels to a node; None if it is not known to have a bulk plane."""
        return self._ready(member) if self.enabled else None

    def shares(self, member: Member, memory: SharedMemory) -> bool:
        """Return whether memory is that of the node's present life; see `NodePool.shares`."""
        pool = self.pool(member)
        return pool is not None and pool.shares(memory)

    def may_stage(self, member: Member) -> bool:
        """Return whether stores on the strong tier may be staged in a node's memory."""
        return self._ready(member) is not None

    def acquire_stage(self, member: Member, end: float) -> Channel | None:
        """Return a channel for stores on the strong tier, as `acquire`."""
        pool = self._ready(member)
        return pool.acquire(end, self.stall_s) if pool is not None else None

    def _ready(self, member: Member) -> NodePool | None:
        pool = self._pools.get((member.name, member.address))
        return pool if pool is not None and pool.ready else None

    def acquire(self, member: Member, end: float) -> Channel | None:
        """Return a channel to a node for the caller alone; `give_back` must follow.

        Returns None if there is none to be had; then gRPC has to do.
        """
        pool = self.pool(member)
        return pool.acquire(end, self.stall_s) if pool is not None else None

    def give_back(self, member: Member, channel: Channel) -> None:
        """Take a channel back; one that failed is closed."""
        pool = self._pools.get((member.name, member.address))
        if pool is None:
            channel.close()
        else:
            pool.give_back(channel)

    def forget(self, member: Member) -> None:
        """A node does not know the session any more: open another one soon."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None:
            pool.forget()

    def _stale(self, pool: NodePool) -> None:
        """A session has to be opened anew; called in any thread."""
        pool.ask_at = min(pool.ask_at, time.monotonic() + _RETRY_S)
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._wanted.set)

    def _soon(self, pool: NodePool) -> bool:
        """Have a node told of views that are over; called in any thread.

        Mostly the next request tells it before, and spares both sides a wake-up.
        """
        if pool.telling:
            return True
        if self._loop is None or self.closed:
            return False
        pool.telling = True
        try:
            self._loop.call_soon_threadsafe(self._loop.call_later, _TELL_S, self._tell, pool)
        except RuntimeError:  # the loop ended meanwhile
            pool.telling = False
        return pool.telling

    # ------------------------------------------------------------ on the event loop

    def _tell(self, pool: NodePool) -> None:
        pool.telling = False
        self.threads.aside(pool.flush)

    def missed(self, member: Member) -> None:
        """A node did not answer: if it has ended, let go of its memory."""
        pool = self._pools.get((member.name, member.address))
        if pool is not None:
            self.threads.aside(pool.unmap)

    def adopt(self, view: View) -> None:
        """Take the members that there are now.

        Blocks of the strong tier travel by gRPC, but for stores at a node on this machine: they may
        be staged in shared memory.
        """
        if view.strong:
            self.enabled = False
            self._settled.set()
            if self._transport not in (Transport.AUTO, Transport.SHM):
                return
            self._transport = Transport.SHM
        elif not self.enabled:
            return
        members = {(member.name, member.address): member for member in view.map.members}
        for key in self._pools.keys() - members.keys():
            self._pools.pop(key).close()
        for key, member in members.items():
            if key not in self._pools:
                most = self._settings.bulk_channels_per_node
                poll_s = self._settings.poll_s
                self._pools[key] = NodePool(member.name, most, self._stale, self._soon, poll_s)
        self._members = members
        if view.map_digest != self._map_digest:
            self._map_digest = view.map_digest
            for pool in self._pools.values():
                pool.ask_at = 0.0
        self._wanted.set()

    async def settle(self, timeout_s: float) -> None:
        """Wait until every node was asked once, or until the time is over."""
        if self.enabled:
            try:
                async with asyncio.timeout(timeout_s):
                    await self._settled.wait()
            except TimeoutError:
                return

    async def run(self) -> NoReturn:
        """Open and renew sessions until cancelled."""
        self._loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                self._wanted.clear()
                now = time.monotonic()
                for key, pool in self._pools.items():
                    if pool.ask_at <= now and not pool.asking:
                        pool.asking = True
                        group.create_task(self._open(pool, self._members[key]))
                await self._pause()

    async def _pause(self) -> None:
        """Wait until a node is to be asked again, or somebody wants that at once."""
        times = [pool.ask_at for pool in self._pools.values() if not pool.asking]
        wait_s = max(min(times) - time.monotonic(), 0.0) if times else None
        try:
            async with asyncio.timeout(wait_s):
                await self._wanted.wait()
        except TimeoutError:
            return

    async def _open(self, pool: NodePool, member: Member) -> None:
        try:
            async with self._hellos:
                await self._hello(pool, member)
        except KvorumError:
            # Transfers go over gRPC meanwhile; those calls say what is the matter.
            self._absent(pool)
        finally:
            pool.asking = False
            if not any(other.asking for other in self._pools.values()):
                self._settled.set()
            self._wanted.set()

    async def _hello(self, pool: NodePool, member: Member) -> None:
        request = bulk_pb2.BulkServiceHelloRequest(
            context=request_context(self._map_digest), session=pool.token
        )
        asked_at = time.monotonic()
        answer = await self._caller.anonymous(
            member.name,
            self._caller.link(member).bulk.Hello,
            request,
            self._settings.probe_timeout_s,
        )
        self._caller.health.of(member.name).observe(time.monotonic() - asked_at)
        ways = choose(answer, member, self._transport, self._tls, loopback_only=self._loopback_only)
        if len(answer.session) != limits.SESSION_TOKEN_BYTES or not ways:
            self._absent(pool)
            return
        ttl_s = answer.session_ttl_ms / 1000
        pool.opened(answer.session, asked_at + ttl_s, ways, self._map_digest)
        end = time.monotonic() + self._settings.probe_timeout_s
        if await self.threads.work(lambda: pool.prove(end, self.stall_s)):
            pool.failures = 0
            pool.ask_at = asked_at + max(ttl_s * _RENEW_AT, _RETRY_S)
        else:
            self._absent(pool)

    def _absent(self, pool: NodePool) -> None:
        """A node has no bulk plane, or none that can be reached: ask again, less and less often."""
        wait_s = min(_RETRY_S * 2**pool.failures, ABSENT_S)
        pool.failures = min(pool.failures + 1, 16)
        pool.ask_at = time.monotonic() + wait_s * random.uniform(0.8, 1.2)  # noqa: S311  # jitter
        self.threads.aside(pool.unmap)

    def close(self) -> None:
        """Close every channel; transfers under way fail at once."""
        self.closed = True
        for pool in self._pools.values():
            pool.close()
        self._pools.clear()
        self.threads.close()


class Lines(NamedTuple):
    """The ways to nodes: gRPC, and the bulk plane where a node has it."""

    caller: Caller
    plane: BulkPlane
