"""Distinguishes a hung node from a slow one while a request waits for it.

A request that has made no progress for `CHECK_S`, and has another replica to use, makes the client
ping the node. A node that responds is slow, and the request keeps waiting. One that sends nothing
within `hedge_max_s` is hung: it becomes suspect, and waiting requests are abandoned. Its circuit
breaker then opens or closes as usual.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Final

from kvorum.client.transport.rpc import RpcClient
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.placement.topology import Member
from kvorum.v1 import cluster_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.stream import CHECK_S
from kvorum.wire.timers import SharedTimer

_CLIENT_STALL_S: Final = 0.1
"""A timeout that is delivered this many seconds late shows that the client was not running."""


async def ignores_ping(rpc: RpcClient, member: Member, timeout_s: float) -> bool:
    """Return whether a ping timed out although this process was running."""
    request, start = cluster_pb2.GetTopologyRequest(context=request_context(b"")), time.monotonic()
    try:
        method = rpc.link(member).cluster.GetTopology
        await rpc.unary_untracked(member.name, method, request, timeout_s)
    except KvorumError as error:
        is_late = time.monotonic() - start >= timeout_s + _CLIENT_STALL_S
        return isinstance(error, DeadlineError) and not is_late
    return False


@dataclass(slots=True, eq=False)
class _Watch:
    """A request that waits for `member`. `scope` cancels it; None if it must not be abandoned."""

    timer: SharedTimer[_Watch]
    member: Member
    replicas: Sequence[Member]
    scope: asyncio.Timeout | None
    has_progressed: bool = False

    def progress(self) -> None:
        """Report that the request has made progress."""
        self.has_progressed = True

    async def __aenter__(self) -> Callable[[], None]:
        if self.scope is not None:
            await self.scope.__aenter__()
        self.timer.add(self, asyncio.get_running_loop().time() + CHECK_S)
        return self.progress

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.timer.discard(self)
        if self.scope is not None:
            try:
                await self.scope.__aexit__(kind, error, trace)
            except TimeoutError:
                raise hung_error(self.member) from None


class HangDetector:
    """Pings the nodes that requests wait for, each at most once per `timeout_s`.

    `call_soon` runs a callback on the event loop and is callable from any thread.
    """

    def __init__(
        self, rpc: RpcClient, timeout_s: float, call_soon: Callable[[Callable[[], None]], None]
    ) -> None:
        self._rpc = rpc
        self._health = rpc.health
        self._timeout_s = timeout_s
        self._call_soon = call_soon
        self._pings: dict[str, asyncio.Task[None]] = {}
        self._watches = SharedTimer(self._check_watch)

    def hung_last(self, replicas: Iterable[Member]) -> list[Member]:
        """Return the replicas in the given order, but hung ones last."""
        return sorted(replicas, key=lambda member: self._health.of(member.name).hung)

    def checker(
        self, member: Member, replicas: Sequence[Member], *, strong: bool = False
    ) -> Callable[[], bool] | None:
        """Return `Timeouts.is_hung` for a transfer with one of `replicas`; None if it is alone.

        A `strong` write cannot be repeated elsewhere, so it waits until the breaker opens.
        """
        return partial(self._check, member, replicas, strong=strong) if len(replicas) > 1 else None

    def _check(self, member: Member, replicas: Sequence[Member], *, strong: bool) -> bool:
        if not self._has_alternative(member, replicas):
            return False
        self._call_soon(lambda: self.ping(member))
        node = self._health.of(member.name)
        return not node.breaker.allows if strong else node.hung

    def watch(self, member: Member, replicas: Sequence[Member], *, abandon: bool = True) -> _Watch:
        """Return a context that cancels its body if `member` hangs; it yields `_Watch.progress`.

        Without `abandon`, the node is only pinged. If its breaker then opens, its channels are
        closed, which ends the request.

        Raises:
            DeadlineError: the node is hung and another of `replicas` is not.
        """
        return _Watch(self._watches, member, replicas, asyncio.timeout(None) if abandon else None)

    def _check_watch(self, watch: _Watch) -> None:
        now_s = asyncio.get_running_loop().time()
        if not watch.has_progressed and self._has_alternative(watch.member, watch.replicas):
            if watch.scope is not None and self._health.of(watch.member.name).hung:
                watch.scope.reschedule(now_s)
                return
            self.ping(watch.member)
        watch.has_progressed = False
        self._watches.add(watch, now_s + CHECK_S)

    def ping(self, member: Member) -> None:
        """Ping a node in the background, unless it is known to be hung or was just pinged."""
        if member.name not in self._pings and not self._health.of(member.name).hung:
            task = self._pings[member.name] = asyncio.create_task(self._ping(member))
            task.add_done_callback(lambda _: self._pings.pop(member.name))

    async def close(self) -> None:
        """Cancel the pings in flight."""
        await cancel_all(self._pings.values())

    async def _ping(self, member: Member) -> None:
        node = self._health.of(member.name)
        responses = node.responses, node.lookups.count
        if not await ignores_ping(self._rpc, member, self._timeout_s + 2 * node.round_trip_s):
            await asyncio.sleep(self._timeout_s)
        elif responses == (node.responses, node.lookups.count):  # otherwise it is only overloaded
            self._health.record_silence(member.name)

    def _has_alternative(self, member: Member, replicas: Sequence[Member]) -> bool:
        others = (one.name for one in replicas if one.name != member.name)
        return any(not self._health.of(name).hung for name in others)


def hung_error(member: Member) -> DeadlineError:
    """Return the error of a request that was abandoned because its node is hung."""
    return DeadlineError(f"{member.name} is not responding")


async def cancel_all(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Cancel tasks and wait until they have ended."""
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running)
