"""Finds the longest cached prefix of a prompt on the event loop, with hedging and failover.

A prompt of one segment takes one request. A longer one takes two parallel rounds: `PEEK` finds the
prefix, and `RETAIN` leases and refreshes exactly that prefix on its replicas.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Collection
from typing import Final

from kvorum.client.errors import parse_miss_reason
from kvorum.client.ops.planner import (
    LookupBudget,
    LookupPlan,
    LookupRequests,
    RequestPlanner,
)
from kvorum.client.results import Hit, NodeLease
from kvorum.client.settings import Transport
from kvorum.client.transport.bulk.lookup import lookup
from kvorum.client.transport.bulk.sessions import Transports
from kvorum.client.transport.lookup_messages import BlockInfo, LookupQuery, LookupResponse
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain
from kvorum.core.lookup_mode import LookupMode
from kvorum.placement import Member
from kvorum.v1 import cache_pb2

_LOG: Final = logging.getLogger(__name__)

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

    async def run(
        self,
        query: LookupQuery,
        chain: Chain,
        budget: LookupBudget,
        partial: LookupPlan | None = None,
        tried: Collection[str] = (),
    ) -> Hit:
        """Return the longest prefix confirmed within the budget; never raises.

        `partial` and `tried` are the progress and the failed nodes of the caller's thread.
        """
        caches = self._planner.caches(query.meta, time.monotonic(), tried)
        plan = partial or LookupPlan(self._planner, query, chain, tried, caches)
        plan.exclude_down_nodes()
        if query.meta.offload is not None:
            plan.edge_wait_s = budget.edge_wait_s(time.monotonic())
        if partial is None and not tried:
            self._planner.lookup_budgets.earn()
        if budget.left_s(time.monotonic()) > 0:
            await self._query(plan, budget, resumed=partial is not None)
        plan.finish(budget, tried, time.monotonic())
        if not plan.sent_at:
            await asyncio.sleep(0)  # a caller that retries at once must not starve the probes
        if requests := plan.retain_requests():
            sent_at = time.monotonic()
            plan.add_leases(sent_at, await self.broadcast(requests, budget.deadline))
        return plan.hit(chain)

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
            for task in tasks:
                task.cancel()

    async def broadcast(
        self, requests: LookupRequests, deadline: float
    ) -> dict[str, LookupResponse]:
        """Send `RETAIN` or `ANNOUNCE` requests; return the responses that arrive in time."""
        now, tasks = time.monotonic(), {}
        async with asyncio.TaskGroup() as group:
            for member, query in requests:
                wait_s = self._planner.broadcast_wait_s(member.name, query)
                tasks[member.name] = group.create_task(self._call(member, query, now + wait_s))
            _, pending = await asyncio.wait(tasks.values(), timeout=max(deadline - now, 0))
            for task in pending:
                task.cancel()
        results = {node: task.result() for node, task in tasks.items() if task not in pending}
        return {node: one for node, one in results.items() if isinstance(one, LookupResponse)}

    async def _call(
        self, member: Member, query: LookupQuery, deadline: float
    ) -> LookupResponse | KvorumError:
        started = time.monotonic()
        try:
            response = await self._call_bulk(member, query, deadline)
            if response is None:
                method = self._rpc.link(member).cache.Lookup
                timeout_s = deadline - time.monotonic()
                message = query.message()
                response = _from_grpc(
                    member, await self._rpc.unary(member, method, message, timeout_s)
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
        if self._bulk.pool(member) is None:
            return None
        try:
            response = await self._bulk.executor.run_lookup(
                member.name,
                lambda: lookup(self._bulk, member, query, deadline, deadline - time.monotonic()),
            )
        except KvorumError as error:
            self._rpc.record_failure(member.name, error)
            raise
        if response is None:
            return None
        if not query.quiet:
            self._health.of(member.name).breaker.record_success()
        return response.to_response(member)


def _from_grpc(member: Member, response: cache_pb2.LookupResponse) -> LookupResponse:
    lease = None
    if response.HasField("lease"):
        granted = response.lease
        lease = NodeLease(
            member.name, granted.expires_unix_ms, granted.duration_ms, granted.incarnation
        )
    blocks = [_block_info(block, member.shard) for block in response.blocks]
    staleness_s = response.answerer.staleness_ms / 1000
    return LookupResponse(
        blocks, lease, Transport.GRPC.value, staleness_s, present=response.present_blocks
    )


def _block_info(block: cache_pb2.BlockState, shard: int) -> BlockInfo | None:
    if block.shard != shard and block.miss:
        return None
    if block.miss:
        return BlockInfo(parse_miss_reason(block.miss))
    return BlockInfo(None, block.group, block.size_bytes, block.parts, tuple(block.zones))
