"""Lookup: asks the nearest replicas for a prompt's longest prefix, the others when that pays."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from kvorum.client.bulk import asking
from kvorum.client.caller import namespace_ref, request_context
from kvorum.client.consistency import Consistency
from kvorum.client.hits import make_hit
from kvorum.client.prefix import Known, LookupAnswer, PrefixMerge, Seen, Span
from kvorum.client.reading import Lines
from kvorum.client.reasons import miss_of, reason_of
from kvorum.client.results import Hit, MissReason, NodeLease
from kvorum.client.retries import Budgets
from kvorum.client.settings import Transport
from kvorum.client.stats import ClientStats
from kvorum.client.view import Segment, View
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import Chain
from kvorum.placement import Member
from kvorum.v1 import cache_pb2


class Question(NamedTuple):
    """What one lookup asks of every node.

    Attributes:
        view: what is known of the cluster.
        keys: keys of the blocks, from the first on.
        lease_ms: for how long to lease the blocks that are present, in milliseconds.
        consistency: how fresh the answer must be, on the strong tier.
    """

    view: View
    keys: tuple[bytes, ...]
    lease_ms: int
    consistency: Consistency = Consistency.LINEARIZABLE

    @classmethod
    def of(
        cls,
        view: View,
        chain: Chain,
        lease_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Self:
        """Return the question about a prompt's blocks, as many as one lookup may name."""
        keys = chain.keys
        if len(keys) > view.segment_blocks:
            size = view.segment_blocks
            keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return tuple.__new__(cls, (view, keys, round(lease_s * 1000), consistency))

    def message(self) -> cache_pb2.LookupRequest:
        """Return it as it travels over gRPC."""
        view = self.view
        return cache_pb2.LookupRequest(
            context=request_context(view.map_digest),
            namespace=namespace_ref(view.namespace, view.fingerprint_digest),
            keys=self.keys,
            lease_ms=self.lease_ms,
            describe=True,
            consistency=self.consistency.number,
        )


