"""Finds the longest cached prefix of a prompt on the event loop, with hedging and failover.

A prompt of one segment takes one request. A longer one takes two parallel rounds: `PEEK` finds the
prefix, and `RETAIN` leases and refreshes exactly that prefix on its replicas.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from kvorum.client.cluster.metadata import ClusterMetadata, Segment
from kvorum.client.errors import miss_reason_of, parse_miss_reason
from kvorum.client.ops.planner import RequestBudgets
from kvorum.client.ops.prefix import PrefixMerge, make_hit
from kvorum.client.results import Hit, NodeLease
from kvorum.client.settings import Transport
from kvorum.client.stats import ClientStats
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.pool import Transports
from kvorum.client.transport.bulk.shm import ShmLocations
from kvorum.client.transport.messages import BlockInfo, LookupQuery, LookupResponse, Span
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain, slot_of
from kvorum.core.lookup_mode import LookupMode
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member
from kvorum.v1 import cache_pb2

_LOG: Final = logging.getLogger(__name__)

_TOKEN_S: Final = 20e-6
"""Prefill time that a hit saves per token, at 50,000 tokens per second."""
_ROUND_TRIPS: Final = 6
"""Opening the namespace, the lookup and a failover, with a factor of two for jitter."""
_SLICE_S: Final = 0.002
_WARN_TIMEOUTS: Final = 3
_WARN_WINDOW_S: Final = 300.0
KEY_S: Final = 20e-6
"""Allowance for each key of a request before its response counts as slow."""
QUIET_S: Final = 0.05
"""Seconds that delivering a request without a response may take, plus two round trips."""


def default_budget_s(tokens: int, round_trip_s: float) -> float:
    """Return the budget of a lookup for which neither the call nor the settings give one."""
    budget_s = limits.LOOKUP_BUDGET_S_DEFAULT + _TOKEN_S * tokens + _ROUND_TRIPS * round_trip_s
    return min(budget_s, limits.LOOKUP_BUDGET_S_CAP)


@dataclass(slots=True)
class LookupBudget:
    """The time left to one lookup.

    Attributes:
        end: the deadline, in seconds of the monotonic clock.
        wait_s: for the default budget, the seconds left to wait for nodes. Only waiting is charged
            to it, not time spent in the client. Infinite for an explicit budget.
    """

    deadline: float
    wait_s: float = math.inf

    def left_s(self) -> float:
        """Return the seconds left; 0 or less once the budget is spent."""
        return min(self.deadline - time.monotonic(), self.wait_s)

    def slice_s(self) -> float:
        """Return how long the next wait on the event loop may be.

        The default budget waits in short slices and is charged at most their nominal length, so a
        busy interpreter that delays the loop does not use it up.
        """
        return self.left_s() if self.wait_s == math.inf else min(self.left_s(), _SLICE_S)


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


@dataclass(slots=True)
class LookupState:
    """One lookup in progress, shared by both drivers.

    Attributes:
        spans: the prompt's segments with their replicas.
        sent_at: when each node was sent its request.
        leases: granted leases, each with the time of its request.
        response_counts: response count of each pending node when a hedge was due but had no budget.
        exhausted: whether no further replica may be tried.
    """

    query: LookupQuery
    spans: list[Span]
    members: dict[str, Member]
    merge: PrefixMerge = field(init=False)
    sent_at: dict[str, float] = field(default_factory=dict)
    pending: dict[asyncio.Task[LookupResponse | KvorumError], str] = field(default_factory=dict)
    leases: list[tuple[float, NodeLease]] = field(default_factory=list)
    transports: dict[str, None] = field(default_factory=dict)
    response_counts: dict[str, int] = field(default_factory=dict)
    exhausted: bool = False
    staleness_s: float = 0.0

    def __post_init__(self) -> None:
        self.merge = PrefixMerge(self.spans)

    def request(self, node: str) -> tuple[Member, LookupQuery]:
        """Return a node and its part of the lookup."""
        return self.members[node], self.query.for_node(node, self.spans)

    def add(self, node: str, sent_at: float, response: LookupResponse) -> None:
        """Merge the response to `request`."""
        self.sent_at[node] = sent_at
        self.merge.add_partial(node, response.blocks)
        self.transports[response.transport] = None
        self.staleness_s = max(self.staleness_s, response.staleness_s)
        if response.lease is not None:
            self.leases.append((sent_at, response.lease))

    def retain_requests(self) -> list[tuple[Member, LookupQuery]]:
        """Return the second round: lease the prefix where it was found, refresh other replicas."""
        if self.query.mode is not LookupMode.PEEK:
            return []
        keys, holders = self.query.keys[: len(self.merge.found)], self._holders()
        leased = self.query._replace(keys=keys, mode=LookupMode.RETAIN)
        quiet = leased._replace(lease_ms=0, quiet=True)
        requests = [
            (
                member,
                (leased if node in holders and leased.lease_ms else quiet).for_node(
                    node, self.spans
                ),
            )
            for node, member in self.members.items()
        ]
        return sorted((one for one in requests if one[1].keys), key=lambda one: one[1].quiet)

    def add_leases(self, sent_at: float, responses: Mapping[str, LookupResponse]) -> None:
        """Record the leases of the second round, if together they cover the whole prefix."""
        holders = self._holders()
        leases = {
            node: response.lease
            for node, response in responses.items()
            if response.lease is not None and response.present >= holders[node]
        }
        if not any(map(leases.keys().isdisjoint, {found.nodes for found in self.merge.found})):
            self.leases += [(sent_at, lease) for lease in leases.values()]

    def hit(self, chain: Chain, located: ShmLocations | None = None) -> Hit:
        """Return the result."""
        meta, merge = self.query.meta, self.merge
        hit = make_hit(meta, chain, merge, self.leases, tuple(self.transports), located)
        if not meta.strong:
            return hit
        return replace(
            hit,
            consistency=self.query.consistency.value,
            staleness_s=self.staleness_s,
            zones=tuple(found.info.zones for found in merge.found[: len(hit.blocks)]),
        )

    def _holders(self) -> Counter[str]:
        """Return the number of blocks of the prefix that each node reported."""
        blocks = Counter[str]()
        for nodes, count in Counter([found.nodes for found in self.merge.found]).items():
            blocks.update(dict.fromkeys(nodes, count))
        return blocks


class LookupRunner:
    """Runs lookups on the event loop."""

    def __init__(
        self,
        transports: Transports,
        budgets: RequestBudgets,
        failover_s: float,
        stats: ClientStats,
    ) -> None:
        self._rpc, self._bulk = transports
        self._health = transports.rpc.health
        self._budgets = budgets
        self._hedges, self._retries = budgets
        self.failover_s = failover_s
        self._stats = stats

    def budget(self, meta: ClusterMetadata, chain: Chain, budget_s: float | None) -> LookupBudget:
        """Start the budget of a lookup; `budget_s` is None for the default."""
        if budget_s is not None:
            return LookupBudget(time.monotonic() + budget_s)
        round_trip_s = 0.0
        for key in chain.keys[:: meta.segment_blocks]:
            for member in meta.replicas_of(slot_of(key)):
                round_trip_s = max(round_trip_s, self._health.of(member.name).round_trip_s)
        deadline = time.monotonic() + limits.LOOKUP_BUDGET_S_CAP
        return LookupBudget(deadline, default_budget_s(chain.tokens, round_trip_s))

    async def run(
        self,
        query: LookupQuery,
        chain: Chain,
        budget: LookupBudget,
        partial: LookupState | None = None,
        tried: Collection[str] = (),
    ) -> Hit:
        """Return the longest prefix confirmed within the budget; never raises.

        `partial` holds the responses that the caller's thread has received. Nodes in `tried` just
        failed or were late, so other replicas go first.
        """
        state = partial or LookupState(query, *self.spans(query.meta, chain, tried))
        merge, deadline = state.merge, budget.deadline
        for node in state.members:
            if not self._health.allows(node):
                merge.fail(node, MissReason.NODE_DOWN)
        async with asyncio.TaskGroup() as group:
            if partial is None and not tried:
                self._budgets.earn()
            if budget.left_s() > 0:
                self._send(
                    group,
                    state,
                    [one for one in merge.first_choices() if one not in state.sent_at],
                    deadline,
                )
                if partial is not None:
                    self._fail_over(group, state, deadline)
                self._hedge_degraded(group, state, deadline)
            await self._collect(group, state, budget)
            for task in state.pending:
                task.cancel()
        self._record_slow_nodes(state)
        not_queried = merge.untried(state.sent_at) if budget.left_s() <= 0 else ()
        for node in {*state.pending.values(), *(set(tried) - state.sent_at.keys()), *not_queried}:
            merge.fail(node, MissReason.TIMEOUT)
        if not state.sent_at:
            await asyncio.sleep(0)  # a caller that retries at once must not starve the probes
        if requests := self.deliverable(state.retain_requests()):
            sent_at = time.monotonic()
            state.add_leases(sent_at, await self.broadcast(requests, deadline))
        return state.hit(chain)

    def announcements(
        self, meta: ClusterMetadata, chain: Chain
    ) -> list[tuple[Member, LookupQuery]]:
        """Return the requests that precede a store: they give each replica its segments' order."""
        if meta.strong or len(chain.keys) <= meta.segment_blocks:
            return []
        query = LookupQuery.of(meta, chain, 0.0)._replace(mode=LookupMode.ANNOUNCE, quiet=True)
        state = LookupState(query, *self.spans(meta, chain))
        return self.deliverable(map(state.request, state.members))

    def deliverable(
        self, requests: Iterable[tuple[Member, LookupQuery]]
    ) -> list[tuple[Member, LookupQuery]]:
        """Return the requests whose node is neither down nor being probed."""
        health = self._health
        return [
            (member, query)
            for member, query in requests
            if health.allows(member.name) and not health.is_suspect(member.name)
        ]

    async def broadcast(
        self, requests: Sequence[tuple[Member, LookupQuery]], deadline: float
    ) -> dict[str, LookupResponse]:
        """Send `RETAIN` or `ANNOUNCE` requests; return the responses that arrive by `end`."""
        now, tasks = time.monotonic(), {}
        async with asyncio.TaskGroup() as group:
            for member, query in requests:
                wait_s = QUIET_S if query.quiet else self._bulk.stall_s
                wait_s += 2 * self._health.of(member.name).round_trip_s
                tasks[member.name] = group.create_task(self._call(member, query, now + wait_s))
            _, pending = await asyncio.wait(tasks.values(), timeout=max(deadline - now, 0))
            for task in pending:
                task.cancel()
        results = {node: task.result() for node, task in tasks.items() if task not in pending}
        return {node: one for node, one in results.items() if isinstance(one, LookupResponse)}

    def spans(
        self, meta: ClusterMetadata, chain: Chain, tried: Collection[str] = ()
    ) -> tuple[list[Span], dict[str, Member]]:
        """Return the blocks that a lookup asks for, by replicas, and the replicas by name."""
        count = limits.LOOKUP_BLOCKS_MAX // chain.blocks_per_segment
        segments = [self._reachable(meta, segment) for segment in meta.segments(chain)[:count]]
        members = {member.name: member for segment in segments for member in segment.replicas}
        spans = [
            Span(segment.begin, segment.end, self._order(segment.replicas, tried))
            for segment in segments
        ]
        return spans, members

    def _reachable(self, meta: ClusterMetadata, segment: Segment) -> Segment:
        """Return a segment with those who stand in for its replicas, if none can be reached."""
        replicas = meta.replicas_of(segment.slot)
        if meta.strong or any(self._health.allows(member.name) for member in replicas):
            return segment
        # One of them may be there already, because the slot is hot.
        others = dict.fromkeys((*segment.replicas, *meta.fallback_nodes(segment.slot)))
        return replace(segment, replicas=tuple(others))

    def _order(self, replicas: Sequence[Member], tried: Collection[str]) -> tuple[str, ...]:
        """Return the names of replicas, nearest first but for those in doubt and those tried."""
        names = (member.name for member in replicas)
        return tuple(sorted(names, key=lambda name: (self._health.is_suspect(name), name in tried)))

    def _send(
        self, group: asyncio.TaskGroup, state: LookupState, nodes: Iterable[str], deadline: float
    ) -> None:
        for node in nodes:
            now = time.monotonic()
            state.sent_at[node] = now
            call = self._call(*state.request(node), deadline)
            state.pending[group.create_task(call)] = node

    def _hedge_degraded(
        self, group: asyncio.TaskGroup, state: LookupState, deadline: float
    ) -> None:
        """Hedge immediately for nodes whose last request failed or timed out."""
        for node in list(state.pending.values()):
            nodes = state.merge.untried(state.sent_at)[:1]
            if nodes and self._health.of(node).breaker.degraded and self._hedges.spend():
                self._stats.hedges += 1
                self._send(group, state, nodes, deadline)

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
            node, elapsed_s = self._health.of(member.name), time.monotonic() - started
            node.lookups.add(elapsed_s)
            node.observe(elapsed_s)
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
                lambda: exchange.lookup(
                    self._bulk, member, query, deadline, deadline - time.monotonic()
                ),
            )
        except KvorumError as error:
            self._rpc.record_failure(member.name, error)
            raise
        if response is None:
            return None
        if not query.quiet:
            self._health.of(member.name).breaker.record_success()
        return response.to_response(member)

    async def _collect(
        self, group: asyncio.TaskGroup, state: LookupState, budget: LookupBudget
    ) -> None:
        """Process responses until no pending one can extend the prefix."""
        merge, deadline = state.merge, budget.deadline
        while candidates := merge.awaited(state.pending.values()):
            now = time.monotonic()
            if budget.left_s() <= 0:
                return
            hedge_at = self._hedge_at(state, candidates)
            wait_s = max(min(budget.slice_s(), hedge_at - now), 0)
            done, _ = await asyncio.wait(
                state.pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
            )
            budget.wait_s -= min(wait_s, time.monotonic() - now) if done else wait_s
            for task in done:
                self._handle_response(state, state.pending.pop(task), task.result())
            if budget.left_s() <= 0 or self._fail_over(group, state, deadline):
                continue
            if not done and time.monotonic() >= hedge_at:
                self._hedge(group, state, deadline)

    def _fail_over(self, group: asyncio.TaskGroup, state: LookupState, deadline: float) -> bool:
        """Query the other replicas of the first missing block once one has missed or failed."""
        merge = state.merge
        if (
            state.exhausted
            or not merge.needs_failover()
            or not (nodes := merge.untried(state.sent_at))
        ):
            return False
        self._stats.failovers += len(nodes)
        self._send(group, state, nodes, deadline)
        return True

    def _hedge_at(self, state: LookupState, candidates: Sequence[str]) -> float:
        """Return when to hedge; infinity if no replica is left."""
        if state.exhausted or not state.merge.untried(state.sent_at):
            return float("inf")
        last = max(candidates, key=lambda node: state.sent_at[node])
        if state.response_counts:
            return state.sent_at[last] + self.failover_s
        return self._slow_at(state, last)

    def _slow_at(self, state: LookupState, node: str) -> float:
        keys = max(len(state.query.keys) - state.query.meta.segment_blocks, 0)
        return state.sent_at[node] + self._health.of(node).lookups.hedge_delay_s + KEY_S * keys

    def _hedge(self, group: asyncio.TaskGroup, state: LookupState, deadline: float) -> None:
        """Ask a further replica: as a hedge if the budget has one, else of a node that is silent.

        One that answers others is only slow. If all are, to ask them twice makes them slower.
        """
        responses = {node: self._health.of(node).lookups.count for node in state.pending.values()}
        if state.response_counts:
            all_responsive = responses.items().isdisjoint(state.response_counts.items())
            if all_responsive and not self._retries.spend():
                state.exhausted = True
                return
            self._stats.failovers += 1
        elif self._hedges.spend():
            self._stats.hedges += 1
        else:
            state.response_counts = responses
            return
        state.response_counts = {}
        self._send(group, state, state.merge.untried(state.sent_at)[:1], deadline)

    def _handle_response(
        self, state: LookupState, node: str, response: LookupResponse | KvorumError
    ) -> None:
        if isinstance(response, KvorumError):
            state.merge.fail(node, miss_reason_of(response))
            state.exhausted |= not self._retries.allows(response)
            return
        state.add(node, state.sent_at[node], response)

    def _record_slow_nodes(self, state: LookupState) -> None:
        """Record a timeout for each pending node that exceeded its usual latency."""
        now = time.monotonic()
        for node in state.pending.values():
            if now >= self._slow_at(state, node):
                self._health.record_timeout(node)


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
    if block.shard != shard:
        return None
    if block.miss:
        return BlockInfo(parse_miss_reason(block.miss))
    return BlockInfo(None, block.group, block.size_bytes, block.parts, tuple(block.zones))
