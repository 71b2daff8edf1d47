"""Finds the longest prefix of a prompt: nearest replicas first, with hedging and failover.

A prompt of one segment takes one request. A longer one takes two rounds, each in parallel: `PEEK`
finds the prefix, and `RETAIN` leases and refreshes exactly that prefix on its replicas.

How long a lookup waits for the cluster, and the warning about repeated timeouts.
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

from kvorum.client.cluster.metadata import Segment, View
from kvorum.client.errors import miss_of, reason_of
from kvorum.client.ops.planner import Budgets
from kvorum.client.ops.prefix import PrefixMerge, make_hit
from kvorum.client.results import Hit, NodeLease
from kvorum.client.settings import Transport
from kvorum.client.stats import ClientStats
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.pool import Lines
from kvorum.client.transport.bulk.shm import Located
from kvorum.client.transport.messages import LookupAnswer, Question, Seen, Span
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

    end: float
    wait_s: float = math.inf

    def left_s(self) -> float:
        """Return the seconds left; 0 or less once the budget is spent."""
        return min(self.end - time.monotonic(), self.wait_s)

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
    """One lookup in progress.

    Attributes:
        question: the lookup of the whole prompt.
        spans: its segments with their replicas.
        members: these replicas by name.
        merge: the prefix confirmed so far.
        asked: when each node was sent its request, in seconds of the monotonic clock.
        pending: the requests in flight.
        leases: granted leases, each with the time of its request.
        transports: the transports of the responses.
        answers: response count of each pending node when a hedge was due but had no budget.
        is_over: whether no further replica is to be tried.
        staleness_s: the greatest staleness of a response.
    """

    question: Question
    spans: list[Span]
    members: dict[str, Member]
    merge: PrefixMerge = field(init=False)
    asked: dict[str, float] = field(default_factory=dict)
    pending: dict[asyncio.Task[LookupAnswer | KvorumError], str] = field(default_factory=dict)
    leases: list[tuple[float, NodeLease]] = field(default_factory=list)
    transports: dict[str, None] = field(default_factory=dict)
    answers: dict[str, int] = field(default_factory=dict)
    is_over: bool = False
    staleness_s: float = 0.0

    def __post_init__(self) -> None:
        self.merge = PrefixMerge(self.spans)

    def request(self, node: str) -> tuple[Member, Question]:
        """Return a node and its part of the lookup."""
        return self.members[node], self.question.for_node(node, self.spans)

    def add(self, node: str, asked: float, answer: LookupAnswer) -> None:
        """Merge the response to `request`."""
        self.asked[node] = asked
        self.merge.answer_own(node, answer.blocks)
        self.transports[answer.transport] = None
        self.staleness_s = max(self.staleness_s, answer.staleness_s)
        if answer.lease is not None:
            self.leases.append((asked, answer.lease))

    def retain_requests(self) -> list[tuple[Member, Question]]:
        """Return the second round: lease the prefix where it was found, refresh other replicas."""
        if self.question.mode is not LookupMode.PEEK:
            return []
        keys, holders = self.question.keys[: len(self.merge.found)], self._holders()
        leased = self.question._replace(keys=keys, mode=LookupMode.RETAIN)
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

    def add_leases(self, asked: float, answers: Mapping[str, LookupAnswer]) -> None:
        """Record the leases of the second round, if together they cover the whole prefix."""
        holders = self._holders()
        leases = {
            node: answer.lease
            for node, answer in answers.items()
            if answer.lease is not None and answer.present >= holders[node]
        }
        if not any(map(leases.keys().isdisjoint, {found.nodes for found in self.merge.found})):
            self.leases += [(asked, lease) for lease in leases.values()]

    def hit(self, chain: Chain, located: Located | None = None) -> Hit:
        """Return the result."""
        view, merge = self.question.view, self.merge
        hit = make_hit(view, chain, merge, self.leases, tuple(self.transports), located)
        if not view.strong:
            return hit
        return replace(
            hit,
            consistency=self.question.consistency.value,
            staleness_s=self.staleness_s,
            zones=tuple(found.seen.zones for found in merge.found[: len(hit.blocks)]),
        )

    def _holders(self) -> Counter[str]:
        """Return the number of blocks of the prefix that each node reported."""
        blocks = Counter[str]()
        for nodes, count in Counter([found.nodes for found in self.merge.found]).items():
            blocks.update(dict.fromkeys(nodes, count))
        return blocks


class Lookup:
    """Finds prefixes.

    Args:
        lines: the ways to nodes.
        budgets: pay for hedges and retries.
        failover_s: seconds after which another replica is asked without a hedge to spend, if the
            node has answered nobody since.
        stats: counts.
    """

    def __init__(
        self,
        lines: Lines,
        budgets: Budgets,
        failover_s: float,
        stats: ClientStats,
    ) -> None:
        self._caller, self._plane = lines
        self._health = lines.caller.health
        self._budgets = budgets
        self._hedges, self._retries = budgets
        self.failover_s = failover_s
        self._stats = stats

    def budget(self, view: View, chain: Chain, budget_s: float | None) -> LookupBudget:
        """Start the budget of a lookup; `budget_s` is None for the default."""
        if budget_s is not None:
            return LookupBudget(time.monotonic() + budget_s)
        round_trip_s = 0.0
        for key in chain.keys[:: view.segment_blocks]:
            for member in view.replicas_of(slot_of(key)):
                round_trip_s = max(round_trip_s, self._health.of(member.name).round_trip_s)
        end = time.monotonic() + limits.LOOKUP_BUDGET_S_CAP
        return LookupBudget(end, default_budget_s(chain.tokens, round_trip_s))

    async def run(
        self,
        question: Question,
        chain: Chain,
        budget: LookupBudget,
        begun: LookupState | None = None,
        tried: Collection[str] = (),
    ) -> Hit:
        """Return the longest prefix that was confirmed within the budget; never raises.

        Args:
            question: the lookup.
            chain: keys of the prompt; at least one block.
            budget: the time left.
            begun: the responses that the caller's thread has received already.
            tried: nodes that just failed or were late: other replicas go first.
        """
        state = begun or LookupState(question, *self.spans(question.view, chain, tried))
        merge, end = state.merge, budget.end
        for node in state.members:
            if not self._health.allows(node):
                merge.fail(node, MissReason.NODE_DOWN)
        async with asyncio.TaskGroup() as group:
            if begun is None and not tried:
                self._budgets.earn()
            if budget.left_s() > 0:
                self._ask(
                    group, state, [one for one in merge.first() if one not in state.asked], end
                )
                if begun is not None:
                    self._fail_over(group, state, end)
                self._ask_suspects(group, state, end)
            await self._collect(group, state, budget)
            for task in state.pending:
                task.cancel()
        self._note_pending(state)
        unasked = merge.wanted(state.asked) if budget.left_s() <= 0 else ()
        for node in {*state.pending.values(), *(set(tried) - state.asked.keys()), *unasked}:
            merge.fail(node, MissReason.TIMEOUT)
        if not state.asked:
            await asyncio.sleep(0)  # a caller that retries at once must not starve the probes
        if requests := self.deliverable(state.retain_requests()):
            asked = time.monotonic()
            state.add_leases(asked, await self.broadcast(requests, end))
        return state.hit(chain)

    def announcements(self, view: View, chain: Chain) -> list[tuple[Member, Question]]:
        """Return the requests that precede a store: they give each replica its segments' order."""
        if view.strong or len(chain.keys) <= view.segment_blocks:
            return []
        question = Question.of(view, chain, 0.0)._replace(mode=LookupMode.ANNOUNCE, quiet=True)
        state = LookupState(question, *self.spans(view, chain))
        return self.deliverable(map(state.request, state.members))

    def deliverable(
        self, requests: Iterable[tuple[Member, Question]]
    ) -> list[tuple[Member, Question]]:
        """Return the requests whose node is neither down nor being probed."""
        health = self._health
        return [
            (member, question)
            for member, question in requests
            if health.allows(member.name) and not health.doubted(member.name)
        ]

    async def broadcast(
        self, requests: Sequence[tuple[Member, Question]], end: float
    ) -> dict[str, LookupAnswer]:
        """Send `RETAIN` or `ANNOUNCE` requests; return the responses that arrive by `end`."""
        now, tasks = time.monotonic(), {}
        async with asyncio.TaskGroup() as group:
            for member, question in requests:
                wait_s = QUIET_S if question.quiet else self._plane.stall_s
                wait_s += 2 * self._health.of(member.name).round_trip_s
                tasks[member.name] = group.create_task(self._call(member, question, now + wait_s))
            _, pending = await asyncio.wait(tasks.values(), timeout=max(end - now, 0))
            for task in pending:
                task.cancel()
        results = {node: task.result() for node, task in tasks.items() if task not in pending}
        return {node: one for node, one in results.items() if isinstance(one, LookupAnswer)}

    def spans(
        self, view: View, chain: Chain, tried: Collection[str] = ()
    ) -> tuple[list[Span], dict[str, Member]]:
        """Return the blocks that a lookup asks for, by replicas, and the replicas by name."""
        count = limits.LOOKUP_BLOCKS_MAX // chain.blocks_per_segment
        segments = [self._reachable(view, segment) for segment in view.segments(chain)[:count]]
        members = {member.name: member for segment in segments for member in segment.replicas}
        spans = [
            Span(segment.begin, segment.end, self._order(segment.replicas, tried))
            for segment in segments
        ]
        return spans, members

    def _reachable(self, view: View, segment: Segment) -> Segment:
        """Return a segment with those who stand in for its replicas, if none can be reached."""
        homes = view.replicas_of(segment.slot)
        if view.strong or any(self._health.allows(member.name) for member in homes):
            return segment
        # One of them may be there already, because the slot is hot.
        others = dict.fromkeys((*segment.replicas, *view.stand_ins(segment.slot)))
        return replace(segment, replicas=tuple(others))

    def _order(self, replicas: Sequence[Member], tried: Collection[str]) -> tuple[str, ...]:
        """Return the names of replicas, nearest first but for those in doubt and those tried."""
        names = (member.name for member in replicas)
        return tuple(sorted(names, key=lambda name: (self._health.doubted(name), name in tried)))

    def _ask(
        self, group: asyncio.TaskGroup, state: LookupState, nodes: Iterable[str], end: float
    ) -> None:
        for node in nodes:
            now = time.monotonic()
            state.asked[node] = now
            call = self._call(*state.request(node), end)
            state.pending[group.create_task(call)] = node

    def _ask_suspects(self, group: asyncio.TaskGroup, state: LookupState, end: float) -> None:
        """Ask another replica at once beside a node that was late or failed just before."""
        for node in list(state.pending.values()):
            more = state.merge.wanted(state.asked)[:1]
            if more and self._health.of(node).breaker.degraded and self._hedges.spend():
                self._stats.hedges += 1
                self._ask(group, state, more, end)

    async def _call(
        self, member: Member, question: Question, end: float
    ) -> LookupAnswer | KvorumError:
        started = time.monotonic()
        try:
            answer = await self._call_bulk(member, question, end)
            if answer is None:
                method = self._caller.link(member).cache.Lookup
                timeout_s = end - time.monotonic()
                message = question.message()
                answer = _answer(
                    member, await self._caller.unary(member, method, message, timeout_s)
                )
        except KvorumError as error:
            return error
        if question.mode <= LookupMode.PEEK:
            node, elapsed_s = self._health.of(member.name), time.monotonic() - started
            node.lookups.add(elapsed_s)
            node.observe(elapsed_s)
        return answer

    async def _call_bulk(
        self, member: Member, question: Question, end: float
    ) -> LookupAnswer | None:
        """Ask over the bulk plane; None if gRPC has to do.

        Raises:
            KvorumError: what the node answered, or that it was late.
        """
        if self._plane.pool(member) is None:
            return None
        try:
            told = await self._plane.threads.ask(
                member.name,
                lambda: exchange.lookup(self._plane, member, question, end, end - time.monotonic()),
            )
        except KvorumError as error:
            self._caller.failed(member.name, error)
            raise
        if told is None:
            return None
        if not question.quiet:
            self._health.of(member.name).breaker.record_success()
        return told.answer(member)

    async def _collect(
        self, group: asyncio.TaskGroup, state: LookupState, budget: LookupBudget
    ) -> None:
        """Take answers until nothing that may still come could lengthen the prefix."""
        merge, end = state.merge, budget.end
        while hopes := merge.hopes(state.pending.values()):
            now = time.monotonic()
            if budget.left_s() <= 0:
                return
            hedge_at = self._hedge_at(state, hopes)
            wait_s = max(min(budget.slice_s(), hedge_at - now), 0)
            done, _ = await asyncio.wait(
                state.pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
            )
            budget.wait_s -= min(wait_s, time.monotonic() - now) if done else wait_s
            for task in done:
                self._take(state, state.pending.pop(task), task.result())
            if budget.left_s() <= 0 or self._fail_over(group, state, end):
                continue
            if not done and time.monotonic() >= hedge_at:
                self._hedge(group, state, end)

    def _fail_over(self, group: asyncio.TaskGroup, state: LookupState, end: float) -> bool:
        """Ask the other replicas of the first missing block if one has not helped."""
        merge = state.merge
        if state.is_over or not merge.short() or not (more := merge.wanted(state.asked)):
            return False
        self._stats.failovers += len(more)
        self._ask(group, state, more, end)
        return True

    def _hedge_at(self, state: LookupState, hopes: Sequence[str]) -> float:
        """Return when the node asked last has become slow; never if nobody else is to be asked."""
        if state.is_over or not state.merge.wanted(state.asked):
            return float("inf")
        last = max(hopes, key=lambda node: state.asked[node])
        if state.answers:
            return state.asked[last] + self.failover_s
        return self._slow_at(state, last)

    def _slow_at(self, state: LookupState, node: str) -> float:
        keys = max(len(state.question.keys) - state.question.view.segment_blocks, 0)
        return state.asked[node] + self._health.of(node).lookups.hedge_delay_s + KEY_S * keys

    def _hedge(self, group: asyncio.TaskGroup, state: LookupState, end: float) -> None:
        """Ask a further replica: as a hedge if the budget has one, else of a node that is silent.

        One that answers others is only slow. If all are, to ask them twice makes them slower.
        """
        answers = {node: self._health.of(node).lookups.answers for node in state.pending.values()}
        if state.answers:
            all_answer = answers.items().isdisjoint(state.answers.items())
            if all_answer and not self._retries.spend():
                state.is_over = True
                return
            self._stats.failovers += 1
        elif self._hedges.spend():
            self._stats.hedges += 1
        else:
            state.answers = answers
            return
        state.answers = {}
        self._ask(group, state, state.merge.wanted(state.asked)[:1], end)

    def _take(self, state: LookupState, node: str, answer: LookupAnswer | KvorumError) -> None:
        if isinstance(answer, KvorumError):
            state.merge.fail(node, reason_of(answer))
            state.is_over |= not self._retries.allows(answer)
            return
        state.add(node, state.asked[node], answer)

    def _note_pending(self, state: LookupState) -> None:
        """A node that did not answer in the time in which it usually does was late."""
        now = time.monotonic()
        for node in state.pending.values():
            if now >= self._slow_at(state, node):
                self._health.late(node)


def _answer(member: Member, answer: cache_pb2.LookupResponse) -> LookupAnswer:
    """Return what a node answered over gRPC."""
    lease = None
    if answer.HasField("lease"):
        told = answer.lease
        lease = NodeLease(member.name, told.expires_unix_ms, told.duration_ms, told.incarnation)
    seen = [_seen(block, member.shard) for block in answer.blocks]
    staleness_s = answer.answerer.staleness_ms / 1000
    return LookupAnswer(
        seen, lease, Transport.GRPC.value, staleness_s, present=answer.present_blocks
    )


def _seen(block: cache_pb2.BlockState, shard: int) -> Seen | None:
    if block.shard != shard:
        return None
    if block.miss:
        return Seen(miss_of(block.miss))
    return Seen(None, block.group, block.size_bytes, block.parts, tuple(block.zones))
