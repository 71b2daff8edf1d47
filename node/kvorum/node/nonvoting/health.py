"""The gRPC health service of an edge or a host node, which costs nothing without callers."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NoReturn

from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvorum.node.control.health.checks import Checks
from kvorum.node.control.health.probes import GrpcProbes
from kvorum.node.control.rpc.interceptor import Context

_WATCH_S: Final = 0.1


class HealthService(health_pb2_grpc.HealthServicer):
    """Evaluates `checks` for each `Check`, and regularly while a `Watch` is open."""

    def __init__(self, checks: Callable[[], Checks]) -> None:
        self._checks = checks
        self._checked = GrpcProbes(())  # separate, so that a stalled watcher delays no probe
        self._watched = GrpcProbes(())
        self._watchers = 0
        self._is_watched = asyncio.Event()

    async def Check(
        self, request: health_pb2.HealthCheckRequest, context: Context
    ) -> health_pb2.HealthCheckResponse:
        """Return a service's current status."""
        await self._publish(self._checked)
        return await self._checked.servicer.Check(request, context)

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Context) -> None:
        """Send a service's status, and then its changes."""
        await self._publish(self._watched)
        self._watchers += 1
        self._is_watched.set()
        try:
            await self._watched.servicer.Watch(request, context)
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._is_watched.clear()

    async def run(self) -> NoReturn:
        """Send the watchers their changes until cancelled."""
        while True:
            await self._is_watched.wait()
            await asyncio.sleep(_WATCH_S)
            await self._publish(self._watched)

    async def _publish(self, probes: GrpcProbes) -> None:
        await probes.publish(self._checks(), draining=False)
