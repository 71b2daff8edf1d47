"""`BulkService`: issues sessions for the bulk plane, serves Bloom filters and takes tallies.

A session is a secret of 32 random bytes that replaces the caller's credentials on the bulk plane.
The data process receives only its digest.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, OverloadedError, UnauthenticatedError
from kvorum.core.status.supply import SUPPLY_COUNTS
from kvorum.core.status.tally import Tally
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import Admission, Context
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.blocks import GetFilter
from kvorum.node.engine.events.load import AddTally
from kvorum.node.ipc.data_settings import Endpoints
from kvorum.node.ipc.messages import GetOneSided, OpenSession
from kvorum.placement.credentials import HOST, PEER
from kvorum.v1 import bulk_pb2, bulk_pb2_grpc
from kvorum.wire.connections.endpoints import boot_id

SESSION_BYTES: Final = 32
SESSION_MS: Final = 300_000
"""Session lifetime unless it is renewed."""

RENEWED_MAX: Final = 16_384
"""Sessions kept for renewal. The data process has its own limit."""


async def filter_response(
    node: ReadContext, namespace: NamespaceId, version: int
) -> bulk_pb2.FilterResponse:
    """Return a namespace's Bloom filter, without the bits if the caller has this version.

    The first request starts building the filter, so its response has no bits.

    Raises:
        NamespaceNotFoundError: the namespace does not exist.
    """
    view = await node.driver.apply(GetFilter(namespace, version))
    age_ms = max(node.driver.clock.now_ms() - view.built_ms, 1) if view.version else 0
    return bulk_pb2.FilterResponse(
        answerer=node.lifecycle.answerer(),
        version=view.version,
        hashes=view.hashes,
        bits=view.bits,
        built_unix_ms=view.built_ms,
        age_ms=age_ms,
    )


class _Session(NamedTuple):
    """A session, with the digest of the bearer token that last renewed it."""

    tenant: str
    bearer: str
    expires_ms: int
    zone: str


class BulkService(bulk_pb2_grpc.BulkServiceServicer):
    """Handlers of `BulkService`. `host` is the address at which callers reach this node.

    A one-sided transport may allow writes. So hosts get it only from other hosts, whose arenas
    hold nothing that they are not trusted with.
    """

    def __init__(
        self,
        node: ReadContext,
        host: str,
        endpoints: Endpoints,
        admission: Admission,
        *,
        is_host: bool = False,
    ) -> None:
        self._node = node
        self._is_host = is_host
        self._caller_zone = admission.caller_zone
        self._sessions: dict[bytes, _Session] = {}  # by digest, least recently renewed first
        self._endpoints = _endpoints(host, endpoints)
        self._boot_id = boot_id()

    async def Hello(
        self, request: bulk_pb2.BulkServiceHelloRequest, context: Context
    ) -> bulk_pb2.BulkServiceHelloResponse:
        """Open a session on the bulk plane, or renew one."""
        tenant = self._node.authorizer.tenant_or_node(request.context, context)
        response = bulk_pb2.BulkServiceHelloResponse(
            answerer=self._node.lifecycle.answerer(), boot_id=self._boot_id
        )
        if self._endpoints:
            bearer = self._node.authorizer.authenticator.digest(context.invocation_metadata())
            response.session, response.session_ttl_ms = await self._session(
                request.session, tenant, bearer, self._caller_zone(context.invocation_metadata())
            )
            response.endpoints.extend(self._endpoints)
            if request.one_sided_transport and (self._is_host or tenant != HOST):
                access = await self._node.driver.apply(GetOneSided())
                if access is not None and access.transport == request.one_sided_transport:
                    response.one_sided.connection_data = access.connection_data
                    response.one_sided.arena_bytes = access.arena_bytes
                    response.one_sided.board_slots = access.board_slots
        return response

    async def Filter(
        self, request: bulk_pb2.FilterRequest, context: Context
    ) -> bulk_pb2.FilterResponse:
        """Return the Bloom filter of present blocks."""
        namespace = self._node.authorizer.namespace(request.context, request.namespace, context)
        return await filter_response(self._node, namespace, request.version)

    async def Tally(
        self, request: bulk_pb2.TallyRequest, context: Context
    ) -> bulk_pb2.TallyResponse:
        """Count the results of a client's lookups and fetches."""
        namespace = self._node.authorizer.namespace(request.context, request.namespace, context)
        tally = Tally(
            request.hit_blocks,
            request.edge_blocks,
            request.restored_bytes,
            request.located_blocks,
            request.located_bytes,
            dict(request.missed_blocks),
        )
        tally.add_supply((name, getattr(request, name)) for name in SUPPLY_COUNTS)
        tally.validate()
        await self._node.driver.apply(AddTally(namespace, tally))
        return bulk_pb2.TallyResponse()

    async def limit_sessions(self) -> None:
        """End each session no later than the bearer token that renewed it."""
        expires_ms = self._node.authorizer.authenticator.expires_ms
        for digest in list(self._sessions):
            if (one := self._sessions.get(digest)) is not None and one.tenant != PEER:
                ends_ms = expires_ms(one.bearer, one.tenant, one.expires_ms)
                if ends_ms < one.expires_ms:
                    await self._open(digest, one._replace(expires_ms=ends_ms))

    async def _open(self, digest: bytes, session: _Session) -> None:
        # Recorded first, so that a concurrent revocation sees it.
        self._sessions.pop(digest, None)
        now_ms = self._node.driver.clock.now_ms()
        while self._sessions:
            first, oldest = next(iter(self._sessions.items()))
            if now_ms < oldest.expires_ms and len(self._sessions) < RENEWED_MAX:
                break
            del self._sessions[first]
        self._sessions[digest] = session
        try:
            await self._node.driver.apply(
                OpenSession(digest, session.tenant, session.expires_ms, session.zone)
            )
        except OverloadedError:
            self._sessions.pop(digest, None)
            if session.expires_ms > self._node.driver.clock.now_ms():
                raise

    async def _session(
        self, presented: bytes, tenant: str, bearer: str, zone: str
    ) -> tuple[bytes, int]:
        """Renew the `presented` session if it is valid, else open one; return it and its TTL."""
        now_ms = self._node.driver.clock.now_ms()
        if presented and len(presented) != SESSION_BYTES:
            raise InvalidArgumentError(
                f"session has {len(presented)} bytes",
                field="session",
                limit=f"{SESSION_BYTES} bytes",
            )
        known = self._sessions.get(_digest(presented))
        owner = known.tenant if known is not None and now_ms < known.expires_ms else None
        if {owner, tenant} == {PEER, HOST}:  # the node's file has the other kind of token now
            owner = None
        if owner is not None and owner != tenant:
            raise UnauthenticatedError("the session belongs to another tenant", field="session")
        token = presented if owner is not None else secrets.token_bytes(SESSION_BYTES)
        authenticator = self._node.authorizer.authenticator
        expires_ms = now_ms + SESSION_MS
        if tenant != PEER:  # a member can only make calls, and each of them carries its token
            expires_ms = authenticator.expires_ms(bearer, tenant, expires_ms)
        await self._open(_digest(token), _Session(tenant, bearer, expires_ms, zone))
        return token, max(expires_ms - now_ms, 1)


def _digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def _endpoints(host: str, reached: Endpoints) -> list[bulk_pb2.BulkEndpoint]:
    """Return the bulk plane's endpoints, fastest first."""
    endpoints = []
    if reached.unix_path:
        transport = bulk_pb2.BULK_TRANSPORT_UNIX
        endpoints.append(bulk_pb2.BulkEndpoint(transport=transport, address=reached.unix_path))
    if reached.port:
        address = f"[{host}]:{reached.port}" if ":" in host else f"{host}:{reached.port}"
        transport = bulk_pb2.BULK_TRANSPORT_TCP
        endpoints.append(
            bulk_pb2.BulkEndpoint(transport=transport, address=address, tls=reached.tls)
        )
    return endpoints
