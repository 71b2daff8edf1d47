"""The gRPC health service of an edge or a host node, which costs nothing without callers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, NoReturn

from kvorum.node.control.health.checks import Checks
from kvorum.node.control.health.probes import GrpcProbes
from kvorum.node.control.rpc.interceptor import Context

_WATCH_S: Final = 0.1


class HealthService(GrpcProbes):
    """Evaluates `checks` for each `Check`, and regularly while a `Watch` is open."""

    def __init__(self, checks: Callable[[], Checks]) -> None:
        super().__init__(())
        self._checks = checks
        self._watchers = 0
        self._is_watched = asyncio.Event()

    async def check(self, request: Any, context: Context) -> Any:  # noqa: ANN401  # untyped messages
        """Return a service's current status."""
        self._evaluate()
        return await super().check(request, context)

    async def watch(self, request: Any, context: Context) -> None:  # noqa: ANN401  # likewise
        """Send a service's status, and then its changes."""
        self._evaluate()
        self._watchers += 1
        self._is_watched.set()
        try:
            await super().watch(request, context)
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._is_watched.clear()

    async def run(self) -> NoReturn:
        """Send the watchers their changes until cancelled."""
        while True:
            await self._is_watched.wait()
            await asyncio.sleep(_WATCH_S)
            self._evaluate()

    def _evaluate(self) -> None:
        self.publish(self._checks(), draining=False)
