"""Prober: asks doubtful nodes whether they live, so that no caller has to.

It sleeps until a node comes into doubt or a wait is over: a client that does nothing wakes for
nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from kvorum.client.caller import Caller, request_context
from kvorum.core.errors import DeadlineError, KvorumError, UnavailableError
from kvorum.placement import ClusterMap, Member
from kvorum.v1 import cluster_pb2

_TICK_S: Final = 0.02
"""Seconds at least between two looks at the nodes."""
_STALLED_S: Final = 0.1
"""A timeout that is delivered this many seconds late shows that the client was not running."""
_UNKNOWN_S: Final = 0.25
"""Seconds between two looks while a node is in doubt that is no member, or no member is known."""


class Prober:
    """Probes the nodes whose breakers want it.

    Args:
        caller: calls nodes, and knows their health.
        timeout_s: seconds that a probe may take.
        missed: is told of a node that did not answer one.
    """

    def __init__(self, caller: Caller, timeout_s: float, missed: Callable[[Member], None]) -> None:
        self._missed = missed
        self._caller = caller
        self._timeout_s = timeout_s

    async def run(
        self, group: asyncio.TaskGroup, nodes: Callable[[], ClusterMap | None]
    ) -> NoReturn:
        """Probe until cancelled.

        Args:
            group: runs the probes, each node's beside the others'.
            nodes: returns the members as they are known now.
        """
        health, loop = self._caller.health, asyncio.get_running_loop()
        woken = asyncio.Event()
        health.doubt = partial(_wake, loop, woken)
        while True:
            await self._until_due(woken)
            cluster_map = nodes()
            due = set(health.probes_due(time.monotonic()))
            for member in () if cluster_map is None else cluster_map.members:
                if member.name in due:
                    due.remove(member.name)
                    health.of(member.name).breaker.probe_started()
                    group.create_task(self._probe(member))
            await asyncio.sleep(_UNKNOWN_S if due else _TICK_S)

    async def _until_due(self, woken: asyncio.Event) -> None:
        """Wait until a node is to be probed."""
        while True:
            woken.clear()
            left_s = self._caller.health.probe_at() - time.monotonic()
            if left_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if left_s == math.inf else left_s):
                    await woken.wait()

    async def _probe(self, member: Member) -> None:
        health = self._caller.health
        try:
            health.answered(member.name, (await self._request(member)).answerer)
        except KvorumError as error:
            health.probed(member.name, time.monotonic(), answered=False)
            self._missed(member)
            if isinstance(error, DeadlineError | UnavailableError):
                # Its connections may be black holes that no packet will ever end.
                await self._caller.pool.drop(member.address)
        else:
            health.probed(member.name, time.monotonic(), answered=True)

    async def _request(self, member: Member) -> cluster_pb2.GetTopologyResponse:
        """Send a probe; repeat it if it timed out while this process was stalled."""
        while True:
            started = time.monotonic()
            try:
                response = await self._caller.anonymous(
                    member.name,
                    self._caller.link(member).cluster.GetTopology,
                    cluster_pb2.GetTopologyRequest(context=request_context(b"")),
                    self._timeout_s,
                    wait_for_ready=True,
                )
            except DeadlineError:
                if time.monotonic() - started < self._timeout_s + _STALLED_S:
                    raise
            else:
                self._caller.health.of(member.name).observe(time.monotonic() - started)
                return response


def _wake(loop: asyncio.AbstractEventLoop, woken: asyncio.Event) -> None:
    """Wake the prober, in any thread; one whose loop has ended sleeps on."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(woken.set)
