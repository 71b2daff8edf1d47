"""Stores in the caller's thread."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

from kvorum.client.buffers.deferred import DeferredBlocks
from kvorum.client.buffers.sources import Source
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.calls import StoreCall
from kvorum.client.ops.planner.requests import QUIET_S
from kvorum.client.ops.store import accepted_results, final_result
from kvorum.client.transport.bulk.lookup import lookup_all
from kvorum.client.transport.bulk.store import is_large_store
from kvorum.client.transport.bulk.strong_put import open_put
from kvorum.client.transport.write_ids import WriteAttempt
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import StoredBlock
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import KvorumError, OutcomeUnknownError
from kvorum.placement.topology import Member
from kvorum.v1.batching import PAYLOAD_BYTES_MAX
from kvorum.wire.frames.writes import REFUSED, PutResult


class BlockingStores:
    """Shares all state with `AsyncDriver`."""

    def __init__(self, driver: AsyncDriver) -> None:
        self._driver = driver
        self._bulk = driver.bulk
        self._planner = driver.planner
        self._health = driver.health
        self._stats = driver.stats
        self._small_strong_store = threading.Lock()

    def store(self, call: StoreCall) -> list[StoredBlock] | None:
        """Store blocks; None to continue on the event loop."""
        meta, indices = self._driver.meta, call.remaining()
        source = None if meta is None or not indices else self._encoded_source(meta, call, indices)
        if meta is None or source is None:
            return None
        if not meta.strong:
            return self._store(call, meta, source, indices)
        size_bytes = sum(sum(source.frame_sizes(index - call.first_block)) for index in indices)
        if size_bytes > self._planner.settings.put_batch_bytes:
            return None  # on the event loop, each batch gets its own share of the deadline
        if size_bytes > PAYLOAD_BYTES_MAX:
            return self._store(call, meta, source, indices)
        # A lone store is fastest in this thread. Concurrent ones share messages on the event loop.
        if not self._small_strong_store.acquire(blocking=False):
            return None
        try:
            return self._store(call, meta, source, indices)
        finally:
            self._small_strong_store.release()

    def _store(
        self, call: StoreCall, meta: ClusterMetadata, source: Source, indices: Sequence[int]
    ) -> list[StoredBlock] | None:
        chain = meta.chain(call.tokens, call.extras)
        planner = self._planner
        replicas = planner.single_store_target(meta, chain, indices, time.monotonic())
        if not replicas:
            return None
        member = replicas[0]
        pool = self._bulk.pool(member)
        is_local = pool is not None and pool.is_mapped
        is_striped = not is_local and is_large_store(source, indices, call.first_block)
        if requests := planner.announcements(meta, chain, indices[0], is_striped=is_striped):
            lookup_all(self._bulk, requests, call.deadline, QUIET_S)
        if isinstance(source, DeferredBlocks) and (meta.strong or not is_local):
            source.gathered()  # before it holds a connection, and not in the thread of a stripe
        start = time.monotonic()
        deadline = planner.store_deadline(meta, call.deadline, len(replicas), start)
        is_hung = self._driver.hangs.checker(member, replicas, strong=meta.strong)
        context = self._driver.put_context(meta, call)
        if meta.strong:
            call.attempt = WriteAttempt(self._driver.rpc.write_ids, member, call.deadline)
            context = context._replace(attempt=call.attempt)
        put = open_put(self._bulk, member, context, deadline, is_hung)
        try:
            results = put.run(chain, source, indices)
        except OutcomeUnknownError as error:
            results = [PutResult(REFUSED, error)] * len(indices)
        except KvorumError as error:
            call.record_error(member.name, error, in_transfer=True)
            return None
        finally:
            self._stats.count_stored_bytes(member.zone, put.sent)
        if source is not call.source or meta.codec is CodecPolicy.AUTO:
            self._driver.record_sent(call, source, indices, start)
        return self._finish_store(call, member, indices, results or ())

    def _finish_store(
        self, call: StoreCall, member: Member, indices: Sequence[int], results: Sequence[PutResult]
    ) -> list[StoredBlock] | None:
        """Record the results; return None if a block must be retried or resolved."""
        if (accepted := accepted_results(indices, results)) is not None:
            call.results.update(zip(indices, accepted, strict=True))
        else:
            for index, result in zip(indices, results, strict=False):
                if (stored := final_result(index, result)) is not None:
                    call.results[index] = stored
            if call.remaining():
                return None
        if call.attempt is not None:
            if any(one.error is not None for one in call.results.values()):
                return None
            call.attempt.close()
        breaker = self._health.of(member.name).breaker
        if not breaker.healthy:
            breaker.record_success()
        return list(call.results.values())

    def _encoded_source(
        self, meta: ClusterMetadata, call: StoreCall, indices: Sequence[int]
    ) -> Source | None:
        """Return the encoded source; None if it needs several windows or encoding fails."""
        if not self._bulk.enabled and not meta.strong:
            return None
        if meta.codec is CodecPolicy.RAW:
            return call.source
        if next(self._driver.codec.windows(indices)) != indices:
            return None
        try:
            call.encoded = meta.codec, self._driver.encode(meta, call, indices)
        except KvorumError:
            return None
        return call.encoded[1]
