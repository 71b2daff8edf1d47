"""Serves the health checks to probes: the standard gRPC health service, and HTTP."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Final

from grpc_health.v1 import health, health_pb2

from kvorum.node.control.health.checks import Checks
from kvorum.node.http.routes import Access, Request, Response, Route

_LOG: Final = logging.getLogger(__name__)

NOTIFY_S: Final = 1.0
"""Timeout for notifying the watchers of one service."""

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING


class GrpcProbes:
    """The statuses of `grpc.health.v1.Health`.

    Each check has a service name. `services` and the empty name are serving until the node drains.

    Attributes:
        servicer: to register on the node's gRPC server.
    """

    def __init__(self, services: Sequence[str]) -> None:
        self.servicer = health.aio.HealthServicer()
        self._services = ("", *services)
        self._published: dict[str, bool] = {}

    async def publish(self, checks: Checks, *, draining: bool) -> None:
        """Set the statuses that have changed."""
        wanted = dict.fromkeys(self._services, not draining) | {
            "liveness": not checks.not_live,
            "readiness": not checks.not_ready,
            "safe-to-stop": not checks.not_safe_to_stop,
        }
        changed = [name for name in wanted if self._published.get(name) != wanted[name]]
        if changed:
            await asyncio.gather(*(self._set(name, serving=wanted[name]) for name in changed))

    async def _set(self, name: str, *, serving: bool) -> None:
        try:
            async with asyncio.timeout(NOTIFY_S):
                await self.servicer.set(name, _SERVING if serving else _NOT_SERVING)
            self._published[name] = serving
        except TimeoutError:
            _LOG.warning("health watcher stalled: service=%r", name)


def http_routes(
    checks: Callable[[], Checks], fresh_checks: Callable[[], Awaitable[Checks]]
) -> dict[str, Route]:
    """Return routes that respond with 200 and "ok", or with 503 and one reason per line."""

    async def live(_: Request) -> Response:
        return _response(checks().not_live)

    async def ready(_: Request) -> Response:
        return _response(checks().not_ready)

    async def safe_to_stop(_: Request) -> Response:
        return _response((await fresh_checks()).not_safe_to_stop)

    handlers = {"/livez": live, "/readyz": ready, "/safe-to-stop": safe_to_stop}
    return {path: Route(handler, Access.PUBLIC) for path, handler in handlers.items()}


def _response(reasons: Sequence[str]) -> Response:
    status = HTTPStatus.SERVICE_UNAVAILABLE if reasons else HTTPStatus.OK
    return Response.text("\n".join(reasons or ("ok",)), status)
