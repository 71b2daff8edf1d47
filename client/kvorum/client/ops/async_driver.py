"""Runs validated client calls on the event loop, with hedging, failover and metadata refresh.

`AsyncClient` sends every call here. `Client` tries `ops.blocking` first and continues here with
whatever that did not finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import random
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from kvorum.client.buffers.destinations import frame_sizes_of
from kvorum.client.buffers.sources import Source
from kvorum.client.cluster.discovery import ClientTarget
from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.cluster.policy_check import is_policy_conflict
from kvorum.client.cluster.refresher import STALE_MAP_ERRORS, MetadataRefresher, needs_refresh
from kvorum.client.cluster.status import node_statuses
from kvorum.client.config.policy import Consistency
from kvorum.client.config.settings import DEFAULT_SETTINGS, ClientSettings
from kvorum.client.monitoring.metrics import ClientMetrics
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.ops.blocks import BlockId, BlockOps, block_ids
from kvorum.client.ops.calls import FailedAttempts, FetchCall, LookupCall, StoreCall
from kvorum.client.ops.codec import BlockCodec
from kvorum.client.ops.fetch import FetchDecoder, FetchRunner, GetContext
from kvorum.client.ops.lookup import LookupRunner, TimeoutWarning
from kvorum.client.ops.planner.budgets import default_budget_s
from kvorum.client.ops.planner.lookup import LookupPlan
from kvorum.client.ops.planner.requests import RequestPlanner
from kvorum.client.ops.recording import BlockRecorder
from kvorum.client.ops.remote_hits import HomeCopies, RemoteHits, may_extend
from kvorum.client.ops.store import NO_CAPACITY, StoreRunner
from kvorum.client.ops.tallies import TallySender
from kvorum.client.transport.bulk.sessions import BulkTransport, Transports
from kvorum.client.transport.bulk.store import is_large_store
from kvorum.client.transport.errors import miss_reason_of
from kvorum.client.transport.health import HealthTracker
from kvorum.client.transport.lookup_messages import LookupQuery
from kvorum.client.transport.rpc import ChannelPool, RpcClient
from kvorum.client.transport.store_messages import PutContext
from kvorum.client.types.metadata import ClusterMetadata, Prompt, to_topology
from kvorum.client.types.results import (
    BlockStat,
    Fetched,
    FetchOutcome,
    Hit,
    StoredBlock,
    StoreOutcome,
    StoreResult,
)
from kvorum.client.types.topology import NodeStatus, Topology
from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import (
    DeadlineError,
    DrainingError,
    KvorumError,
    NamespaceNotFoundError,
    ProtocolVersionError,
    UnavailableError,
)
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import Chain, KnownKeys, OpaqueKeys
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.owners import split_writer

_LOG: Final = logging.getLogger(__name__)
_ERROR: Final = attrgetter("error")
_HOME_ERRORS: Final = (*STALE_MAP_ERRORS, UnavailableError, DrainingError, DeadlineError)
"""Errors after which a store may succeed at another home."""
_WARN_INTERVAL_S: Final = 10.0
_FAILURES: Final = frozenset(
    {MissReason.NODE_DOWN, MissReason.TIMEOUT, MissReason.DENIED, MissReason.CHECKSUM}
)
"""Miss reasons with which a call counts as failed in the metrics."""
_PIN_BYTES_PER_S: Final = 50e6
"""The rate of a slow volume."""
_PIN_RETRY_S_MIN: Final = 1.0
_PIN_PAUSE_S: Final = 0.05


class AsyncDriver:
    """Owns the components of one client and runs its operations on the event loop.

    Attributes:
        locates_parts: set by a caller that fetches a hit in windows, possibly in other processes.
    """

    def __init__(
        self,
        target: ClientTarget,
        part: int,
        pool: ChannelPool,
        metadata: Sequence[tuple[str, str]],
        settings: ClientSettings,
    ) -> None:
        self.stats = ClientStats()
        self.metrics: ClientMetrics | None = None
        self._target = target
        self.part = part
        self._settings = settings
        self.call_deadline_s = settings.call_deadline_s
        self.health = HealthTracker(settings, self.stats)
        self.rpc = RpcClient(pool, self.health, metadata, self._on_error)
        self.bulk = BulkTransport(self.rpc, settings, pool.tls, loopback_only=target.loopback_only)
        self.transports = Transports(self.rpc, self.bulk)
        self.remote_hits = RemoteHits(self.transports)
        self.locates_parts = False
        self.hangs = HangDetector(self.rpc, settings.hedge_max_s, self.bulk.call_soon)
        self._refresher = MetadataRefresher(target, self.transports, settings, self.stats)
        self.filters = self._refresher.filters
        self.usage = self._refresher.usage
        self.with_redirects = self._refresher.with_redirects
        self._refresh_for_retry = self._refresher.refresh_for_retry
        self.planner = RequestPlanner(settings, self.health, self.stats, random.uniform)
        self._lookups = LookupRunner(self.transports, self.planner)
        self.defer_follow_up = self._lookups.defer
        self._refresher.background.append(self._lookups.run_follow_ups)
        self.tallies = TallySender(
            self.transports, target.fingerprint, lambda: self._refresher.last_meta
        )
        self._refresher.background.append(self.tallies.run)
        self._store = StoreRunner(self.transports, self.planner, self.hangs)
        self._timeout_warning = TimeoutWarning()
        self._warn_at = 0.0
        self._block_ops = BlockOps(self.rpc, self.hangs)
        self.codec = BlockCodec(
            target.fingerprint,
            settings.calibration,
            settings.codec_threads,
            self.stats,
            settings.offload,
        )
        self.decoder = FetchDecoder(self.codec, self.transports, self.stats)
        self.recording = BlockRecorder(settings.history, target.fingerprint, part)

    def _on_error(self, error: KvorumError) -> None:
        self._refresher.on_error(error)

    @property
    def meta(self) -> ClusterMetadata | None:
        """The cluster metadata; None before bootstrap or while refreshes fail.

        A client with a home keeps it, and so its fast paths: that node serves without the members.
        """
        meta = self._refresher.meta
        if self._refresher.error is None or (meta is not None and meta.home is not None):
            return meta
        return None

    async def start(self) -> None:
        """Start connecting, and wait up to `connect_wait_s` for the first attempt.

        Raises:
            NamespaceConflictError: the namespace does not have the stated policy.
        """
        deadline = time.monotonic() + self._settings.connect_wait_s
        try:
            meta = await self._refresher.get(self._settings.connect_wait_s)
            await self._connect_nodes(meta, deadline, fail_fast=True)
        except KvorumError as error:  # the refresher logs it and retries
            if is_policy_conflict(error):
                raise

    async def connect(self, deadline: float) -> None:
        """Bootstrap, open the namespace and connect to the reachable nodes, or raise why not."""
        meta = await self._refresher.connect(max(deadline - time.monotonic(), 0.0))
        await self._connect_nodes(meta, deadline, fail_fast=False)

    async def _connect_nodes(
        self, meta: ClusterMetadata, deadline: float, *, fail_fast: bool
    ) -> None:
        wait_s = min(deadline - time.monotonic(), self._settings.probe_timeout_s)
        addresses = [member.address for member in meta.map.members]
        if meta.home is not None:
            addresses = [meta.home.address]
        await self.rpc.pool.connect(addresses, max(wait_s, 0.0), fail_fast=fail_fast)
        await self.bulk.wait_ready(max(min(deadline - time.monotonic(), wait_s), 0.0))

    async def lookup(self, call: LookupCall) -> Hit:
        """Run or continue a lookup; never raises."""
        return self.record_lookup(call, await self._lookup(call) if call.blocks else Hit(0))

    def record_lookup(self, call: LookupCall, hit: Hit) -> Hit:
        """Update statistics for a finished lookup and return its hit."""
        if type(call.tokens) is OpaqueKeys and hit.blocks:  # their `block_tokens` is nominal
            hit = replace(hit, tokens=call.tokens.size * len(hit.blocks) // call.blocks)
        self.stats.count_lookup(hit, call.tokens.size, call.blocks)
        self.tallies.record_lookup(call, hit)
        if self.metrics is not None:
            ok = hit.reason not in _FAILURES
            self.metrics.record_call("lookup", call.created_s, call.tokens.size, ok=ok)
        if hit.reason is not None:
            self._refresher.on_miss(hit.reason)
            if hit.reason is MissReason.TIMEOUT:
                self._timeout_warning.record(call.budget_s)
        return hit

    async def _lookup(self, call: LookupCall) -> Hit:
        start = time.monotonic()
        try:
            tried = self._record_failed_attempts(call.failures)
            meta = await self._refresher.get(
                call.budget_s or default_budget_s(call.tokens.size, 0.0)
            )
        except KvorumError as error:
            return Hit(0, reason=miss_reason_of(error))
        waited_s = time.monotonic() - start
        if call.chain is None and self.filters.is_absent(meta, call.tokens, call.extras):
            return Hit(0, reason=MissReason.NEVER_STORED)
        chain = call.chain
        if chain is None or chain.root != meta.root:
            chain = meta.chain(call.tokens, call.extras)
            call.plan = call.local_hit = None
        budget_s = call.budget_s
        if meta.strong and call.budget_is_default:
            budget_s = max(budget_s or 0.0, self._settings.strong_budget_s)
        budget = call.budget or self.planner.lookup_budget(
            meta, chain, budget_s and budget_s - waited_s, time.monotonic()
        )
        query = LookupQuery.of(meta, chain, call.lease_s, call.consistency)
        if (hit := call.local_hit) is None:
            call.plan = call.plan or self._plan(query, chain, tried)
            hit = await self._lookups.run(call.plan, chain, budget, tried)
        attempt = 0
        while needs_refresh(meta, hit.reason) and (
            new := await self._refresh_for_retry(meta, budget.deadline, attempt)
        ):
            meta, attempt = new, attempt + 1
            call.plan = self._plan(query._replace(meta=meta), chain, ())
            hit = await self._lookups.run(call.plan, chain, budget)
        if may_extend(meta, hit):
            return await self.remote_hits.extend(query, chain, hit, budget)
        return hit

    def _plan(self, query: LookupQuery, chain: Chain, tried: Collection[str]) -> LookupPlan:
        caches = self.planner.caches(query.meta, time.monotonic(), tried)
        return LookupPlan(self.planner, query, chain, tried, caches)

    async def fetch(self, call: FetchCall) -> Fetched:
        """Run or continue a fetch; never raises."""
        outcome = None
        try:
            outcome = await self._fetch_and_decode(call)
        finally:
            call.destination.finish(0 if outcome is None else outcome.blocks)
        return self.record_fetch(call, outcome)

    def record_fetch(self, call: FetchCall, outcome: FetchOutcome) -> Fetched:
        """Update statistics, usage and history for a finished fetch and return its result."""
        self.stats.count_fetch(len(call.hit.blocks), outcome)
        self.tallies.record_fetch(call, outcome)
        self.record_usage(call.hit, outcome.blocks, call.layers)
        if self.metrics is not None and call.hit:
            ok = outcome.reason not in _FAILURES
            self.metrics.record_call("fetch", call.created_s, call.hit.tokens, ok=ok)
        if (meta := self._refresher.meta) is not None and meta.edges:
            senders = map(outcome.sender, range(outcome.blocks))
            self.stats.count_edge_blocks(sum(sender in meta.edges for sender in senders))
        self._refresher.on_miss(outcome.reason)
        tokens = outcome.blocks * self._target.fingerprint.block_tokens
        return self.recording.record_fetch(call, Fetched(tokens, outcome, call.destination))

    def record_usage(self, hit: Hit, blocks: int, layers: tuple[int, int] | None) -> None:
        """Bill the delivered blocks of a hit. The rank with part 0 does so for all ranks."""
        if not self.part:
            self.usage.record_fetch(hit, blocks, layers)

    async def _fetch_and_decode(self, call: FetchCall) -> FetchOutcome:
        """Fetch and decode; blocks that fail to decode are fetched from other replicas."""
        start, previous = time.monotonic(), call.partial
        outcome = await self._fetch_with_refresh(call)
        size = sum(outcome.bytes_by_zone.values())
        if previous is not None:
            size -= sum(previous.bytes_by_zone.values())
        self.codec.record_fetch(size, time.monotonic() - start)
        retries_left = limits.REPLICAS_MAX
        while self.codec.needs_decoding(call.destination, outcome.blocks):
            meta = self._refresher.meta
            if meta is None:
                return FetchOutcome(0, MissReason.NODE_DOWN, outcome.bytes_by_zone)
            decode = functools.partial(
                self.decoder.decode, call, outcome, self.get_context(meta, call)
            )
            if await self.bulk.executor.run_transfer(decode) or not retries_left:
                break
            retries_left -= 1
            outcome = await self._fetch_from(meta, call, outcome)
        return outcome

    async def _fetch_with_refresh(self, call: FetchCall) -> FetchOutcome:
        previous = call.partial
        try:
            self._record_failed_attempts(call.failures)
            meta = await self._refresher.get(max(call.deadline - time.monotonic(), 0.0))
        except KvorumError as error:
            return previous or FetchOutcome(0, miss_reason_of(error), {})
        if meta.home is not None:
            return await self._fetch_at_home(meta, call)
        if meta.copies_on_read:
            halfway = (time.monotonic() + call.deadline) / 2
            call.hit = await self._block_ops.copy_to_zone(meta, call.hit, halfway)
        outcome, attempt = await self._fetch_from(meta, call, previous), 0
        while needs_refresh(meta, outcome.reason, outcome.errors):
            if (new := await self._refresh_for_retry(meta, call.deadline, attempt)) is None:
                break
            meta, attempt = new, attempt + 1
            outcome = await self._fetch_from(meta, call, outcome)
        return outcome

    async def _fetch_at_home(self, meta: ClusterMetadata, call: FetchCall) -> FetchOutcome:
        """Read what the home has, and then what it can copy from other hosts."""
        outcome = call.partial or await self._fetch_from(meta, call, None)
        copies = HomeCopies(self.remote_hits, meta, call)
        while outcome.reason is not None and await copies.copy_next(outcome):
            outcome = await self._fetch_from(meta, call, outcome)
            if time.monotonic() < call.deadline:
                await self.release_at_home(copies.leased)  # the next copies may need the room
        if outcome.reason is not None and copies.is_late:
            outcome.reason = MissReason.TIMEOUT
        return outcome

    async def _fetch_from(
        self, meta: ClusterMetadata, call: FetchCall, previous: FetchOutcome | None
    ) -> FetchOutcome:
        context = self.get_context(meta, call)
        return await FetchRunner(self.transports, self.planner, call, context, previous).run()

    def get_context(self, meta: ClusterMetadata, call: FetchCall) -> GetContext:
        """Return the parameters shared by all requests of a fetch."""
        self.codec.attach(call.destination)
        sizes = frame_sizes_of(self._target.fingerprint, call.layers)
        return GetContext(meta, call.hit, self.part, call.layers, sizes, call.checksums)

    async def store(self, call: StoreCall) -> StoreResult:
        """Run or continue a store; never raises."""
        return self.record_store(call, await self._store_all(call))

    def record_store(self, call: StoreCall, blocks: Sequence[StoredBlock]) -> StoreResult:
        """Update statistics and history for a finished store and return its result."""
        self.stats.count_store(blocks)
        ok = not any(map(_ERROR, blocks))
        if self.metrics is not None:
            self.metrics.record_call("store", call.created_s, call.tokens.size, ok=ok)
        if not ok:
            self._log_refused(blocks)
        has_start = self.filters.enabled and blocks and not blocks[0].index and not blocks[0].error
        if has_start and (meta := self.meta) is not None:
            self.filters.record_store(meta, call.tokens, call.extras)
        return self.recording.record_store(call, StoreResult(tuple(blocks)))

    def _log_refused(self, blocks: Sequence[StoredBlock]) -> None:
        """Log a store that dropped blocks: as a warning at most once in 10 s, else as info."""
        refused = [block for block in blocks if block.error is not None]
        level, now = logging.INFO, time.monotonic()
        if now >= self._warn_at:
            level, self._warn_at = logging.WARNING, now + _WARN_INTERVAL_S
        first = refused[0]
        message = "store incomplete: refused=%d blocks=%d first_refused=%d: %s"
        _LOG.log(level, message, len(refused), len(blocks), first.index, first.error)

    async def _store_all(self, call: StoreCall) -> list[StoredBlock]:
        try:
            self._record_failed_attempts(call.failures)
            left_s = max(call.deadline - time.monotonic(), 0.0)
            meta = await self._refresher.get(left_s, is_write=True)
        except KvorumError as error:
            self._keep_results(
                call, [StoredBlock(at, StoreOutcome.REFUSED, error) for at in call.remaining()]
            )
            return [call.results[at] for at in sorted(call.results)]
        if call.attempt is not None:
            await self._store.resume(meta, call.attempt, call.results)
        self._keep_results(call, await self._put(meta, call, call.remaining()))
        attempt = 0
        retried = STALE_MAP_ERRORS if meta.home is None else _HOME_ERRORS
        while stale := [at for at, one in call.results.items() if isinstance(one.error, retried)]:
            new = await self._refresh_for_retry(meta, call.deadline, attempt, is_write=True)
            if new is None:
                break
            meta, attempt = new, attempt + 1
            self._keep_results(call, await self._put(meta, call, sorted(stale)))
        return [call.results[at] for at in sorted(call.results)]

    def _keep_results(self, call: StoreCall, results: Iterable[StoredBlock]) -> None:
        call.results.update((block.index, block) for block in results)

    async def _put(
        self, meta: ClusterMetadata, call: StoreCall, indices: Sequence[int]
    ) -> list[StoredBlock]:
        put, chain = self.put_context(meta, call), meta.chain(call.tokens, call.extras)
        is_striped = is_large_store(call.source, indices, call.first_block)
        if indices and (
            requests := self.planner.announcements(meta, chain, indices[0], is_striped=is_striped)
        ):
            await self._lookups.broadcast(requests, (time.monotonic() + call.deadline) / 2)
        if meta.codec is CodecPolicy.RAW:
            return await self._store.run(put, chain, call.source, indices, call.deadline)
        stored: list[StoredBlock] = []
        for window in self.codec.windows(indices):
            try:
                source = await self.bulk.executor.run_transfer(
                    functools.partial(self.encode, meta, call, window)
                )
            except KvorumError as error:
                stored += [StoredBlock(at, StoreOutcome.REFUSED, error) for at in window]
                continue
            start = time.monotonic()
            stored += await self._store.run(put, chain, source, window, call.deadline)
            self.record_sent(call, source, window, start)
            if isinstance(full := stored[-1].error, NO_CAPACITY):
                stored += [
                    StoredBlock(at, StoreOutcome.REFUSED, full) for at in indices[len(stored) :]
                ]
                break
        return stored

    def encode(self, meta: ClusterMetadata, call: StoreCall, indices: Sequence[int]) -> Source:
        """Encode blocks with the namespace's codec. Callable from any thread."""
        if call.encoded is not None and call.encoded[0] is meta.codec:
            return call.encoded[1]
        positions = [index - call.first_block for index in indices]
        return self.codec.encode(call.source, meta.codec, positions)

    def record_sent(
        self, call: StoreCall, source: Source, indices: Sequence[int], start: float
    ) -> None:
        """Record the throughput of a store for the `auto` codec."""
        sizes = (source.frame_sizes(index - call.first_block) for index in indices)
        self.codec.record_sent(sum(map(sum, sizes)), time.monotonic() - start)

    def put_context(self, meta: ClusterMetadata, call: StoreCall) -> PutContext:
        """Return the parameters shared by all requests of a store."""
        if not meta.keeps_owners and split_writer(call.writer)[1]:
            raise ProtocolVersionError(
                "KV with a user or a cache salt is not stored, because a node could not erase it",
                hint="upgrade all members and the host node",
            )
        self.recording.begin_store(meta, call)
        if call.overwrite and meta.mirrors:
            self.planner.record_change(meta, meta.chain(call.tokens, call.extras), time.monotonic())
        return PutContext(meta, self.part, call.writer, call.overwrite, call.first_block)

    def _record_failed_attempts(self, failures: FailedAttempts | None) -> Collection[str]:
        """Apply the sync driver's failures to node health and return the nodes involved.

        Raises:
            KvorumError: a node's error that must not be retried elsewhere.
        """
        if failures is None:
            return ()
        for node in failures.late:
            self.health.record_timeout(node)
        for node in failures.stalled:
            self.health.record_stall(node)
        edges = () if self._refresher.meta is None else self._refresher.meta.edges
        for node, error in failures.failed:
            self.rpc.record_failure(node, error)
            if node not in edges and not self.planner.retries.allows(error):
                raise error
        return {*failures.late, *failures.stalled, *(node for node, _ in failures.failed)}

    async def release_at_home(self, keys: Sequence[bytes]) -> None:
        """Undo one lease at the client's home for each key."""
        if (meta := self.meta) is not None and meta.home is not None:
            await self._lookups.release(meta, meta.home, keys)

    async def delete(
        self,
        tokens: Prompt,
        extras: KeyExtras | None,
        first_block: int = 0,
        unconfirmed: set[str] | None = None,
        *,
        in_bulk: bool = False,
    ) -> int:
        """Delete a prompt's blocks from `first_block` on; see `BlockOps.delete`."""
        with self.unless_deleted():
            meta, deadline = await self.begin(confirms_absence=True)
            chain = meta.chain(tokens, extras)
            deadline += self._extra_s(len(chain.keys) - first_block)
            self.planner.record_change(meta, chain, time.monotonic())
            with self.recording.record_delete(meta, chain.keys[first_block:]):
                return await self.with_redirects(
                    meta,
                    deadline,
                    lambda meta: self._block_ops.delete(
                        meta,
                        block_ids(meta, tokens, extras)[first_block:],
                        deadline,
                        unconfirmed,
                        in_bulk=in_bulk,
                    ),
                )
        return 0

    async def touch(self, hit: Hit, lease_s: float) -> int:
        """Renew the lease of a hit and return how many blocks are present; never raises."""
        blocks = [BlockId(block.index, block.key, block.slot) for block in hit.blocks]
        try:
            meta, deadline = await self.begin()
        except KvorumError:
            return 0
        deadline += self._extra_s(len(blocks))
        return await self._block_ops.touch(meta, blocks, lease_s, deadline)

    async def pin(self, known: KnownKeys, *, pinned: bool, ttl_ms: int = 0) -> int:
        """Set or clear the pins of blocks, whatever needs them; return how many are present.

        Only `PinRegistry` may call it. The nodes end the pins after `ttl_ms`, unless that is 0.
        """
        with self.unless_deleted():
            meta, deadline = await self.begin(confirms_absence=not pinned)
            blocks = block_ids(meta, known)
            deadline += self._extra_s(len(blocks))
            is_written = pinned and not meta.strong
            if is_written:
                deadline += await self._write_s(meta, blocks, deadline)
            send = functools.partial(
                self._block_ops.pin, blocks=blocks, deadline=deadline, pinned=pinned, ttl_ms=ttl_ms
            )
            while True:
                try:
                    return await self.with_redirects(meta, deadline, send)
                except DeadlineError:
                    # A node ends each call after `call_s_max`. The next continues its writes.
                    if not is_written or time.monotonic() + _PIN_RETRY_S_MIN >= deadline:
                        raise
                await asyncio.sleep(_PIN_PAUSE_S)
        return 0

    async def stat(
        self, tokens: Prompt, extras: KeyExtras | None, consistency: Consistency
    ) -> list[BlockStat]:
        """Describe the blocks of a prompt."""
        with self.unless_deleted():
            meta, deadline = await self.begin()
            blocks = block_ids(meta, tokens, extras)
            deadline += self._extra_s(len(blocks))
            return await self._block_ops.stat(meta, blocks, deadline, consistency)
        keys = await self.keys(tokens, extras)
        return [BlockStat(at, key, MissReason.NEVER_STORED) for at, key in enumerate(keys)]

    async def keys(self, tokens: Prompt, extras: KeyExtras | None) -> list[bytes]:
        """Return the block keys of a prompt, even if the namespace was deleted."""
        with self.unless_deleted():
            await self.begin()
        meta = self._refresher.last_meta or (await self.begin())[0]
        return list(meta.chain(tokens, extras).keys)

    async def topology(self) -> Topology:
        """Fetch the current cluster map."""
        return to_topology(await self._refresher.discovery.fetch_topology(self._refresher.meta))

    async def status(self) -> list[NodeStatus]:
        """Return the status of every node; works without the namespace."""
        await self.tallies.flush()
        cluster_map, digest = await self._refresher.discovery.current(self._refresher.meta)
        return await node_statuses(self.rpc, cluster_map, digest, self._settings.call_deadline_s)

    async def close(self) -> None:
        """Stop background tasks, report the remaining usage and close all connections."""
        meta = self._refresher.meta
        await self._refresher.close()
        try:
            await self._lookups.send_follow_ups()
            await self.tallies.close()
        finally:
            self.bulk.close()
        try:
            await self.usage.close(meta)
        finally:
            await self.rpc.pool.close()
        await self._block_ops.close()
        await self.hangs.close()
        self.codec.close()
        self.recording.close()

    def unless_deleted(self) -> contextlib.AbstractContextManager[None, bool]:
        """Return a context that ends early if the namespace was deleted.

        To a client whose next store would create it again, the namespace is merely empty.
        """
        errors = (NamespaceNotFoundError,) if self._target.create else ()
        return contextlib.suppress(*errors)

    async def _write_s(
        self, meta: ClusterMetadata, blocks: Sequence[BlockId], deadline: float
    ) -> float:
        """Return what a pin adds to its deadline for the members to write the blocks."""
        stats = await self._block_ops.stat(meta, blocks, deadline, Consistency.LINEARIZABLE)
        return sum(stat.size_bytes for stat in stats) / _PIN_BYTES_PER_S

    def _extra_s(self, blocks: int) -> float:
        """Return what a call for many blocks adds to the default deadline, which is for a batch."""
        deadline_s = self._settings.call_deadline_s
        if deadline_s != DEFAULT_SETTINGS.call_deadline_s:
            return 0.0
        return deadline_s * max(blocks / limits.BATCH_ITEMS_MAX - 1, 0.0)

    async def begin(
        self, *, is_write: bool = False, confirms_absence: bool = False
    ) -> tuple[ClusterMetadata, float]:
        """Return the metadata and the deadline for a call that starts now.

        With `confirms_absence`, a namespace that was missing earlier is looked up again.
        """
        deadline_s = self._settings.call_deadline_s
        deadline = time.monotonic() + deadline_s
        if confirms_absence:
            await self._refresher.confirm_absence(deadline)
        return await self._refresher.get(deadline_s, is_write=is_write), deadline
