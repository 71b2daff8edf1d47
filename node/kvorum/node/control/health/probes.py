"""Serves the health checks to probes: the standard gRPC health service, and HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Any

import grpc

from kvorum.node.control.health.checks import Checks
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.http.routes import Access, Request, Response, Route
from kvorum.v1.standard_services import HEALTH, HealthRequest, HealthResponse


class GrpcProbes:
    """The service `grpc.health.v1.Health`.

    Each check has a service name. `services` and the empty name are serving until the node drains.
    """

    def __init__(self, services: Sequence[str]) -> None:
        self._services = ("", *services)
        self._is_serving = {"": True}
        self._changed = asyncio.Event()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the service, to add to the node's gRPC server."""
        codec = HealthRequest.FromString, HealthResponse.SerializeToString
        methods = {
            "Check": grpc.unary_unary_rpc_method_handler(self.check, *codec),
            "Watch": grpc.unary_stream_rpc_method_handler(self.watch, *codec),
        }
        return grpc.method_handlers_generic_handler(HEALTH, methods)

    def publish(self, checks: Checks, *, draining: bool) -> None:
        """Set the statuses."""
        is_serving = dict.fromkeys(self._services, not draining) | {
            "liveness": not checks.not_live,
            "readiness": not checks.not_ready,
            "safe-to-stop": not checks.not_safe_to_stop,
        }
        if is_serving != self._is_serving:
            self._is_serving = is_serving
            self._changed.set()
            self._changed = asyncio.Event()

    async def check(self, request: Any, context: Context) -> Any:  # noqa: ANN401  # untyped messages
        """Return a service's status."""
        if request.service not in self._is_serving:
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
        return HealthResponse(status=self._status(request.service))

    async def watch(self, request: Any, context: Context) -> None:  # noqa: ANN401  # likewise
        """Send a service's status, and then its changes."""
        sent = ""
        while True:
            if (status := self._status(request.service)) == sent:
                await self._changed.wait()
            else:
                await context.write(HealthResponse(status=status))
                sent = status

    def _status(self, service: str) -> str:
        if service not in self._is_serving:
            return "SERVICE_UNKNOWN"
        return "SERVING" if self._is_serving[service] else "NOT_SERVING"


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
