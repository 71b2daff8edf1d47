"""A leaving host: it takes no stores, saves its blocks, and still serves pulls."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn, TypeVar

from kvorum.core.errors import KvorumError
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.host.changes import ChangeFollower
from kvorum.node.ipc.messages import FlushCold, SetDraining
from kvorum.node.nonvoting.follower import NonVotingContext
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

IDLE_S_MAX: Final = 15.0
"""Time without a request for its blocks, after which the active conversations have moved."""
_FLUSH_S_MAX: Final = 3_600.0
_CHECK_S: Final = 0.1
_COUNT_S: Final = 1.0

_RequestT = TypeVar("_RequestT")
_ResponseT = TypeVar("_ResponseT")


class HostDrain:
    """Drains a host from `begin` until it stops. `changes` keeps renewing the lease meanwhile."""

    def __init__(self, node: NonVotingContext, changes: ChangeFollower, drain_s: float) -> None:
        self._lifecycle = node.lifecycle
        self._driver = node.driver
        self._changes = changes
        self._drain_s = drain_s
        self._begun = asyncio.Event()
        self._requested_s = 0.0
        self._is_flushed = False
        self._has_blocks = True
        self._unwritten_blocks = 0

    def tracked(
        self, handler: Callable[[_RequestT, Context], Awaitable[_ResponseT]]
    ) -> Callable[[_RequestT, Context], Awaitable[_ResponseT]]:
        """Return a handler whose successful calls prolong a drain."""

        async def handle(request: _RequestT, context: Context) -> _ResponseT:
            response = await handler(request, context)
            self._requested_s = time.monotonic()
            return response

        return handle

    def begin(self) -> None:
        """Start the drain, unless it has started."""
        self._begun.set()

    def progress(self) -> host_pb2.DrainProgress:
        """Return the part of a leaving host's report that describes the drain."""
        return host_pb2.DrainProgress(
            is_done=bool(self._end_reason()),
            unwritten_blocks=self._unwritten_blocks,
            drain_ms=round(self._drain_s * 1000),
        )

    async def finish(self) -> None:
        """Drain for `drain_s`, or until more time would save no block."""
        self.begin()
        ends_s = time.monotonic() + self._drain_s
        while not (reason := self._end_reason()) and time.monotonic() < ends_s:  # noqa: ASYNC110  # it depends on the time
            await asyncio.sleep(_CHECK_S)
        _LOG.info("host drained: %s", reason or "drain_s has passed")

    def _end_reason(self) -> str:
        if not self._is_flushed:
            return ""
        idle_s = time.monotonic() - self._requested_s
        reasons = {
            "it has no blocks": not self._has_blocks,
            "it has no lease": not self._changes.lease_s,
            "no other host serves": not self._changes.other_hosts,
            f"no block was requested for {IDLE_S_MAX:g} s": idle_s >= IDLE_S_MAX,
        }
        return next(filter(reasons.get, reasons), "")

    async def run(self) -> NoReturn:
        """Wait for `begin`, and then drain until cancelled."""
        await self._begun.wait()
        _LOG.info("host leaving: name=%s", self._lifecycle.identity.member.name)
        await self._count_blocks()
        self._requested_s = time.monotonic()
        self._lifecycle.draining = True
        async with asyncio.TaskGroup() as group:
            group.create_task(self._flush())
            while True:
                await asyncio.sleep(_COUNT_S)
                await self._count_blocks()

    async def _flush(self) -> None:
        try:
            await self._driver.apply(SetDraining(draining=True))
            flush = self._driver.apply(FlushCold(_FLUSH_S_MAX))
            await asyncio.gather(flush, self._changes.send_report())
        except KvorumError as error:
            _LOG.warning("failed to write the remaining blocks to disk: %s", error)
        await self._count_blocks()
        self._is_flushed = True

    async def _count_blocks(self) -> None:
        with contextlib.suppress(KvorumError):  # the node stops if its data process has failed
            status = await self._driver.totals()
            self._has_blocks = status.blocks > 0
            self._unwritten_blocks = status.counters.get("cold_unwritten_blocks", 0)
