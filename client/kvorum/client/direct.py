"""Direct: lookups, fetches and stores in the caller's own thread, without a step to the event loop.

It takes the usual case alone: the cluster is known, one healthy node has all the blocks, and a
channel of the bulk plane is at hand. At anything out of the ordinary it stops, and leaves what it
learned, what came, and the rest of the time to the general way.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvorum.client.bulk import asking
from kvorum.client.bulk.asking import Told, nothing
from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.getting import Getting
from kvorum.client.bulk.located import Located
from kvorum.client.bulk.nodepool import NodePool
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.staged import storing_at
from kvorum.client.calls import FetchCall, LookupCall, StoreCall
from kvorum.client.coded import noting
from kvorum.client.health import NodeHealth
from kvorum.client.hits import make_hit, whole_hit
from kvorum.client.lookup import Question
from kvorum.client.operations import Operations
from kvorum.client.prefix import Known, PrefixMerge
from kvorum.client.reading import Sink
from kvorum.client.results import FetchOutcome, Hit, MissReason, StoredBlock
from kvorum.client.retries import Budgets
from kvorum.client.settings import Transport
from kvorum.client.sources import Source
from kvorum.client.store import ended_block, shared_end
from kvorum.client.view import View
from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.keys import Chain, slot_of
from kvorum.placement import Member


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
        asked = time.monotonic()
        call.end = asked + call.budget_s
        question = Question.of(view, chain, call.lease_s)
        if len(chain.keys) <= view.segment_blocks:
            replicas = view.readers_of(slot_of(chain.keys[0]))
            told = self._ask(call, question, replicas[0], asked, rivals=len(replicas) > 1)
            if told is None:
                return None
            hit = whole_hit(view, chain, replicas[0], told, asked)
            if hit is not None:
                return hit
            call.known.append(Known(replicas[0].name, asked, told.answer(replicas[0])))
        return self._merge(call, question, chain)

    def _count_hedge(self, budgets: Budgets) -> None:
        """A node was slow, so that the general way asks another one."""
        budgets.hedges.spend()
        self._stats.hedges += 1

    def _merge(self, call: LookupCall, question: Question, chain: Chain) -> Hit | None:
        """Ask one node after the other, as long as there is one that may help."""
        view, known = question.view, call.known
        spans, members = self._operations.lookups.spans(view, chain)
        while True:
            merge = PrefixMerge(spans)
            for node, _, answer in known:
                merge.answer(node, answer.blocks)
            wanted: list[str] = []
            if not known:
                wanted = list({span.replicas[0] for span in spans})
            elif merge.short():
                wanted = merge.wanted([node for node, _, _ in known])
            if not wanted:
                leases = [(x.asked, x.answer.lease) for x in known if x.answer.lease is not None]
                transports = tuple(dict.fromkeys(x.answer.transport for x in known))
                located = known[0].answer.located if len(known) == 1 else None
                return make_hit(view, chain, merge, leases, transports, located)
            if len(wanted) > 1:
                return None
            self._stats.failovers += bool(known)
            member, asked = members[wanted[0]], time.monotonic()
            told = self._ask(call, question, member, asked, rivals=len(members) > len(known) + 1)
            if told is None:
                return None
            known.append(Known(member.name, asked, told.answer(member)))

    def _ask(
        self,
        call: LookupCall,
        question: Question,
        member: Member,
        asked: float,
        *,
        rivals: bool,
    ) -> Told | None:
        """Ask a node; None if the general way has to go on."""
        node = self._health.of(member.name)
        if call.end is None or not node.breaker.trusted:
            return None
        budgets, end = self._operations.lookup_budgets, call.end
        if rivals and budgets.retries.affords:
            end = min(end, asked + self._operations.lookups.failover_s)
        wait_s = end - asked
        may_hedge = rivals and node.lookups.hedge_delay_s < wait_s and budgets.hedges.affords
        if may_hedge:
            wait_s = node.lookups.hedge_delay_s
        earn = nothing if call.known else budgets.earn
        try:
            told = asking.lookup(self._plane, member, question, end, wait_s, earn)
        except DeadlineError:
            call.note().late.append(member.name)
            if may_hedge:
                self._count_hedge(budgets)
            elif end < call.end:
                budgets.retries.spend()  # or all would ask twice just when all nodes are slow
            return None
        except KvorumError as error:
            call.note().failed.append((member.name, error))
            return None
        if told is None and time.monotonic() >= end:  # it took no connection
            call.note().late.append(member.name)
        if told is not None and rivals:  # or nobody asks how long it takes: there is no other
            node.lookups.add(time.monotonic() - asked)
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
            if asking.is_answer(self._plane, member, channel, error):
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
        return node if node.breaker.trusted else None

    def _answered(self, node: NodeHealth) -> None:
        if not node.breaker.trusted:
            node.breaker.success()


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
