"""BulkService: lets callers in to the bulk plane.

A session is a secret of 32 random bytes that stands for the caller's credentials there. The data
process, which serves that plane, gets to know its digest alone.

The filter of a namespace's present blocks on this node, as the API hands it out.
"""

from __future__ import annotations

import hashlib
import secrets
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError, UnauthenticatedError
from kvorum.node.data.settings import Endpoints
from kvorum.node.engine.events import AskFilter, NamespaceId
from kvorum.node.ipc.messages import OpenSession
from kvorum.node.service.context import ServiceContext
from kvorum.node.service.interceptor import Context
from kvorum.v1 import bulk_pb2, bulk_pb2_grpc

SESSION_BYTES: Final = 32
SESSION_MS: Final = 300_000
"""Milliseconds that a session lasts unless it is renewed."""

RENEWED_MAX: Final = 16_384
"""Sessions that are remembered so that they can be renewed; the data process bounds them too."""

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


async def filter_response(
    desk: ServiceContext, namespace: NamespaceId, version: int
) -> bulk_pb2.FilterResponse:
    """Answer with the filter, without its bits if the caller has that version.

    The first question for a namespace starts the building: its answer has no bits yet.

    Raises:
        NamespaceNotFoundError: there is no such namespace.
    """
    view = await desk.driver.tell(AskFilter(namespace, version))
    age_ms = max(desk.driver.clock.now_ms() - view.built_ms, 1) if view.version else 0
    return bulk_pb2.FilterResponse(
        answerer=desk.lifecycle.answerer(),
        version=view.version,
        hashes=view.hashes,
        bits=view.bits,
        built_unix_ms=view.built_ms,
        age_ms=age_ms,
    )


@dataclass(slots=True)
class _SessionTable:
    """Sessions by the digest of their token: the tenant, and Unix milliseconds of their end."""

    sessions: dict[bytes, tuple[str, int]] = field(default_factory=dict)

    def tenant(self, digest: bytes, now_ms: int) -> str | None:
        """Return whose session it is; None for one that is unknown or has ended."""
        tenant, expires_ms = self.sessions.get(digest, (None, 0))
        return tenant if now_ms < expires_ms else None

    def note(self, digest: bytes, tenant: str, expires_ms: int) -> None:
        """Remember a session; the one that was renewed the longest ago is forgotten for it."""
        self.sessions.pop(digest, None)
        if len(self.sessions) >= RENEWED_MAX:
            del self.sessions[next(iter(self.sessions))]
        self.sessions[digest] = (tenant, expires_ms)


class BulkService(bulk_pb2_grpc.BulkServiceServicer):
    """The handlers of `BulkService`.

    Args:
        desk: what the handlers share.
        host: where the caller reaches the bulk plane.
        endpoints: its port and its Unix socket.
    """

    def __init__(self, desk: ServiceContext, host: str, endpoints: Endpoints) -> None:
        self._desk = desk
        self._known = _SessionTable()
        self._endpoints = _endpoints(host, endpoints)
        self._boot_id = _boot_id()

    async def Hello(
        self, request: bulk_pb2.BulkServiceHelloRequest, context: Context
    ) -> bulk_pb2.BulkServiceHelloResponse:
        """Open a session on the bulk plane, or renew one."""
        tenant = self._desk.gatekeeper.tenant(request.context, context)
        response = bulk_pb2.BulkServiceHelloResponse(
            answerer=self._desk.lifecycle.answerer(), boot_id=self._boot_id
        )
        if self._endpoints:
            response.session = await self._session(request.session, tenant)
            response.session_ttl_ms = SESSION_MS
            response.endpoints.extend(self._endpoints)
        return response

    async def Filter(
        self, request: bulk_pb2.FilterRequest, context: Context
    ) -> bulk_pb2.FilterResponse:
        """Hand out the filter of present blocks."""
        namespace = self._desk.gatekeeper.namespace(request.context, request.namespace, context)
        return await filter_response(self._desk, namespace, request.version)

    async def _session(self, shown: bytes, tenant: str) -> bytes:
        """Return the session that was shown, renewed, or a new one if it is not to be had."""
        now_ms = self._desk.driver.clock.now_ms()
        if shown and len(shown) != SESSION_BYTES:
            raise InvalidArgumentError(
                f"session has {len(shown)} bytes", field="session", limit=f"{SESSION_BYTES} bytes"
            )
        owner = self._known.tenant(_digest(shown), now_ms)
        if owner is not None and owner != tenant:
            raise UnauthenticatedError("the session is another tenant's", field="session")
        token = shown if owner is not None else secrets.token_bytes(SESSION_BYTES)
        digest, expires_ms = _digest(token), now_ms + SESSION_MS
        await self._desk.driver.tell(OpenSession(digest, tenant, expires_ms))
        self._known.note(digest, tenant, expires_ms)
        return token


def _digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def _endpoints(host: str, reached: Endpoints) -> list[bulk_pb2.BulkEndpoint]:
    """Return the ways to the bulk plane, the fastest first."""
    ways = []
    if reached.unix_path:
        transport = bulk_pb2.BULK_TRANSPORT_UNIX
        ways.append(bulk_pb2.BulkEndpoint(transport=transport, address=reached.unix_path))
    if reached.port:
        address = f"[{host}]:{reached.port}" if ":" in host else f"{host}:{reached.port}"
        transport = bulk_pb2.BULK_TRANSPORT_TCP
        ways.append(bulk_pb2.BulkEndpoint(transport=transport, address=address, tls=reached.tls))
    return ways


def _boot_id() -> str:
    """Return the name of this machine since its last start; empty where the system has none."""
    try:
        return _BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return ""
