"""Prices the workers' usage reports, and proposes them to the control group in batches."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.billing import ActivityReport, Totals, encode_body
from kvorum.consensus.machines.control.models import Activity, ModelEntry
from kvorum.core.errors import InternalError
from kvorum.core.pricing import EXACT, PriceList
from kvorum.core.status.account import COUNTS
from kvorum.node.control.cluster.group import require_control
from kvorum.node.member.groups.buffer_reasons import BufferReasons
from kvorum.node.member.groups.groups import Groups
from kvorum.node.member.groups.reports import QueuedReport, ReportQueue
from kvorum.node.runtime.clock import Clock
from kvorum.v1 import usage_pb2

_PROPOSAL_S: Final = 3.0
_DAY_MS: Final = 86_400_000


class UsageRecorder:
    """Submits the usage reports that this node receives."""

    def __init__(self, groups: Groups, clock: Clock, buffer_reasons: BufferReasons) -> None:
        self._buffer_reasons = buffer_reasons
        self._groups = groups
        self._clock = clock
        self._queue = ReportQueue("usage", self._propose)

    async def record(self, tenant: str, request: usage_pb2.ReportUsageRequest) -> None:
        """Return once a valid report is committed. After a `KvorumError` it may be sent again."""
        billing = require_control(self._groups.control).machine.billing
        if not billing.is_recorded(tenant, request.reporter, request.sequence):
            self._buffer_reasons.record(tenant, request, self._clock.unix_ms())
            await self._queue.put(tenant, request)

    async def run(self) -> NoReturn:
        """Propose the waiting reports until cancelled."""
        await self._queue.run()

    async def _propose(self, batch: Sequence[QueuedReport[usage_pb2.ReportUsageRequest]]) -> None:
        machine = await self._groups.read_control(_PROPOSAL_S)
        now_ms = self._clock.unix_ms()
        reports: list[ActivityReport] = []
        for tenant, request, _ in batch:
            name = request.namespace
            totals = _priced(request.spans, machine.billing.prices_of(tenant, name))
            usage = (tenant, name, now_ms // _DAY_MS, request.reporter, request.sequence, totals)
            activity = _activity(request.engine, machine.models.find(tenant, name), now_ms)
            reports.append(ActivityReport(*usage, activity))
            await asyncio.sleep(0)  # a full report takes milliseconds
        control = require_control(self._groups.control)
        result = await control.submit(Kind.RECORD_USAGE, encode_body(reports), _PROPOSAL_S)
        if result.outcome is not Outcome.OK:
            raise InternalError(f"the control group rejected usage: {result.outcome.name}")


def _activity(report: usage_pb2.EngineReport, known: ModelEntry, now_ms: int) -> Activity:
    """Leave out what the namespace already has, which every report repeats."""
    names = tuple(report.models)
    return Activity(
        now_ms,
        report.id,
        {name: report.counts[name] for name in COUNTS if report.counts.get(name)},
        report.has_stopped,
        () if names == known.names[: len(names)] else names,
        "" if report.key_layout == known.key_layout else report.key_layout,
    )


def _priced(spans: Sequence[usage_pb2.UsageSpan], prices: PriceList) -> Totals:
    totals = Totals()
    for span in spans:
        count, first = span.count or 1, span.first_token
        cost = prices.cached_cost(first + span.tokens, first + span.free_tokens)
        totals += Totals(
            0 if span.continued else count,
            count * span.tokens,
            count * span.free_tokens,
            prices.list_cost(count * span.tokens),
            EXACT.multiply(cost, count),
        )
    return totals
