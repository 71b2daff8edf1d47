"""BulkPlane: sessions on the bulk planes of all nodes, opened and renewed over gRPC.

It works in the background, on the event loop. A node without a bulk plane is remembered, and asked
again seldom.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import Final, NoReturn

from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.endpoints import choose
from kvorum.client.bulk.nodepool import NodePool
from kvorum.client.bulk.shared import SharedMemory
from kvorum.client.bulk.threads import Threads
from kvorum.client.caller import Caller, request_context
from kvorum.client.security import Tls
from kvorum.client.settings import ClientSettings, Transport
from kvorum.client.view import View
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.placement import Member
from kvorum.v1 import bulk_pb2

ABSENT_S: Final = 30.0
_RETRY_S: Final = 0.25
_TELL_S: Final = 0.02
_RENEW_AT: Final = 0.5
HELLOS_MAX: Final = 16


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
