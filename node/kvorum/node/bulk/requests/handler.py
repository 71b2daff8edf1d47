"""Dispatches a connection's requests by opcode, and holds its session and open handles."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import (
    InvalidArgumentError,
    MapMismatchError,
    OverloadedError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
)
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.requests.batch_write import BatchWrite
from kvorum.node.bulk.requests.calls import ConnectionCalls
from kvorum.node.bulk.requests.get import get, report
from kvorum.node.bulk.requests.lookup import lookup
from kvorum.node.bulk.requests.pull import pull, pull_file
from kvorum.node.bulk.requests.put import put, trailer_size
from kvorum.node.bulk.requests.staging import StagingBuffer, commit, enlarged_size
from kvorum.node.bulk.requests.strong_put import (
    StrongPutForwarder,
    StrongPutReceiver,
    forward_write,
)
from kvorum.node.bulk.requests.view import ViewLeases, view
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.sessions import Session
from kvorum.node.bulk.shm import for_client
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.load import AddTally
from kvorum.placement.tenancy import EVENTUAL
from kvorum.wire.frames.header import (
    CALLS,
    FDS,
    LOCATE,
    MULTIPLE,
    NODE_CHECKSUMS,
    NODE_FEATURES,
    QUIET,
    REPLY,
    STRIPES,
    STRONG_PUTS,
    TALLIES,
    TRAILER,
    VERSION,
    Header,
    Opcode,
    check_payload,
)
from kvorum.wire.frames.pulls import parse_file_pull, parse_pull
from kvorum.wire.frames.reads import parse_read
from kvorum.wire.frames.session import (
    AuthResult,
    pack_stage,
    pack_welcome,
    parse_auth,
    parse_element_type,
    parse_open,
    parse_release,
    parse_stage,
)
from kvorum.wire.frames.tallies import parse_tally
from kvorum.wire.frames.writes import parse_put

Response: TypeAlias = "bytes | OutgoingFrame | Job | None"
"""A response, a job that produces one, or None for no response. Only a job receives payload."""

_Serve: TypeAlias = "Callable[[Header, bytes], Response]"

_PING_BYTES_MAX: Final = 64
_FOR_HOSTS: Final = {Opcode.AUTH, Opcode.CANCEL, Opcode.PING, Opcode.PULL}
"""Not PULL_FILE, which reads the strong tier."""
_WITH_PAYLOAD: Final = (int(Opcode.PUT), int(Opcode.CALL))


class RequestHandler:
    """Serves the requests of one connection.

    Attributes:
        session: None until AUTH.
        views: the client's direct reads of the arena; None if it cannot read it.
        handles: the open namespaces by handle.
    """

    def __init__(
        self,
        context: ServerContext,
        forwarder: StrongPutForwarder | None,
        calls: ConnectionCalls | None,
        *,
        shares: bool,
    ) -> None:
        self.session: Session | None = None
        self._closed = False
        self._is_tallied = False
        self._context = context
        self._forwarder = forwarder
        self._calls = calls
        self._shares = shares and context.board is not None
        board = context.board if shares or context.one_sided else None
        self.views = None if board is None else ViewLeases(context, board)
        self._staging: StagingBuffer | None = None
        self.handles: dict[int, NamespaceHandle] = {}
        serve: dict[int, _Serve] = {
            Opcode.AUTH: self._auth,
            Opcode.OPEN: self._open,
            Opcode.LOOKUP: self._lookup,
            Opcode.GET: self._get,
            Opcode.PUT: self._put,
            Opcode.VIEW: self._view,
            Opcode.RELEASE: self._release,
            Opcode.STAGE: self._stage,
            Opcode.COMMIT: self._commit,
            Opcode.REPORT: self._report,
            Opcode.PING: self._ping,
            Opcode.CANCEL: lambda _, __: None,  # the connection ends the request
            Opcode.PULL: self._pull,
            Opcode.PULL_FILE: self._pull,
            Opcode.TALLY: self._tally,
        }
        if calls is not None:
            serve[Opcode.CALL] = partial(self._call, calls)
        self._serve = {int(opcode): one for opcode, one in serve.items()}

    def handle(self, header: Header, body: bytes) -> Response:
        """Serve one request; raise `KvorumError` to reject it. AUTH must come first."""
        context = self._context
        if self.session is not None:
            if (now_ms := context.driver.clock.now_ms()) >= self.session.expires_ms:
                self.session.check(now_ms)
        elif header.opcode != Opcode.AUTH:
            raise UnauthenticatedError(
                f"expected AUTH as the first frame, got opcode {header.opcode}",
                field="header.opcode",
            )
        serve = self._serve.get(header.opcode)
        if serve is None or header.flags & REPLY:
            raise ProtocolVersionError(
                f"unsupported request opcode {header.opcode}",
                field="header.opcode",
                limit=f"version {VERSION}",
            )
        if header.epoch != context.role.epoch or header.incarnation:
            context.role.check(header.epoch, header.incarnation)
        if header.payload_bytes and header.opcode not in _WITH_PAYLOAD:
            check_payload(header, 0)
        return serve(header, body)

    def is_tight(self) -> bool:
        """Whether the tenant or the node is within one response frame of its grant limit."""
        tenant = "" if self.session is None else self.session.tenant
        return self._context.granted.is_tight(tenant, limits.BULK_REPLY_BYTES)

    def close(self) -> None:
        """Release everything that the client held."""
        if self._calls is not None:
            self._calls.close()
        if self.views is not None:
            self.views.close()
        if self._staging is not None:
            self._staging.close()
            self._staging = None
        if self.session is not None and not self._closed:
            self._context.tenants.leave(self.session.tenant)
        self._closed = True

    def _auth(self, header: Header, body: bytes) -> Response:
        auth = parse_auth(body)
        context, role, settings = self._context, self._context.role, self._context.settings
        session = context.sessions.find(auth.token)
        if session is None:
            raise UnauthenticatedError(
                "unknown or expired session",
                field="session",
                hint="open a session with BulkService.Hello",
            )
        if auth.map_digest and auth.map_digest != role.map_digest:
            raise MapMismatchError(
                f"cluster map mismatch: expected {role.map_digest.hex()}, got "
                f"{auth.map_digest.hex()}",
                field="map_digest",
                limit=role.map_digest.hex(),
            )
        if self.session is not None and self.session.tenant != session.tenant:
            raise UnauthenticatedError("session belongs to another tenant", field="session")
        if self.session is None:
            context.tenants.enter(session.tenant)
            if session.is_host:
                self._shares = False
                denied = self._serve.keys() - _FOR_HOSTS
                if context.one_sided:
                    denied.discard(Opcode.RELEASE)
                self._serve |= dict.fromkeys(denied, _deny_host)
        self.session = session
        self._is_tallied = bool(header.flags & TALLIES)
        board = context.board if self._shares else None
        welcome = AuthResult(
            session_ms=max(session.expires_ms - context.driver.clock.now_ms(), 0),
            requests_max=settings.requests_max,
            handles_max=settings.handles_max,
            board_slots=0 if board is None else board.size,
            arena_bytes=0 if board is None else context.arena.capacity,
            stage_bytes_max=0 if board is None else settings.staging_bytes_max,
            part_bytes_max=settings.part_bytes_max,
            node=role.name,
            zone=role.zone,
        )
        files = () if board is None else (for_client(context.arena.file), board.descriptor())
        flags = NODE_FEATURES
        if self._calls is not None:
            flags |= CALLS
        if self._forwarder is not None:
            flags |= STRONG_PUTS
        if context.counters.connections <= settings.connections_max // 2:
            flags |= STRIPES
        return self._with_files(header, pack_welcome(welcome), files, flags)

    def _call(self, calls: ConnectionCalls, header: Header, body: bytes) -> Response:
        is_peer = self.session is not None and self.session.is_peer
        return calls.receive(header, body, is_peer=is_peer)

    def _open(self, header: Header, body: bytes) -> Response:
        opening = parse_open(body)
        limit = self._context.settings.handles_max
        if len(self.handles) >= limit:
            raise OverloadedError(
                f"too many open namespaces: {limit}", field="bulk.handles_max", limit=f"{limit}"
            )
        if self.session is None:
            raise UnauthenticatedError(
                "connection is not authenticated", field="session", hint="send AUTH first"
            )
        if self.session.is_peer:
            raise PermissionDeniedError(
                "a member's session cannot open a namespace",
                field="session",
                hint="use a tenant token",
            )
        handle = len(self.handles) + 1
        namespace = NamespaceId(self.session.tenant, opening.name)
        if element_type := parse_element_type(body):
            self._context.on_element_type(namespace, opening.fingerprint_digest, element_type)
        self.handles[handle] = NamespaceHandle(
            namespace, opening.fingerprint_digest, is_tallied=self._is_tallied
        )
        return reply(self._context.role, header.opcode, header.request_id, handle=handle)

    def _lookup(self, header: Header, body: bytes) -> Response:
        ns = self.handles.get(header.handle) or self._ns(header)
        return lookup(self._context, ns, header, body, can_locate=self.views is not None)

    def _tally(self, header: Header, body: bytes) -> Response:
        self._context.driver.apply(AddTally(self._ns(header).namespace, parse_tally(header, body)))
        if header.flags & QUIET:
            return None
        return reply(self._context.role, header.opcode, header.request_id)

    def _get(self, header: Header, body: bytes) -> Response:
        return get(self._context, self._ns(header), parse_read(header, body), header.request_id)

    def _pull(self, header: Header, body: bytes) -> Response:
        if self.session is None or not (self.session.is_peer or self.session.is_host):
            raise PermissionDeniedError("PULL requires a node's session", field="session")
        if header.opcode == Opcode.PULL_FILE:
            return pull_file(self._context, parse_file_pull(header, body), header.request_id)
        views = self.views if header.flags & LOCATE and self._context.one_sided else None
        request = parse_pull(header, body)
        return pull(self._context, self.session.tenant, request, header.request_id, views)

    def _report(self, header: Header, body: bytes) -> Response:
        reading = parse_read(header, body)
        return report(self._context, self._ns(header), reading, header.request_id)

    def _view(self, header: Header, body: bytes) -> Response:
        views, context, number = self.views, self._context, header.request_id
        if views is None:
            raise _no_shared_memory("VIEW")
        ns, request = self._ns(header), parse_read(header, body)
        return view(context, views, ns, request, number)

    def _release(self, header: Header, body: bytes) -> Response:
        if self.views is None:
            raise _no_shared_memory("RELEASE")
        for lease in parse_release(header, body):
            self.views.release(lease)
        return None

    def _put(self, header: Header, body: bytes) -> Response:
        ns = self._ns(header)
        request = parse_put(header, body)
        trailer_bytes = trailer_size(request) if header.flags & TRAILER else 0
        check_payload(header, request.size + trailer_bytes)
        context = self._context
        if not trailer_bytes and self._forwarder is not None and self._is_strong(ns):
            source = StrongPutReceiver(request.size)
            return forward_write(context, self._forwarder, ns, request, header, source)
        window_bytes = request.size if trailer_bytes else limits.BULK_WINDOW_BYTES
        write = BatchWrite(context, ns, request, window_bytes=window_bytes)
        return put(context, write, header.request_id, trailer_bytes)

    def _stage(self, header: Header, body: bytes) -> Response:
        size = parse_stage(body)
        if not self._shares:
            raise _no_shared_memory("STAGE")
        if self._staging is not None:
            self._staging.close()
            self._staging = None
        if header.flags & MULTIPLE:
            size = enlarged_size(size, self._context.staged, self._context.arena.capacity)
        self._staging = StagingBuffer(self._context, size)
        return self._with_files(header, pack_stage(size), (self._staging.descriptor(),))

    def _commit(self, header: Header, body: bytes) -> Response:
        ns = self._ns(header)
        put = parse_put(header, body)
        if self._staging is None:
            raise InvalidArgumentError(
                "COMMIT without a staging buffer", field="stage", hint="send STAGE first"
            )
        context, number = self._context, header.request_id
        context.counters.shared_bytes_in += put.size
        if self._forwarder is not None and self._is_strong(ns):
            return forward_write(context, self._forwarder, ns, put, header, self._staging)
        write = BatchWrite(context, ns, put, window_bytes=None)
        verify = not header.flags & NODE_CHECKSUMS
        return commit(context, self._staging, write, number, verify=verify)

    def _is_strong(self, ns: NamespaceHandle) -> bool:
        record = self._context.driver.engine.namespace(ns.namespace)
        return record is not None and record.policy.tier != EVENTUAL

    def _ping(self, header: Header, body: bytes) -> Response:
        data = bytes(body[:_PING_BYTES_MAX])
        return reply(self._context.role, header.opcode, header.request_id, data)

    def _ns(self, header: Header) -> NamespaceHandle:
        ns = self.handles.get(header.handle)
        if ns is None:
            raise InvalidArgumentError(
                f"unknown namespace handle {header.handle}",
                field="header.handle",
                hint="use a handle returned by OPEN",
            )
        return ns

    def _with_files(
        self, header: Header, body: bytes, files: tuple[int, ...], flags: int = 0
    ) -> OutgoingFrame:
        flags |= FDS if files else 0
        head = reply(self._context.role, header.opcode, header.request_id, body, flags=flags)
        return OutgoingFrame(head, files=files)


def _deny_host(header: Header, _: bytes) -> Response:
    raise PermissionDeniedError(
        f"a host's session cannot send {Opcode(header.opcode).name}", field="session"
    )


def _no_shared_memory(verb: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{verb} requires shared memory, which this connection does not have",
        field="header.opcode",
        hint="connect to the Unix socket of a node that shares its arena",
    )
