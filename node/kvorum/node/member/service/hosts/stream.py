"""A member's end of one host's `Attach` stream.

Lookups and publications are answered as they are read, so an overloaded member slows all streams
equally and queues nothing. A call that waits for the control group runs as a task.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from typing import Final

import grpc.aio

from kvorum.consensus.machines.control.host_leases import LeaseRequest
from kvorum.consensus.machines.control.host_logs import RosterEntry
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import limits
from kvorum.core.errors import (
    InternalError,
    KvorumError,
    OverloadedError,
    PermissionDeniedError,
    ProtocolVersionError,
    UnauthenticatedError,
)
from kvorum.core.status.host_status import TOKEN_REFUSED
from kvorum.core.validation import check_count
from kvorum.node.control.auth import presented_token
from kvorum.node.control.cluster.host_changes import (
    CALLS_MAX,
    changes_of,
    page_message,
    position_of,
)
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.member.cluster.hosts import HostEntry
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.hosts.directory import HostDirectory
from kvorum.node.member.service.usage import UsageService, hot_keys
from kvorum.placement.hosts.changes import Action, Poll
from kvorum.v1 import host_pb2, status

_LOG: Final = logging.getLogger(__name__)

_CONTROL_CHANGES_MAX: Final = 16
"""In a response, where each can take 64 KiB."""
_TOKEN_CHECK_S: Final = 1.0
_OWN_ACTIONS: Final = (Action.OVERWRITE, Action.DISCARD)


class HostStream:
    """Serves the calls of `host`, whose token was valid when the stream opened."""

    def __init__(
        self,
        node: ServiceContext,
        directory: HostDirectory,
        usage: UsageService,
        host: host_pb2.Host,
        context: Context,
    ) -> None:
        self._node = node
        self._registry = node.control.hosts
        self._authenticator = node.authorizer.authenticator
        self._directory = directory
        self._usage = usage
        self._host = host
        self._context = context
        self._checked_s = time.monotonic()
        self._token = presented_token(context.invocation_metadata())
        self._held_slots: bytes | None = None
        self._salted: tuple[str, ...] = ()
        self._tasks: set[asyncio.Task[None]] = set()
        self._results: list[host_pb2.HostResult] = []
        self._writing = asyncio.Lock()

    async def serve(self, first: host_pb2.AttachRequest) -> None:
        """Serve until the stream or the token ends."""
        request: object = first
        is_refused = False
        try:
            while isinstance(request, host_pb2.AttachRequest):
                self._check_token()
                check_count(request.calls, CALLS_MAX, "calls", low=0)
                for call in request.calls:
                    await self._start(call)
                await self._flush()
                request = await self._context.read()
        except UnauthenticatedError:
            is_refused = True
            raise
        finally:
            for task in self._tasks:
                task.cancel()
            entry = self._registry.find(self._host)
            if entry is not None and entry.progress.stream is self:
                self._registry.mark_down(entry)
                if is_refused:
                    entry.report.problem = TOKEN_REFUSED

    def _check_token(self) -> None:
        if time.monotonic() >= self._checked_s + _TOKEN_CHECK_S:
            self._checked_s = time.monotonic()
            self._authenticator.require_host(self._context.invocation_metadata())

    async def _start(self, call: host_pb2.HostCall) -> None:
        kind = call.WhichOneof("request")
        if kind == "describe":  # shards divide these, like the searches of the directory
            self._registry.lookups += 1
        elif kind != "locate":
            self._registry.upkeep_calls += 1
        if kind == "locate" or (kind == "publish" and not call.publish.overwrites):
            await self._answer(call)
            return
        if len(self._tasks) >= CALLS_MAX:
            raise OverloadedError("too many calls", field="calls", limit=f"{CALLS_MAX} at once")
        task = asyncio.create_task(self._answer_later(call))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_later(self, call: host_pb2.HostCall) -> None:
        await self._answer(call)
        with contextlib.suppress(grpc.aio.BaseError):  # the stream has ended, as `serve` finds
            await self._flush()

    async def _flush(self) -> None:
        async with self._writing:
            results, self._results = self._results, []
            if results:
                await self._context.write(host_pb2.AttachResponse(results=results))

    async def _answer(self, call: host_pb2.HostCall) -> None:
        try:
            result = await self._execute(call)
        except KvorumError as error:
            result = host_pb2.HostResult(error=status.to_detail(error))
        except Exception:  # noqa: BLE001  # a bug fails the call, not the node
            _LOG.exception("a host's call failed: kind=%s", call.WhichOneof("request"))
            failure = InternalError("internal error; see the node's log")
            result = host_pb2.HostResult(error=status.to_detail(failure))
        result.id = call.id
        self._results.append(result)

    async def _execute(self, call: host_pb2.HostCall) -> host_pb2.HostResult:  # noqa: PLR0911  # a case for each call
        match call.WhichOneof("request"):
            case "locate":
                call.locate.host.CopyFrom(self._host)
                return host_pb2.HostResult(locate=self._directory.locate(call.locate))
            case "describe":
                holder = self._directory.holder
                return host_pb2.HostResult(describe=await holder.describe(call.describe))
            case "publish":
                call.publish.host.CopyFrom(self._host)
                return host_pb2.HostResult(publish=await self._directory.publish(call.publish))
            case "sync":
                call.sync.report.host.CopyFrom(self._host)
                return host_pb2.HostResult(sync=await self._sync(call.sync))
            case "hot_keys":
                tenant = self._tenant(call)
                billing = (await self._node.host_log.read_control()).billing
                return host_pb2.HostResult(hot_keys=hot_keys(billing, tenant, call.hot_keys))
            case "usage":
                await self._usage.record(self._tenant(call), call.usage)
            case "log":
                await self._log(call.log)
            case "report":
                return host_pb2.HostResult(sync=self._update(call.report))
            case "leave":
                await self._leave()
            case _:
                raise ProtocolVersionError("unknown call", field="calls")
        return host_pb2.HostResult()

    def _tenant(self, call: host_pb2.HostCall) -> str:
        """Authenticate the engine, so that a host cannot bill a tenant whose token it lacks."""
        header = call.authorization
        return self._authenticator.tenant([("authorization", header)] if header else ())

    async def _log(self, request: host_pb2.LogChangesRequest) -> None:
        check_count(request.changes, limits.BATCH_ITEMS_MAX, "changes")
        changes = changes_of(request.changes)
        if any(change.action not in _OWN_ACTIONS for change in changes):
            raise PermissionDeniedError("a host logs only its overwrites", field="changes")
        await self._node.host_log.append(changes)

    def _update(self, report: host_pb2.HostReport) -> host_pb2.SyncResponse:
        report.host.CopyFrom(self._host)
        entry = self._directory.register(report)
        return host_pb2.SyncResponse(other_hosts=self._registry.serving - entry.is_serving)

    async def _leave(self) -> None:
        if (entry := self._registry.find(self._host)) is not None:
            self._directory.deregister(entry)
            await self._node.host_log.leave(_roster_entry(entry))

    async def _sync(self, request: host_pb2.SyncRequest) -> host_pb2.SyncResponse:
        received_s, node, registry = time.monotonic(), self._node, self._registry
        entry = self._directory.register(request.report)
        await registry.receive_poll(entry, self, request.serial, may_wait=request.may_wait)
        entry.token = self._token
        # The serial comes first, so that the response has all changes that it counts.
        response = host_pb2.SyncResponse(serial=registry.serial, revision=registry.revision)
        if node.groups.control is not None and registry.find(self._host) is entry:
            try:
                await self._add_page(request, entry, received_s, response)
            except KvorumError as error:
                response.problem = str(error)
            else:
                self._add_control(node.groups.control.machine, request.revision, response)
        response.answerer.CopyFrom(node.lifecycle.answerer())
        response.cluster_ms = node.host_log.cluster_ms()
        response.other_hosts = registry.serving - entry.is_serving
        response.must_drain = entry.must_drain
        response.listing = entry.listing
        response.refills = registry.refills
        if (held_slots := self._directory.holder.slots.bitmap) != self._held_slots:
            response.held_slots = self._held_slots = held_slots
        return response

    async def _add_page(
        self,
        request: host_pb2.SyncRequest,
        entry: HostEntry,
        received_s: float,
        response: host_pb2.SyncResponse,
    ) -> None:
        poll = Poll(position_of(request), request.has_lapsed)
        lease_request = LeaseRequest(_roster_entry(entry), poll, request.revision, received_s)
        page = await self._node.host_log.read(lease_request)
        if page is not None and not entry.report.keeps_owners:  # it has no block to erase
            page = page._replace(changes=[x for x in page.changes if x.action is not Action.ERASE])
        response.page.CopyFrom(page_message(page))

    def _add_control(
        self, machine: ControlMachine, revision: int, response: host_pb2.SyncResponse
    ) -> None:
        response.revision = machine.revision
        if revision and 0 < machine.revision - revision <= _CONTROL_CHANGES_MAX:
            for change in machine.feed.since(revision, _CONTROL_CHANGES_MAX) or ():
                response.control.add(**change._asdict())
        tenants = self._authenticator.tenants
        if self._salted is not tenants:
            for tenant in set(tenants).difference(self._salted):
                response.tenant_salts[tenant] = self._node.salt(tenant)
            self._salted = tenants


def _roster_entry(entry: HostEntry) -> RosterEntry:
    report = entry.report
    return RosterEntry(report.host.name, report.host.incarnation, report.has_drives)
