"""Direct: lookups, fetches and stores in the caller's own thread, without a step to the event loop.

It takes the usual case alone: the cluster is known, one healthy node has all the blocks, and a
channel of the bulk plane is at hand. At anything out of the ordinary it stops, and leaves what it
learned, what came, and the rest of the time to the general way.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from kvorum.client.buffers.codec import noting
from kvorum.client.buffers.sources import Source
from kvorum.client.cluster.health import NodeHealth
from kvorum.client.cluster.metadata import View
from kvorum.client.ops.async_driver import Operations
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall
from kvorum.client.ops.fetch import Sink
from kvorum.client.ops.lookup import KEY_S, QUIET_S, LookupBudget, LookupState
from kvorum.client.ops.planner import Budgets
from kvorum.client.ops.prefix import whole_hit
from kvorum.client.ops.store import ended_block, shared_end
from kvorum.client.results import FetchOutcome, Hit, StoredBlock
from kvorum.client.settings import Transport
from kvorum.client.transport.bulk import exchange
from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.exchange import Told, storing_at
from kvorum.client.transport.bulk.get import Getting
from kvorum.client.transport.bulk.pool import NodePool
from kvorum.client.transport.bulk.shm import Located
from kvorum.client.transport.bulk.stream import Patience
from kvorum.client.transport.messages import LookupAnswer, Question
from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.keys import Chain, slot_of
from kvorum.core.miss_reason import MissReason
from kvorum.placement import Member

_SLOW_S: Final = 0.01


class Direct:
    """The direct way of one client.

    Args:
        operations: the general way, and all that both share.
    """

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._plane = operations.plane
        self._health = operations.health
        self._stats = operations.stats

    # ------------------------------------------------------------ lookups

    def lookup(self, call: LookupCall) -> Hit | None:
        """Find a prefix; None if the general way has to go on with the call."""
        view = self._operations.view
        if view is None or not self._plane.enabled:
            return None
        filters = self._operations.filters
        if filters.enabled and filters.rules_out(view, call.tokens, call.extras):
            return Hit(0, reason=MissReason.NEVER_STORED)
        chain = call.chain = view.chain(call.tokens, call.extras)
        lookups = self._operations.lookups
        budget = call.budget = lookups.budget(view, chain, call.budget_s)
        question = Question.of(view, chain, call.lease_s)
        if len(chain.keys) > view.segment_blocks:
            return self._complete(
                call, budget, LookupState(question, *lookups.spans(view, chain)), chain
            )
        replicas, asked = view.readers_of(slot_of(chain.keys[0])), time.monotonic()
        told = self._ask(call, budget, question, replicas, asked)
        if told is None:
            return None
        hit = whole_hit(view, chain, replicas[0], told, asked)
        if hit is not None:
            return hit
        state = call.state = LookupState(question, *lookups.spans(view, chain))
        state.add(replicas[0].name, asked, told.answer(replicas[0]))
        return self._complete(call, budget, state, chain)

    def _count_hedge(self, budgets: Budgets) -> None:
        """A node was slow, so that the general way asks another one."""
        budgets.hedges.spend()
        self._stats.hedges += 1

    def _complete(
        self, call: LookupCall, budget: LookupBudget, state: LookupState, chain: Chain
    ) -> Hit | None:
        """Query replicas until none can extend the prefix, then retain it."""
        merge, located = state.merge, None
        while nodes := merge.wanted(state.asked) if state.asked else merge.first():
            if not all(self._health.of(node).breaker.healthy for node in nodes):
                return None
            if state.asked:
                self._stats.failovers += len(nodes)
            else:
                self._operations.lookup_budgets.earn()
            # Merged in this order, so a block is fetched from the client's zone if it is there.
            nodes.sort(key=lambda node: state.members[node].zone != state.question.view.zone)
            asked = time.monotonic()
            answers = self._exchange(call, budget, [state.request(node) for node in nodes])
            for node, answer in answers.items():
                state.add(node, asked, answer)
                call.state, located = state, answer.located
            if len(answers) < len(nodes):
                return None
        if requests := self._operations.lookups.deliverable(state.retain_requests()):
            asked = time.monotonic()
            answers = self._exchange(call, budget, requests)
            if len(answers) < len(requests):
                return None
            state.add_leases(asked, answers)
        return state.hit(chain, located if len(state.asked) == 1 else None)

    def _exchange(
        self, call: LookupCall, budget: LookupBudget, requests: Sequence[tuple[Member, Question]]
    ) -> dict[str, LookupAnswer]:
        """Send requests in parallel; a slow node is left to the event loop, which can hedge."""
        nodes = {member.name: self._health.of(member.name) for member, _ in requests}
        slowest_s = max(node.round_trip_s for node in nodes.values())
        slow_s = _SLOW_S + 4 * slowest_s + KEY_S * call.blocks
        wait_s, started = min(slow_s, budget.wait_s / 2, budget.left_s()), time.monotonic()
        if wait_s <= 0:
            return {}
        results = exchange.lookup_all(self._plane, requests, budget.end, wait_s)
        elapsed_s, answers = time.monotonic() - started, {}
        for member, _ in requests:
            result = results.get(member.name)
            if isinstance(result, Told):
                answers[member.name] = result.answer(member)
            elif isinstance(result, DeadlineError):
                call.note().late.append(member.name)
            elif result is not None:
                call.note().failed.append((member.name, result))
        if len(answers) < len(requests):
            budget.wait_s -= min(elapsed_s, wait_s)
        elif not requests[0][1].quiet:
            for node in nodes.values():
                node.observe(elapsed_s)
        return answers

    def _ask(
        self,
        call: LookupCall,
        budget: LookupBudget,
        question: Question,
        replicas: Sequence[Member],
        asked: float,
    ) -> Told | None:
        """Query the nearest replica of one segment; None if the event loop has to continue."""
        member, rivals = replicas[0], len(replicas) > 1
        node = self._health.of(member.name)
        if not node.breaker.healthy:
            return None
        budgets, end = self._operations.lookup_budgets, min(budget.end, asked + budget.wait_s / 2)
        if rivals and budgets.retries.affords:
            end = min(end, asked + self._operations.lookups.failover_s)
        wait_s = end - asked
        may_hedge = rivals and node.lookups.hedge_delay_s < wait_s and budgets.hedges.affords
        if may_hedge:
            wait_s = node.lookups.hedge_delay_s
        try:
            told = exchange.lookup(self._plane, member, question, end, wait_s, budgets.earn)
        except DeadlineError:
            call.note().late.append(member.name)
            budget.wait_s -= wait_s
            if may_hedge:
                self._count_hedge(budgets)
            elif end < budget.end:
                budgets.retries.spend()  # or every lookup would be doubled when all nodes are slow
            return None
        except KvorumError as error:
            call.note().failed.append((member.name, error))
            return None
        now = time.monotonic()
        if told is not None:
            node.observe(now - asked)
            node.lookups.add(now - asked)
        elif now >= end:  # it accepted no connection
            call.note().late.append(member.name)
        return told

    # ------------------------------------------------------------ fetches

    def fetch(self, call: FetchCall) -> FetchOutcome | None:
        """Bring blocks; None if the general way has to go on with the call."""
        located = call.hit.located
        outcome = None if located is None else self._copied(call, located)
        return outcome or self._brought(call)

    def _brought(self, call: FetchCall) -> FetchOutcome | None:
        """Ask the node that has the blocks for them; None as `fetch`."""
        view, blocks = self._operations.view, call.hit.blocks
        if view is None or len(blocks) > limits.BATCH_ITEMS_MAX:
            return None
        member = self._holder(view, call.hit)
        if member is None:
            return None
        node, pool = self._healthy(member), self._plane.pool(member)
        if node is None or pool is None:
            return None
        channel = self._channel(call, pool)
        if channel is None:
            return None
        budgets = self._operations.fetch_budgets
        budgets.earn()
        rivals = len(view.readers_of(blocks[0].slot)) > 1
        may_hedge = rivals and budgets.hedges.affords
        wait_s = node.reads.hedge_delay_s if may_hedge else self._plane.stall_s
        fetching, start = _Fetching(self._operations, view, call, member), time.monotonic()
        fetching.may_hedge = may_hedge
        try:
            fetching.run(channel, wait_s)
        except KvorumError as error:
            if exchange.is_answer(self._plane, member, channel, error):
                fetching.note(error)
        except BaseException:
            channel.close()  # the answer was not read to its end
            raise
        finally:
            pool.give_back(channel)
        if rivals:  # or nobody asks how long it takes: there is no other
            fetching.tell(node)
        if view.codec is CodecPolicy.AUTO and fetching.getting is not None:
            size = fetching.getting.payload_bytes
            self._operations.coder.fetched(size, time.monotonic() - start)
        return self._fetched(call, node, fetching)

    def _channel(self, call: FetchCall, pool: NodePool) -> Channel | None:
        """Return a channel; a node that is too slow to take one is not asked first again."""
        stall_s, start = self._plane.stall_s, time.monotonic()
        channel = pool.acquire(call.end, stall_s)
        if channel is None and time.monotonic() - start >= stall_s:
            call.note().stalled.append(pool.node)
        return channel

    def _copied(self, call: FetchCall, located: Located) -> FetchOutcome | None:
        """Copy blocks from where the lookup found them; None if the node has to be asked."""
        view = self._operations.view
        member = None if view is None else self._holder(view, call.hit)
        if view is None or member is None or self._healthy(member) is None or call.layers:
            return None
        if not self._plane.shares(member, located.shared):
            return None
        sizes = self._operations.get_call(view, call).frame_sizes
        size = located.copy(call.destination, sizes)
        if not size:
            return None
        count, way = len(call.hit.blocks), Transport.SHM.value
        received, tried = frozenset(range(count)), frozenset((member.name,))
        return FetchOutcome(count, None, {member.zone: size}, [], received, {way: size}, tried)

    def _fetched(
        self, call: FetchCall, node: NodeHealth, fetching: _Fetching
    ) -> FetchOutcome | None:
        """Return what a fetch came to; None if the general way has to bring the rest."""
        outcome, getting = fetching.outcome(), fetching.getting
        fetching.getting = None  # a reference cycle would keep the destination alive
        if getting is not None and getting.corrupt:
            self._stats.count_corrupt(getting.corrupt, len(getting.spoiled))
        if outcome.reason is None:
            self._answered(node)
            if self._operations.settling.settle(call, outcome, fetching.get_call):
                return outcome
        if fetching.may_hedge and call.trouble is not None and call.trouble.late:
            self._count_hedge(self._operations.fetch_budgets)
        call.earlier = outcome
        return None

    def _holder(self, view: View, hit: Hit) -> Member | None:
        """Return the nearest node that said that it holds all blocks of a hit."""
        nodes = hit.blocks[0].nodes if hit.blocks else ()
        for block in hit.blocks:
            if block.nodes is not nodes and block.nodes != nodes:
                return None
        if not nodes:
            return None
        return view.holder(nodes)

    # ------------------------------------------------------------ stores

    def store(self, call: StoreCall) -> list[StoredBlock] | None:
        """Store blocks; None if the general way has to go on with the call."""
        view, indices = self._operations.view, call.left()
        source = None if view is None or not indices else self._source(view, call, indices)
        if view is None or source is None:
            return None
        chain = view.chain(call.tokens, call.extras)
        size = view.segment_blocks
        slots = {slot_of(chain.keys[begin]) for begin in {at - at % size for at in indices}}
        orders = {view.store_order(slot) for slot in slots}
        member, *others = {replicas[0] for replicas in orders}
        node = self._healthy(member)
        if others or node is None or node.draining_until > time.monotonic():
            return None
        if requests := self._operations.lookups.announcements(view, chain):
            exchange.lookup_all(self._plane, requests, call.end, QUIET_S)
        start = time.monotonic()
        end = shared_end(call.end, len(next(iter(orders)))) if view.strong else call.end
        storing = storing_at(self._plane, member, self._operations.put_call(view, call), end)
        try:
            results = storing.run(chain, source, indices)
        except KvorumError as error:
            if isinstance(error, DeadlineError):
                call.note().stalled.append(member.name)
            else:
                call.note().failed.append((member.name, error))
            return None
        finally:
            self._stats.count_stored_bytes(member.zone, storing.sent)
        if source is not call.source or view.codec is CodecPolicy.AUTO:
            self._operations.note_sent(call, source, indices, start)
        for index, result in zip(indices, results or (), strict=False):
            stored = ended_block(index, result)
            if stored is not None:
                call.done[index] = stored
        if results is None or call.left():
            return None
        self._answered(node)
        return list(call.done.values())

    def _source(self, view: View, call: StoreCall, indices: Sequence[int]) -> Source | None:
        """Return what is stored, encoded as the namespace asks; None for the general way.

        That tells block by block why blocks cannot be encoded, and stores many in windows.
        """
        if not self._plane.enabled and not view.strong:
            return None
        if view.codec is CodecPolicy.RAW:
            return call.source
        if next(self._operations.coder.windows(indices)) != indices:
            return None
        try:
            return self._operations.encoded(view, call, indices)
        except KvorumError:
            return None

    # ------------------------------------------------------------ nodes

    def _healthy(self, member: Member) -> NodeHealth | None:
        """Return what is known about a node if nothing speaks against it."""
        node = self._health.of(member.name)
        return node if node.breaker.healthy else None

    def _answered(self, node: NodeHealth) -> None:
        if not node.breaker.healthy:
            node.breaker.record_success()


class _Fetching:
    """One fetch from one node in the caller's thread.

    Attributes:
        getting: the transfer, once it has begun.
        get_call: what its request is made of.
        may_hedge: whether another node is asked if this one is slow to begin.
    """

    def __init__(self, operations: Operations, view: View, call: FetchCall, member: Member) -> None:
        self.getting: Getting | None = None
        self.may_hedge = False
        self.get_call = operations.get_call(view, call)
        self._stall_s = operations.plane.stall_s
        self._call = call
        self._member = member
        self._outcomes: list[MissReason | bool] = [MissReason.NODE_DOWN] * len(call.hit.blocks)
        self._arrived = 0

    def run(self, channel: Channel, wait_s: float) -> None:
        """Ask, and take the whole answer; the first bytes may take `wait_s` seconds."""
        call = self._call
        patience = Patience(call.end, self._stall_s)
        sink = Sink(call.destination, _always, noting(call.destination, self._done))
        blocks = call.hit.blocks
        request = self.get_call.bulk_request(
            channel, patience, range(len(blocks)), blocks, sink, self._arrive
        )
        self.getting = Getting(channel, request, patience, wait_s)
        self.getting.run()

    def _done(self, at: int, outcome: MissReason | bool) -> None:
        self._arrived += (outcome is True) - (self._outcomes[at] is True)
        self._outcomes[at] = outcome

    def _arrive(self, begin: int, end: int) -> None:
        self._arrived += end - begin
        self._outcomes[begin:end] = [True] * (end - begin)

    def tell(self, node: NodeHealth) -> None:
        """Tell how long the first bytes took."""
        if self.getting is not None and self.getting.begun:
            node.reads.add(self.getting.first_s)

    def note(self, error: KvorumError) -> None:
        """Take note of what ended it."""
        begun = self.getting is not None and self.getting.begun
        trouble, name = self._call.note(), self._member.name
        if not isinstance(error, DeadlineError):
            trouble.failed.append((name, error))
        elif begun:
            trouble.stalled.append(name)
        else:
            trouble.late.append(name)

    def outcome(self) -> FetchOutcome:
        """Return what came, for the general way to go on from."""
        outcomes, getting, member = self._outcomes, self.getting, self._member
        size = 0 if getting is None else getting.payload_bytes
        kept, reason = len(outcomes), None
        if self._arrived == kept:
            received = frozenset(range(kept))
        else:
            received = frozenset([at for at, outcome in enumerate(outcomes) if outcome is True])
            kept = next(at for at, outcome in enumerate(outcomes) if outcome is not True)
            missed = outcomes[kept]
            reason = missed if isinstance(missed, MissReason) else MissReason.NODE_DOWN
        by_transport = {} if getting is None else {getting.transport: size}
        by_zone, tried = {member.zone: size}, frozenset((member.name,))
        return FetchOutcome(kept, reason, by_zone, [], received, by_transport, tried)


def _always(_: int) -> bool:
    return True