@dataclass(slots=True)
class _Round:
    """One lookup under way.

    Attributes:
        merge: what is known so far.
        members: the nodes that may be asked, by name.
        asked: when each node was asked, in seconds of the clock.
        pending: the calls that run.
        leases: promises so far, each with the time at which it was asked for.
        transports: how the answers came.
        answers: answers of each node so far when a hedge beside it was due and not paid for.
        is_over: whether nobody else is to be asked.
        staleness_s: seconds that the oldest answer may be old.
    """

    merge: PrefixMerge
    members: dict[str, Member]
    asked: dict[str, float] = field(default_factory=dict)
    pending: dict[asyncio.Task[LookupAnswer | KvorumError], str] = field(default_factory=dict)
    leases: list[tuple[float, NodeLease]] = field(default_factory=list)
    transports: dict[str, None] = field(default_factory=dict)
    answers: dict[str, int] = field(default_factory=dict)
    is_over: bool = False
    staleness_s: float = 0.0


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

    async def run(
        self,
        question: Question,
        chain: Chain,
        end: float,
        known: Sequence[Known] = (),
        tried: Collection[str] = (),
    ) -> Hit:
        """Return the longest prefix that could be found in time; never raises.

        Args:
            question: what the nodes are asked.
            chain: keys of the prompt; at least one block.
            end: when to answer at the latest, in seconds of the monotonic clock.
            known: what some nodes have answered already.
            tried: nodes that were asked in vain just before: the others are asked first.
        """
        spans, members = self.spans(question.view, chain, tried)
        state = _Round(PrefixMerge(spans), members)
        for node in members:
            if not self._health.allows(node):
                state.merge.fail(node, MissReason.NODE_DOWN)
        for node, asked, answer in known:
            state.asked[node] = asked
            self._take(state, node, answer)
        first = [node for node in state.merge.first() if node not in state.asked]
        async with asyncio.TaskGroup() as group:
            if not known and not tried:
                self._budgets.earn()
            self._ask(group, state, first if time.monotonic() < end else (), question, end)
            self._ask_suspects(group, state, question, end)
            if known and not first:
                self._fail_over(group, state, question, end)
            await self._collect(group, state, question, end)
            for task in state.pending:
                task.cancel()
        self._note_pending(state)
        for node in {*state.pending.values(), *(set(tried) - state.asked.keys())}:
            state.merge.fail(node, MissReason.TIMEOUT)
        if not state.asked:
            await asyncio.sleep(0)  # who tries again at once must not keep probes from running
        hit = make_hit(question.view, chain, state.merge, state.leases, tuple(state.transports))
        if not question.view.strong:
            return hit
        return replace(
            hit,
            consistency=question.consistency.value,
            staleness_s=state.staleness_s,
            zones=tuple(found.seen.zones for found in state.merge.found[: len(hit.blocks)]),
        )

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
        self,
        group: asyncio.TaskGroup,
        state: _Round,
        nodes: Iterable[str],
        question: Question,
        end: float,
    ) -> None:
        for node in nodes:
            now = time.monotonic()
            state.asked[node] = now
            call = self._call(state.members[node], question, end)
            state.pending[group.create_task(call)] = node

    def _ask_suspects(
        self,
        group: asyncio.TaskGroup,
        state: _Round,
        question: Question,
        end: float,
    ) -> None:
        """Ask another replica at once beside a node that was late or failed just before."""
        for node in list(state.pending.values()):
            more = state.merge.wanted(state.asked)[:1]
            if more and self._health.of(node).breaker.suspect and self._hedges.spend():
                self._stats.hedges += 1
                self._ask(group, state, more, question, end)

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
        self._health.of(member.name).lookups.add(time.monotonic() - started)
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
                lambda: asking.lookup(self._plane, member, question, end, end - time.monotonic()),
            )
        except KvorumError as error:
            self._caller.failed(member.name, error)
            raise
        if told is None:
            return None
        self._health.of(member.name).breaker.success()
        return told.answer(member)

    async def _collect(
        self,
        group: asyncio.TaskGroup,
        state: _Round,
        question: Question,
        end: float,
    ) -> None:
        """Take answers until nothing that may still come could lengthen the prefix."""
        merge = state.merge
        while hopes := merge.hopes(state.pending.values()):
            now = time.monotonic()
            if now >= end:
                return
            hedge_at = self._hedge_at(state, hopes)
            done, _ = await asyncio.wait(
                state.pending,
                timeout=max(min(end, hedge_at) - now, 0),
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                self._take(state, state.pending.pop(task), task.result())
            if self._fail_over(group, state, question, end):
                continue
            if not done and now < end and time.monotonic() >= hedge_at:
                self._hedge(group, state, question, end)

    def _fail_over(
        self, group: asyncio.TaskGroup, state: _Round, question: Question, end: float
    ) -> bool:
        """Ask the other replicas of the first missing block if one has not helped."""
        merge = state.merge
        if state.is_over or not merge.short() or not (more := merge.wanted(state.asked)):
            return False
        self._stats.failovers += len(more)
        self._ask(group, state, more, question, end)
        return True

    def _hedge_at(self, state: _Round, hopes: Sequence[str]) -> float:
        """Return when the node asked last has become slow; never if nobody else is to be asked."""
        if state.is_over or not state.merge.wanted(state.asked):
            return float("inf")
        last = max(hopes, key=lambda node: state.asked[node])
        if state.answers:
            return state.asked[last] + self.failover_s
        return state.asked[last] + self._health.of(last).lookups.hedge_delay_s

    def _hedge(
        self,
        group: asyncio.TaskGroup,
        state: _Round,
        question: Question,
        end: float,
    ) -> None:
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
        self._ask(group, state, state.merge.wanted(state.asked)[:1], question, end)

    def _take(self, state: _Round, node: str, answer: LookupAnswer | KvorumError) -> None:
        if isinstance(answer, KvorumError):
            state.merge.fail(node, reason_of(answer))
            state.is_over |= not self._retries.allows(answer)
            return
        state.merge.answer(node, answer.blocks)
        state.transports[answer.transport] = None
        state.staleness_s = max(state.staleness_s, answer.staleness_s)
        if answer.lease is not None:
            state.leases.append((state.asked[node], answer.lease))

    def _note_pending(self, state: _Round) -> None:
        """A node that did not answer in the time in which it usually does was late."""
        now = time.monotonic()
        for node in state.pending.values():
            if now - state.asked[node] >= self._health.of(node).lookups.hedge_delay_s:
                self._health.late(node)


def _answer(member: Member, answer: cache_pb2.LookupResponse) -> LookupAnswer:
    """Return what a node answered over gRPC."""
    lease = None
    if answer.HasField("lease"):
        told = answer.lease
        lease = NodeLease(member.name, told.expires_unix_ms, told.duration_ms, told.incarnation)
    seen = [_seen(block, member.shard) for block in answer.blocks]
    staleness_s = answer.answerer.staleness_ms / 1000
    return LookupAnswer(seen, lease, Transport.GRPC.value, staleness_s)


def _seen(block: cache_pb2.BlockState, shard: int) -> Seen | None:
    if block.shard != shard:
        return None
    if block.miss:
        return Seen(miss_of(block.miss))
    return Seen(None, block.group, block.size_bytes, block.parts, tuple(block.zones))
