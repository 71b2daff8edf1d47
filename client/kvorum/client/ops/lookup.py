"""Finds the longest cached prefix of a prompt on the event loop, with hedging and failover.

A lookup normally takes one round; see `LookupPlan`. What a long one leaves for later, the refresh
of its prefix on all replicas, is sent from here for both clients.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NoReturn

from kvorum.client.config.settings import Transport
from kvorum.client.ops.planner.budgets import LookupBudget
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import QUIET_S, LookupRequests, RequestPlanner
from kvorum.client.transport.bulk.lookup import lookup, lookup_all
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.errors import parse_miss_reason
from kvorum.client.transport.lookup_messages import LookupQuery, LookupResponse
from kvorum.client.transport.wakeup import Wakeup
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import Hit, NodeLease
from kvorum.core import limits
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.core.keys import Chain
from kvorum.core.lookups.block_states import STATE, with_cold_flags
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.placement.topology import Member
from kvorum.v1 import cache_pb2

_LOG: Final = logging.getLogger(__name__)

FOLLOW_UP_DELAY_S: Final = 0.01
"""Keeps the refreshes away from the fetch that follows a lookup, and collects them in batches."""
_SEND_S: Final = 0.5
"""Time limit of a batch of refreshes over one transport. No lookup waits for it."""
_ALL_NODES: Final = "*"
_WARN_TIMEOUTS: Final = 3
_WARN_WINDOW_S: Final = 300.0


class TimeoutWarning:
    """Logs one warning when lookups time out repeatedly, and again only after a quiet period."""

    def __init__(self) -> None:
        self._times = deque[float](maxlen=_WARN_TIMEOUTS)
        self._logged = False

    def record(self, budget_s: float | None) -> None:
        """Record a timeout of a lookup with this budget; None for the default."""
        now, times = time.monotonic(), self._times
        if times and now - times[-1] > _WARN_WINDOW_S:
            self._logged = False
        times.append(now)
        if not self._logged and len(times) == _WARN_TIMEOUTS and now - times[0] <= _WARN_WINDOW_S:
            self._logged = True
            _LOG.warning(
                "lookups time out repeatedly and count as misses: budget=%s; check `kvorum status`,"
                " or raise ClientSettings.lookup_budget_s or the call's budget_s",
                "default" if budget_s is None else f"{budget_s:g} s",
            )


class LookupRunner:
    """Performs the requests of a `LookupPlan` on the event loop."""

    def __init__(self, transports: Transports, planner: RequestPlanner) -> None:
        self._rpc, self._bulk = transports
        self._health = planner.health
        self._planner = planner
        self._wakeup = Wakeup()

    async def run(
        self, plan: LookupPlan, chain: Chain, budget: LookupBudget, tried: Collection[str] = ()
    ) -> Hit:
        """Return the longest prefix confirmed within the budget; never raises.

        The caller's thread may have begun the `plan`; `tried` are the nodes that failed there.
        """
        resumed = bool(plan.sent_at)
        plan.exclude_down_nodes()
        if plan.query.meta.offload is not None:
            plan.edge_wait_s = budget.edge_wait_s(time.monotonic())
        if not resumed and not tried:
            self._planner.lookup_budgets.earn()
        if budget.left_s(time.monotonic()) > 0:
            await self._query(plan, budget, resumed=resumed)
        plan.finish(budget, tried, time.monotonic())
        if not plan.sent_at:
            await asyncio.sleep(0)  # a caller that retries at once must not starve the probes
        sent_at = time.monotonic()
        if requests := plan.lease_requests(sent_at):
            plan.add_leases(sent_at, await self.broadcast(requests, budget.deadline))
        self.defer(plan)
        return plan.hit(chain)

    def defer(self, plan: LookupPlan) -> None:
        """Queue the follow-up requests of a finished lookup. Callable from any thread."""
        if not plan.has_follow_up:
            return
        self._planner.follow_ups.append(plan)
        self._wakeup.notify()

    async def run_follow_ups(self) -> NoReturn:
        """Send the queued requests every `FOLLOW_UP_DELAY_S`, until cancelled."""
        while True:
            await self._wakeup.wait(lambda: self._planner.follow_ups)
            await asyncio.sleep(FOLLOW_UP_DELAY_S)
            await self.send_follow_ups()

    async def send_follow_ups(self) -> None:
        """Send the queued requests now."""
        await self._send_hints(self._planner.take_follow_ups())

    async def release(self, meta: ClusterMetadata, node: Member, keys: Sequence[bytes]) -> None:
        """Undo one lease on a node for each key."""
        for begin in range(0, len(keys), limits.LOOKUP_BLOCKS_MAX):
            batch = tuple(keys[begin : begin + limits.LOOKUP_BLOCKS_MAX])
            query = LookupQuery(meta, batch, 0, mode=LookupMode.RELEASE, quiet=True)
            await self._send_hints([(node, query)])

    async def _send_hints(self, requests: LookupRequests) -> None:
        """A request that fails is not repeated."""
        if requests and self._bulk.enabled:
            requests.sort(key=lambda request: request[0].name)  # a node then wakes up once
            send = partial(lookup_all, self._bulk, requests, time.monotonic() + _SEND_S, QUIET_S)
            try:
                results = await self._bulk.executor.run_lookup(_ALL_NODES, send)
            except UnavailableError:  # the interpreter is exiting
                return
            requests = [
                one for one, result in zip(requests, results, strict=True) if result is None
            ]
        if requests:
            await self.broadcast(requests, time.monotonic() + _SEND_S, _SEND_S)

    async def _query(self, plan: LookupPlan, budget: LookupBudget, *, resumed: bool) -> None:
        """Send requests and process responses until no pending one can extend the prefix."""
        tasks: dict[asyncio.Task[LookupResponse | KvorumError], str] = {}

        def send(nodes: list[str]) -> bool:
            for node in nodes:
                plan.sent(node, time.monotonic())
                tasks[group.create_task(self._call(*plan.request(node), budget.deadline))] = node
            return bool(nodes)

        async with asyncio.TaskGroup() as group:
            send(plan.first_choices())
            send(plan.failover() if resumed else [])
            for node in list(plan.pending):
                send(plan.early_hedge(node))
            while awaited := plan.merge.awaited(plan.pending):
                now = time.monotonic()
                if budget.left_s(now) <= 0:
                    break
                hedge_at = plan.hedge_at(awaited)
                wait_s = max(min(budget.slice_s(now), hedge_at - now), 0)
                done, _ = await asyncio.wait(
                    tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
                )
                budget.wait_s -= min(wait_s, time.monotonic() - now) if done else wait_s
                for task in done:
                    plan.completed(tasks.pop(task), task.result())
                now = time.monotonic()
                if budget.left_s(now) > 0 and not send(plan.failover()):
                    send(plan.hedge() if not done and now >= hedge_at else [])
            await _await_stragglers(plan, budget, tasks)
            for task in tasks:
                task.cancel()

    async def broadcast(
        self, requests: LookupRequests, deadline: float, wait_s_min: float = 0.0
    ) -> dict[str, LookupResponse]:
        """Send requests that report no blocks; return the responses that arrive in time."""
        now = time.monotonic()
        tasks: dict[asyncio.Task[LookupResponse | KvorumError], str] = {}
        async with asyncio.TaskGroup() as group:
            for member, query in requests:
                wait_s = max(self._planner.broadcast_wait_s(member.name, query), wait_s_min)
                tasks[group.create_task(self._call(member, query, now + wait_s))] = member.name
            _, pending = await asyncio.wait(tasks, timeout=max(deadline - now, 0))
            for task in pending:
                task.cancel()
        results = {node: task.result() for task, node in tasks.items() if task not in pending}
        return {node: one for node, one in results.items() if isinstance(one, LookupResponse)}

    async def _call(
        self, member: Member, query: LookupQuery, deadline: float
    ) -> LookupResponse | KvorumError:
        started = time.monotonic()
        try:
            response = await self._call_bulk(member, query, deadline)
            if response is None:
                link = self._rpc.link(member)
                method = (link.strong_cache if query.meta.strong else link.cache).Lookup
                timeout_s = deadline - time.monotonic()
                message = query.message()
                response = _from_grpc(
                    member, query, await self._rpc.unary(member, method, message, timeout_s)
                )
        except KvorumError as error:
            return error
        if query.mode <= LookupMode.PEEK:
            self._health.of(member.name).record_lookup(time.monotonic() - started)
        return response

    async def _call_bulk(
        self, member: Member, query: LookupQuery, deadline: float
    ) -> LookupResponse | None:
        """Query over the bulk protocol; None to fall back to gRPC."""
        pool = self._bulk.pool(member)
        if pool is None:
            return None
        try:
            response = await self._bulk.executor.run_lookup(
                member.name,
                lambda: lookup(
                    self._bulk, member, pool, query, deadline, deadline - time.monotonic()
                ),
            )
        except KvorumError as error:
            self._rpc.record_failure(member.name, error)
            raise
        if response is None:
            return None
        if not query.quiet:
            self._health.of(member.name).breaker.record_success()
        return response


async def _await_stragglers(
    plan: LookupPlan,
    budget: LookupBudget,
    tasks: Mapping[asyncio.Task[LookupResponse | KvorumError], str],
) -> None:
    """Wait briefly for the responses that `LookupPlan.stragglers` wants."""
    nodes, wait_s = plan.stragglers(budget, time.monotonic())
    if wait_s > 0 and (wanted := [task for task, node in tasks.items() if node in nodes]):
        done, _ = await asyncio.wait(wanted, timeout=wait_s)
        for task in done:
            plan.completed(tasks[task], task.result())


def _from_grpc(
    member: Member, query: LookupQuery, response: cache_pb2.LookupResponse
) -> LookupResponse:
    lease = None
    if response.HasField("lease"):
        granted = response.lease
        lease = NodeLease(
            member.name, granted.expires_unix_ms, granted.duration_ms, granted.incarnation
        )
    states = b"".join([_pack_state(block, member.shard) for block in response.blocks])
    zones = None
    if query.meta.strong:
        pairs = zip(query.keys, response.blocks, strict=False)
        zones = {key: tuple(block.zones) for key, block in pairs}
    staleness_s = response.answerer.staleness_ms / 1000
    transport = Transport.GRPC.value
    return LookupResponse(
        states, response.present_blocks, lease, transport, None, staleness_s, zones
    )


def _pack_state(block: cache_pb2.BlockState, shard: int) -> bytes:
    if not block.miss:
        state = STATE.pack(0, 0, block.parts, block.size_bytes, block.group)
        return with_cold_flags(state, b"\1") if block.cold else state
    reason = parse_miss_reason(block.miss) if block.shard == shard else MissReason.STALE_EPOCH
    return STATE.pack(reason, 0, 0, 0, 0)
