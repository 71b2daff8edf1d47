"""Operations: what the calls of a client do once their arguments were checked.

Here the parts meet: the keeper's view, lookups, fetches, stores, and further tries by a newer view.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from kvorum.client.buffers.codec import Coder
from kvorum.client.buffers.destinations import part_layout
from kvorum.client.buffers.sources import Source
from kvorum.client.buffers.tensors import Array
from kvorum.client.cluster.discovery import Target
from kvorum.client.cluster.health import Health
from kvorum.client.cluster.metadata import View, to_topology
from kvorum.client.cluster.refresher import MISPLACED, Keeper, is_elsewhere
from kvorum.client.cluster.status import node_statuses
from kvorum.client.errors import reason_of
from kvorum.client.history.recording import Recording
from kvorum.client.ops.blocks import BlockName, Keeping, names_of
from kvorum.client.ops.calls import FetchCall, LookupCall, StoreCall, Trouble
from kvorum.client.ops.fetch import Fetch, GetCall, Settling
from kvorum.client.ops.lookup import Lookup, TimeoutWarning, default_budget_s
from kvorum.client.ops.planner import open_budgets
from kvorum.client.ops.store import NO_CAPACITY, Store
from kvorum.client.policy import Consistency
from kvorum.client.results import (
    BlockStat,
    Fetched,
    FetchOutcome,
    Hit,
    StoredBlock,
    StoreOutcome,
    StoreResult,
)
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.topology import NodeStatus, Topology
from kvorum.client.transport.bulk.pool import BulkPlane, Lines
from kvorum.client.transport.messages import PutCall, Question
from kvorum.client.transport.rpc import Caller, Pool
from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.miss_reason import MissReason

_LOG: Final = logging.getLogger(__name__)
_WARN_INTERVAL_S: Final = 10.0


class Operations:
    """All operations of one client.

    Attributes:
        stats: what was done so far.
        part: which part of each block the client reads and writes.
        health: what was learned about the nodes.
        plane: the way to nodes that is quicker than gRPC.
        lines: that and gRPC.
        filters: which blocks the nodes have not.
        placed: see `Keeper.placed`.
        lookups: finds prefixes.
        lookup_budgets: pay for hedges and retries of lookups; `fetch_budgets` for those of fetches.
        coder: encodes and decodes blocks.
        settling: decodes what fetches bring.
        recording: writes down what fetches and stores did.

    Args:
        target: what the client was made for.
        part: which part of each block it reads and writes.
        pool: the channels.
        metadata: credentials of every call.
        settings: deadlines, bounds and thresholds.
    """

    def __init__(
        self,
        target: Target,
        part: int,
        pool: Pool,
        metadata: Sequence[tuple[str, str]],
        settings: ClientSettings,
    ) -> None:
        self.stats = ClientStats()
        self._target = target
        self.part = part
        self._settings = settings
        self.health = Health(settings, self.stats)
        self.caller = Caller(pool, self.health, metadata, self._notice)
        self.plane = BulkPlane(self.caller, settings, pool.tls, loopback_only=target.loopback_only)
        self.lines = Lines(self.caller, self.plane)
        self._keeper = Keeper(target, self.lines, settings, self.stats)
        self.filters = self._keeper.filters
        self.placed, self._moved = self._keeper.placed, self._keeper.moved
        self.lookup_budgets, self.fetch_budgets = open_budgets(settings)
        self.lookups = Lookup(self.lines, self.lookup_budgets, settings.hedge_max_s, self.stats)
        self._store = Store(self.lines, self.fetch_budgets.retries, settings, self.stats)
        self._timeouts = TimeoutWarning()
        self._warn_at = 0.0
        self._keeping = Keeping(self.caller)
        self.coder = Coder(
            target.fingerprint,
            settings.calibration,
            settings.codec_threads,
            self.stats,
            settings.offload,
        )
        self.settling = Settling(self.coder, self.lines, self.stats)
        self.recording = Recording(settings.history, target.fingerprint, part)

    def _notice(self, error: KvorumError) -> None:
        self._keeper.notice(error)

    @property
    def view(self) -> View | None:
        """What is known of the cluster, if that is known for sure."""
        return self._keeper.view if self._keeper.error is None else None

    async def start(self) -> None:
        """Start connecting, and wait up to `connect_wait_s` for the first attempt; never raises."""
        end = time.monotonic() + self._settings.connect_wait_s
        with contextlib.suppress(KvorumError):  # the keeper logs it and retries
            view = await self._keeper.get(self._settings.connect_wait_s)
            await self._connect_nodes(view, end, fail_fast=True)

    async def connect(self, end: float) -> None:
        """Reach the cluster and open the namespace, and connect to the nodes that are up.

        Raises:
            KvorumError: why that cannot be.
        """
        view = await self._keeper.connect(max(end - time.monotonic(), 0.0))
        await self._connect_nodes(view, end, fail_fast=False)

    async def _connect_nodes(self, view: View, end: float, *, fail_fast: bool) -> None:
        wait_s = min(end - time.monotonic(), self._settings.probe_timeout_s)
        addresses = [member.address for member in view.map.members]
        await self.caller.pool.connect(addresses, max(wait_s, 0.0), fail_fast=fail_fast)
        await self.plane.settle(max(min(end - time.monotonic(), wait_s), 0.0))

    async def lookup(self, call: LookupCall) -> Hit:
        """Find the longest prefix of a prompt, or what is left to find; never raises."""
        return self.looked_up(call, await self._lookup(call) if call.blocks else Hit(0))

    def looked_up(self, call: LookupCall, hit: Hit) -> Hit:
        """Count a lookup, and learn from what it missed; return the hit."""
        self.stats.count_lookup(hit, call.tokens.size, call.blocks)
        if hit.reason is not None:
            self._keeper.missed(hit.reason)
            if hit.reason is MissReason.TIMEOUT:
                self._timeouts.record(call.budget_s)
        return hit

    async def _lookup(self, call: LookupCall) -> Hit:
        start = time.monotonic()
        try:
            tried = self._take(call.trouble)
            view = await self._keeper.get(call.budget_s or default_budget_s(call.tokens.size, 0.0))
        except KvorumError as error:
            return Hit(0, reason=reason_of(error))
        waited_s = time.monotonic() - start
        if call.chain is None and self.filters.rules_out(view, call.tokens, call.extras):
            return Hit(0, reason=MissReason.NEVER_STORED)
        chain = call.chain
        if chain is None or chain.root != view.root:
            chain = view.chain(call.tokens, call.extras)
            call.state = None
        budget_s = call.budget_s
        if view.strong and call.is_patient:
            budget_s = max(budget_s or 0.0, self._settings.strong_budget_s)
        budget = call.budget or self.lookups.budget(view, chain, budget_s and budget_s - waited_s)
        question = Question.of(view, chain, call.lease_s, call.consistency)
        hit = await self.lookups.run(question, chain, budget, call.state, tried)
        turn = 0
        while is_elsewhere(view, hit.reason) and (new := await self._moved(view, budget.end, turn)):
            view, turn = new, turn + 1
            hit = await self.lookups.run(question._replace(view=view), chain, budget)
        return hit

    async def fetch(self, call: FetchCall) -> Fetched:
        """Bring the blocks of a hit, or what is left to bring; never raises."""
        outcome = None
        try:
            outcome = await self._settled(call)
        finally:
            call.destination.finish(0 if outcome is None else outcome.blocks)
        return self.fetched(call, outcome)

    def fetched(self, call: FetchCall, outcome: FetchOutcome) -> Fetched:
        """Count a fetch whose destination is finished, and return what it brought."""
        self.stats.count_fetch(len(call.hit.blocks), outcome)
        self._keeper.missed(outcome.reason)
        tokens = outcome.blocks * self._target.fingerprint.block_tokens
        return self.recording.fetched(call, Fetched(tokens, outcome, call.destination))

    async def _settled(self, call: FetchCall) -> FetchOutcome:
        """Bring the blocks and decode them; what does not decode is asked for elsewhere."""
        start, known = time.monotonic(), call.earlier
        outcome = await self._bring(call)
        size = sum(outcome.bytes_by_zone.values())
        if known is not None:
            size -= sum(known.bytes_by_zone.values())
        self.coder.fetched(size, time.monotonic() - start)
        again = limits.REPLICAS_MAX
        while self.coder.is_coded(call.destination, outcome.blocks):
            view = self._keeper.view
            if view is None:
                return FetchOutcome(0, MissReason.NODE_DOWN, outcome.bytes_by_zone)
            settle = functools.partial(
                self.settling.settle, call, outcome, self.get_call(view, call)
            )
            if await self.plane.threads.work(settle) or not again:
                break
            again -= 1
            outcome = await self._fetch_from(view, call, outcome)
        return outcome

    async def _bring(self, call: FetchCall) -> FetchOutcome:
        earlier = call.earlier
        try:
            self._take(call.trouble)
            view = await self._keeper.get(max(call.end - time.monotonic(), 0.0))
        except KvorumError as error:
            return earlier or FetchOutcome(0, reason_of(error), {})
        outcome, turn = await self._fetch_from(view, call, earlier), 0
        while is_elsewhere(view, outcome.reason, outcome.errors):
            if (new := await self._moved(view, call.end, turn)) is None:
                break
            view, turn = new, turn + 1
            outcome = await self._fetch_from(view, call, outcome)
        return outcome

    async def _fetch_from(
        self, view: View, call: FetchCall, earlier: FetchOutcome | None
    ) -> FetchOutcome:
        get = self.get_call(view, call)
        fetch = Fetch(self.lines, self.fetch_budgets, self._settings, self.stats)
        return await fetch.run(call.hit.blocks, call.destination, get, call.end, earlier)

    def get_call(self, view: View, call: FetchCall) -> GetCall:
        """Return what all requests of a fetch have in common."""
        self.coder.attend(call.destination)
        sizes: tuple[int, ...] | None = None
        if self._target.fingerprint.layout != "opaque":
            layout = part_layout(self._target.fingerprint, call.layers)
            sizes = (layout.frame_bytes,) * layout.layers
        return GetCall(view, call.hit, self.part, call.layers, sizes)

    async def store(self, call: StoreCall) -> StoreResult:
        """Store the blocks of a prompt, or what is left to store; never raises."""
        return self.stored(call, await self._store_all(call))

    def stored(self, call: StoreCall, blocks: Sequence[StoredBlock]) -> StoreResult:
        """Count a store, and return what it came to."""
        self.stats.count_store(blocks)
        self._log_refused(blocks)
        view, first = self.view, next(iter(blocks), None)
        if view is not None and first is not None and first.index == 0 and not first.error:
            self.filters.stored(view, call.tokens, call.extras)
        return self.recording.stored(call, StoreResult(tuple(blocks)))

    def _log_refused(self, blocks: Sequence[StoredBlock]) -> None:
        """Log a store that dropped blocks: as a warning at most once in 10 s, else as info."""
        refused = [block for block in blocks if block.error is not None]
        if not refused:
            return
        level, now = logging.INFO, time.monotonic()
        if now >= self._warn_at:
            level, self._warn_at = logging.WARNING, now + _WARN_INTERVAL_S
        first = refused[0]
        message = "store incomplete: refused=%d blocks=%d first_refused=%d: %s"
        _LOG.log(level, message, len(refused), len(blocks), first.index, first.error)

    async def _store_all(self, call: StoreCall) -> list[StoredBlock]:
        try:
            self._take(call.trouble)
            view = await self._keeper.get(max(call.end - time.monotonic(), 0.0))
        except KvorumError as error:
            self._keep(call, [StoredBlock(at, StoreOutcome.REFUSED, error) for at in call.left()])
            return [call.done[at] for at in sorted(call.done)]
        self._keep(call, await self._put(view, call, call.left()))
        turn = 0
        while stale := [at for at, one in call.done.items() if isinstance(one.error, MISPLACED)]:
            if (new := await self._moved(view, call.end, turn)) is None:
                break
            view, turn = new, turn + 1
            self._keep(call, await self._put(view, call, sorted(stale)))
        return [call.done[at] for at in sorted(call.done)]

    def _keep(self, call: StoreCall, results: Iterable[StoredBlock]) -> None:
        call.done.update((block.index, block) for block in results)

    async def _put(self, view: View, call: StoreCall, indices: Sequence[int]) -> list[StoredBlock]:
        put, chain = self.put_call(view, call), view.chain(call.tokens, call.extras)
        if indices and (requests := self.lookups.announcements(view, chain)):
            await self.lookups.broadcast(requests, (time.monotonic() + call.end) / 2)
        if view.codec is CodecPolicy.RAW:
            return await self._store.run(put, chain, call.source, indices, call.end)
        stored: list[StoredBlock] = []
        for some in self.coder.windows(indices):
            try:
                source = await self.plane.threads.work(
                    functools.partial(self.encoded, view, call, some)
                )
            except KvorumError as error:
                stored += [StoredBlock(at, StoreOutcome.REFUSED, error) for at in some]
                continue
            start = time.monotonic()
            stored += await self._store.run(put, chain, source, some, call.end)
            self.note_sent(call, source, some, start)
            if isinstance(full := stored[-1].error, NO_CAPACITY):
                stored += [
                    StoredBlock(at, StoreOutcome.REFUSED, full) for at in indices[len(stored) :]
                ]
                break
        return stored

    def encoded(self, view: View, call: StoreCall, indices: Sequence[int]) -> Source:
        """Return blocks of a store, encoded as the namespace asks; called in any thread.

        Raises:
            KvorumError: see `Coder.encode`.
        """
        positions = [index - call.first_block for index in indices]
        return self.coder.encode(call.source, view.codec, positions)

    def note_sent(
        self, call: StoreCall, source: Source, indices: Sequence[int], start: float
    ) -> None:
        """Take how long the blocks of a store took, which began at `start`."""
        sizes = (source.frame_sizes(index - call.first_block) for index in indices)
        self.coder.sent(sum(map(sum, sizes)), time.monotonic() - start)

    def put_call(self, view: View, call: StoreCall) -> PutCall:
        """Return what all requests of a store have in common."""
        self.recording.storing(view, call)
        return PutCall(view, self.part, call.writer, call.overwrite, call.first_block)

    def _take(self, trouble: Trouble | None) -> Collection[str]:
        """Learn from what a call met on its direct way; return the nodes where it did.

        Raises:
            KvorumError: what a node answered, if no other one is to be asked.
        """
        if trouble is None:
            return ()
        for node in trouble.late:
            self.health.late(node)
        for node in trouble.stalled:
            self.health.stalled(node)
        for node, error in trouble.failed:
            self.caller.failed(node, error)
            if not self.fetch_budgets.retries.allows(error):
                raise error
        return {*trouble.late, *trouble.stalled, *(node for node, _ in trouble.failed)}

    async def delete(self, tokens: Array, extras: KeyExtras | None) -> int:
        """Delete the blocks of a prompt; return how many went.

        Raises:
            KvorumError: no replica of a block could be told.
        """
        view, end = await self.begin()
        with self.recording.deleting(view, view.chain(tokens, extras).keys):
            return await self.placed(
                view,
                end,
                lambda view: self._keeping.delete(view, names_of(view, tokens, extras), end),
            )

    async def touch(self, hit: Hit, lease_s: float) -> int:
        """Renew the lease of a hit; return how many blocks are there; never raises."""
        blocks = [BlockName(block.index, block.key, block.slot) for block in hit.blocks]
        try:
            view, end = await self.begin()
        except KvorumError:
            return 0
        return await self._keeping.touch(view, blocks, lease_s, end)

    async def pin(self, tokens: Array, extras: KeyExtras | None, *, pinned: bool) -> int:
        """Pin or unpin the blocks of a prompt; return how many are there.

        Raises:
            KvorumError: no replica of a block could be told.
        """
        view, end = await self.begin()
        return await self._keeping.pin(view, names_of(view, tokens, extras), end, pinned=pinned)

    async def stat(
        self, tokens: Array, extras: KeyExtras | None, consistency: Consistency
    ) -> list[BlockStat]:
        """Describe the blocks of a prompt.

        Raises:
            KvorumError: the cluster is not known, and why.
        """
        view, end = await self.begin()
        return await self._keeping.stat(view, names_of(view, tokens, extras), end, consistency)

    async def topology(self) -> Topology:
        """Return the cluster map, freshly asked for.

        Raises:
            KvorumError: no node answers.
        """
        return to_topology(await self._keeper.ask_map())

    async def status(self) -> list[NodeStatus]:
        """Return the state of every node; works without the namespace.

        Raises:
            KvorumError: no node answers.
        """
        cluster_map, digest = await self._keeper.current_map()
        return await node_statuses(self.caller, cluster_map, digest, self._settings.call_deadline_s)

    async def close(self) -> None:
        """End the work in the background and close every channel."""
        await self._keeper.close()
        self.plane.close()
        await self.caller.pool.close()
        self.coder.close()
        self.recording.close()

    async def begin(self) -> tuple[View, float]:
        """Return the view, and when a call that begins now has to end.

        Raises:
            KvorumError: the cluster is not known, and why.
        """
        deadline_s = self._settings.call_deadline_s
        end = time.monotonic() + deadline_s
        return await self._keeper.get(deadline_s), end
