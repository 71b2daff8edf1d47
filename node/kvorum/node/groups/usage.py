"""Prices the workers' usage reports, and proposes them to the control group in batches."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Final, NamedTuple, NoReturn

from kvorum.consensus.machines import Kind, Outcome, Result
from kvorum.consensus.machines.control.billing import Report, Totals, encode_body
from kvorum.core import error_fields
from kvorum.core.errors import InternalError, KvorumError, OverloadedError, UnavailableError
from kvorum.core.pricing import EXACT, PriceList
from kvorum.node.clock import Clock
from kvorum.node.cluster.membership import Membership
from kvorum.node.groups.group import CONTROL_SHARD, members_of, require_control
from kvorum.node.groups.host import Groups
from kvorum.v1 import usage_pb2

PROPOSAL_INTERVAL_S: Final = 0.2
"""Pause after each proposal, which limits the log's growth for any number of workers."""
TENANT_REPORTS_MAX: Final = 128
"""Reports of one tenant that may wait at a node."""

_BATCH_REPORTS_MAX: Final = 256
_PROPOSAL_S: Final = 3.0
_HEARTBEAT_POLL_S: Final = 0.05
_DAY_MS: Final = 86_400_000


class _Waiting(NamedTuple):
    tenant: str
    request: usage_pb2.ReportUsageRequest
    done: asyncio.Future[KvorumError | None]


class UsageRecorder:
    """Submits this node's billing commands."""

    def __init__(self, groups: Groups, membership: Membership, clock: Clock) -> None:
        self._groups = groups
        self._membership = membership
        self._clock = clock
        self._queues: dict[str, list[_Waiting]] = {}
        self._arrived = asyncio.Event()

    async def record(self, tenant: str, request: usage_pb2.ReportUsageRequest) -> None:
        """Return once a valid report is committed. After a `KvorumError` it may be sent again."""
        billing = require_control(self._groups.control).machine.billing
        if billing.is_recorded(tenant, request.reporter, request.sequence):
            return
        queue = self._queues.setdefault(tenant, [])
        if len(queue) >= TENANT_REPORTS_MAX:
            raise OverloadedError(
                f"{len(queue)} usage reports of tenant {tenant} are waiting",
                limit=f"{TENANT_REPORTS_MAX} at once",
                retry_after_s=PROPOSAL_INTERVAL_S,
            )
        waiting = _Waiting(tenant, request, asyncio.get_running_loop().create_future())
        queue.append(waiting)
        self._arrived.set()
        if (error := await waiting.done) is not None:
            raise UnavailableError(
                f"the report was not confirmed: {error}", field=error_fields.GROUP
            )

    async def run(self) -> NoReturn:
        """Propose the waiting reports until cancelled."""
        while True:
            await self._arrived.wait()
            batch, failure = self._take_batch(), None
            try:
                await self._propose(batch)
            except KvorumError as error:
                failure = error
            for waiting in batch:
                if not waiting.done.cancelled():
                    waiting.done.set_result(failure)
            await asyncio.sleep(PROPOSAL_INTERVAL_S)

    def _take_batch(self) -> list[_Waiting]:
        """Take reports from the tenants in turn. Those that were served go to the back."""
        turns = itertools.chain.from_iterable(itertools.zip_longest(*self._queues.values()))
        batch = list(itertools.islice(filter(None, turns), _BATCH_REPORTS_MAX))
        for waiting in batch:
            if rest := self._queues.pop(waiting.tenant)[1:]:
                self._queues[waiting.tenant] = rest
        if not self._queues:
            self._arrived.clear()
        return batch

    async def _propose(self, batch: Sequence[_Waiting]) -> None:
        billing = (await self._groups.read_control(_PROPOSAL_S)).billing
        day, reports = self._clock.unix_ms() // _DAY_MS, []
        for tenant, request, _ in batch:
            name = request.namespace
            totals = _priced(request.spans, billing.prices_of(tenant, name))
            reports.append(Report(tenant, name, day, request.reporter, request.sequence, totals))
            await asyncio.sleep(0)  # a full report takes milliseconds
        result = await self.submit(Kind.RECORD_USAGE, encode_body(reports), _PROPOSAL_S)
        if result.outcome is not Outcome.OK:
            raise InternalError(f"the control group rejected usage: {result.outcome.name}")

    async def submit(self, kind: Kind, body: bytes, deadline_s: float) -> Result:
        """Submit a command, unless it would halt a replica of release 0.1.0.

        Raises:
            UnavailableError: a member of the control group must be upgraded first.
            KvorumError: see `Group.submit`.
        """
        control = require_control(self._groups.control)
        names = [one.name for one in members_of(self._groups.map_store.map, CONTROL_SHARD)]
        try:
            async with asyncio.timeout(deadline_s):
                while any(map(self._membership.awaits_release, names)):  # noqa: ASYNC110  # also ends by a member's timeout
                    await asyncio.sleep(_HEARTBEAT_POLL_S)
        except TimeoutError:
            raise UnavailableError("a member of shard 0 has sent no heartbeat yet") from None
        if old := [name for name in self._membership.legacy() if name in names]:
            raise UnavailableError(
                f"{', '.join(old)} must be upgraded first: release 0.1.0 has no billing",
                field="members",
            )
        # A member that is down may run 0.1.0 too, unless an earlier command shows that none does.
        billing = control.machine.billing
        unknown = [name for name in names if not self._membership.is_upgraded(name)]
        if unknown and not (billing.days or billing.prices or billing.hot):
            raise UnavailableError(
                f"billing starts once the release of {', '.join(unknown)} is known", field="members"
            )
        return await control.submit(kind, body, deadline_s)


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
