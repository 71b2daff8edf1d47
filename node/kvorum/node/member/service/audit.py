"""`AuditService`: the engines' audit reports and matches, and long polls of the ledgers."""

from __future__ import annotations

from collections import defaultdict
from functools import cached_property
from typing import Final, TypeAlias

from kvorum.consensus.machines.control.audit import NamespaceAudit
from kvorum.core.audit.generation import Generation
from kvorum.core.audit.ledger import ENGINES_MAX, MATCHES_MAX
from kvorum.core.validation import check_name, check_range
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import ConcurrencyLimit, Context, WatchStreams
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.groups.audit import AuditRecorder, LedgerWatches, find_audit
from kvorum.node.member.groups.audit_matches import Matcher, SharedMatches
from kvorum.node.member.groups.refusals import EngineRefusals
from kvorum.v1 import audit_pb2, audit_pb2_grpc
from kvorum.v1.audit_messages import report_of

WAIT_MS_MAX: Final = 60_000
TENANT_WATCHES_MAX: Final = 8_192
"""One member can serve a whole fleet, even while all its engines are being replaced."""
WATCHES_MAX: Final = 2 * TENANT_WATCHES_MAX

_Request: TypeAlias = (
    audit_pb2.ReportAuditRequest | audit_pb2.WatchAuditRequest | audit_pb2.ShareMatchesRequest
)


class AuditService(audit_pb2_grpc.AuditServiceServicer):
    """Handlers of `AuditService`."""

    def __init__(
        self, node: ServiceContext, recorder: AuditRecorder, refusals: EngineRefusals
    ) -> None:
        self._node = node
        self._recorder = recorder
        self._refusals = refusals
        self._matches = SharedMatches()
        self._watches = WatchStreams("audit watches", WATCHES_MAX)
        self._tenant_watches: defaultdict[str, ConcurrencyLimit] = defaultdict(
            lambda: ConcurrencyLimit("audit watches", TENANT_WATCHES_MAX)
        )

    def end(self) -> None:
        """End all long polls."""
        self._watches.close()

    @cached_property
    def _ledgers(self) -> LedgerWatches:
        """Created on first use, because the groups open after the server."""
        return LedgerWatches(require_control(self._node.groups.control))

    async def ReportAudit(
        self, request: audit_pb2.ReportAuditRequest, context: Context
    ) -> audit_pb2.ReportAuditResponse:
        """Record an engine's report."""
        with self._refusals.observing(request.namespace, request.report.engine):
            name = self._authorize(request, context)
        audit = await self._recorder.record(name, report_of(request.report))
        return audit_pb2.ReportAuditResponse(
            version=audit.version, ledger=_ledger_after(audit, request.known_version)
        )

    async def WatchAudit(
        self, request: audit_pb2.WatchAuditRequest, context: Context
    ) -> audit_pb2.WatchAuditResponse:
        """Return the local replica's ledger, once it has changed or the wait is over."""
        name, known = self._authorize(request, context), request.known_version
        check_range(request.wait_ms, 0, WAIT_MS_MAX, "wait_ms")
        known_generation = Generation(request.known_created, request.known_generation)
        wait_s = request.wait_ms / 1000
        with self._tenant_watches[name.tenant].enter():
            async with self._watches.register():
                audit = await self._ledgers.wait_newer(name, known, wait_s, known_generation)
        generation = self._ledgers.generation(name)
        return audit_pb2.WatchAuditResponse(
            version=audit.version,
            ledger=_ledger_after(audit, known),
            may_be_stale=self._may_be_stale(),
            created=generation.created,
            generation=generation.number,
        )

    async def ShareMatches(
        self, request: audit_pb2.ShareMatchesRequest, context: Context
    ) -> audit_pb2.ShareMatchesResponse:
        """Keep the caller's matches, and return those of its unknown blocks."""
        name = self._authorize(request, context)
        check_range(len(request.matched), 0, MATCHES_MAX, "matched")
        check_range(len(request.unknown), 0, MATCHES_MAX, "unknown")
        check_range(len(request.writers), 0, ENGINES_MAX, "writers")
        audit = find_audit(require_control(self._node.groups.control).machine, name)
        started_ms = self._recorder.clock.unix_ms() - request.running_ms
        self._matches.add(name, request.matched, Matcher(started_ms, tuple(request.writers)))
        known = self._matches.find(name, request.unknown, audit.engines)
        return audit_pb2.ShareMatchesResponse(matched=known)

    def _authorize(self, request: _Request, context: Context) -> NamespaceId:
        tenant = self._node.authorizer.tenant(request.context, context)
        request.DiscardUnknownFields()  # it is held during a wait
        return NamespaceId(tenant, check_name(request.namespace, "namespace"))

    def _may_be_stale(self) -> bool:
        groups = self._node.groups
        status = require_control(groups.control).status()
        return status.leader is None or bool(status.halted) or not groups.view.caught_up.is_set()


def _ledger_after(audit: NamespaceAudit, version: int) -> audit_pb2.AuditLedger | None:
    return audit_pb2.AuditLedger.FromString(audit.ledger) if audit.version > version else None
