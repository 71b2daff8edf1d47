"""Counts the cached tokens that a client delivers, and reports them in the background.

Recording only counts equal deliveries. The background task later finds their hot-pool tokens and
sums them into spans, so that memory and reports grow with the distinct lengths, not the traffic.
An engine's reports also have its account of prompt tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import secrets
import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias

from kvorum.client.transport.rpc import RpcClient
from kvorum.client.transport.wakeup import Wakeup
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import Hit, LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    UnavailableError,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import KnownKeys
from kvorum.core.layout import BlockLayout
from kvorum.v1 import usage_pb2
from kvorum.v1.context import request_context

_LOG: Final = logging.getLogger(__name__)

REPORT_INTERVAL_S: Final = 5.0
"""Longest wait before a report. A random part of it spreads the workers' reports."""
REPEAT_INTERVAL_S: Final = 45.0
"""Longest pause of an engine with a buffer reason, which members forget after `ACTIVE_S`."""
CLOSE_S: Final = 3.0
"""Time limit of the last report."""
HELD_BLOCKS_MAX: Final = 32_768
"""Blocks whose keys are kept for matching. Beyond it, the last known hot pool is used at once."""
SPANS_MAX: Final = 65_536
"""Distinct spans that wait for a report. Further ones are dropped."""

_ATTEMPT_S: Final = 1.0
_CLOSE_ROUNDS: Final = 3
_CLOSE_PAUSE_S: Final = 0.05
_CONTROL_SHARD: Final = 0

_Delivery: TypeAlias = tuple[bytes, int, int, bool]
"""The key of the last block, the first and the end token, and `UsageSpan.continued`."""


class _Span(NamedTuple):
    first_token: int
    tokens: int
    free_tokens: int
    continued: bool


BilledBlocks: TypeAlias = Sequence[LocatedBlock] | KnownKeys
"""What is looked up in the hot pool: the blocks of a hit, or other keys for a prompt's tokens."""


def unmetered(hit: Hit) -> Hit:
    """Return a hit whose fetches are not billed, for a caller that uses `UsageMeter.record`."""
    return replace(hit, billed=None)


class UsageMeter:
    """The usage of one client. The `record` methods are thread-safe and never wait for I/O."""

    def __init__(
        self,
        rpc: RpcClient,
        meta: Callable[[], ClusterMetadata | None],
        fingerprint: Fingerprint,
        *,
        enabled: bool,
    ) -> None:
        self._enabled = enabled
        self._rpc = rpc
        self._current_meta = meta
        self._meta: ClusterMetadata | None = None  # kept when the namespace is deleted
        self._block_tokens = fingerprint.block_tokens
        self._layers = 0 if fingerprint.layout == "opaque" else BlockLayout.of(fingerprint).layers
        self._lock = threading.Lock()
        self._deliveries: dict[_Delivery, list[Any]] = {}  # each has its count and its blocks
        self._held_blocks = 0
        self._spans: Counter[_Span] = Counter()
        self._engine: usage_pb2.EngineReport | None = None
        self._is_engine_due = False
        self._buffer_reason = ""
        self._account: Counter[str] = Counter()
        self._dropped = 0
        self._hot_keys: frozenset[bytes] = frozenset()
        self._hot_version = 0
        self._reporter = secrets.token_bytes(limits.USAGE_REPORTER_BYTES)
        self._sequences = itertools.count(1)
        self._unconfirmed: usage_pb2.ReportUsageRequest | None = None
        self._node = random.randrange(1 << 16)  # noqa: S311  # spreads load
        self._wakeup = Wakeup()
        self._has_warned = False

    def record_fetch(self, hit: Hit, blocks: int, layers: tuple[int, int] | None) -> None:
        """Count those of a hit's first `blocks` that no earlier fetch of its lookup delivered.

        Only the last layer counts, so that readers of different layers need no shared state.
        """
        billed = hit.billed
        if billed is None or not blocks or (layers is not None and layers[1] != self._layers):
            return
        found, size = hit.blocks, self._block_tokens
        first = found[0].index
        delivered = ((1 << blocks) - 1) << first
        with self._lock:
            earlier = billed[0]
            billed[0] = earlier | delivered
            if not earlier & delivered:
                self._add(found[:blocks], first * size, (first + blocks) * size, bool(earlier))
            elif delivered & ~earlier:
                for block in found[:blocks]:
                    if not earlier >> block.index & 1:
                        self._add((block,), block.index * size, (block.index + 1) * size, True)

    def record(self, blocks: BilledBlocks, first_token: int, end_token: int) -> None:
        """Count a request that used these positions of an `unmetered` hit's `blocks`."""
        if first_token < end_token:
            with self._lock:
                self._add(blocks, first_token, end_token, False)

    def describe_engine(self, engine: usage_pb2.EngineReport) -> None:
        """Send this with every report from now on, and the first of them at once."""
        with self._lock:
            self._engine = engine
            self._is_engine_due = True
            self._wakeup.notify()

    def set_buffer_reason(self, reason: str) -> None:
        """Send this with every report of the engine from now on, and a change at once."""
        with self._lock:
            if reason != self._buffer_reason:
                self._buffer_reason = reason
                self._is_engine_due = True
                self._wakeup.notify()

    def record_account(self, counts: Mapping[str, int]) -> None:
        """Add to the account of the engine that has been described."""
        with self._lock:
            self._account.update(counts)
            self._wakeup.notify()

    def _add(self, blocks: BilledBlocks, first: int, end: int, continued: bool) -> None:
        if not self._enabled:
            return
        if isinstance(blocks, KnownKeys):
            count = len(blocks.keys)
            last_key = blocks.keys[-1] if count else b""
        else:
            count = len(blocks)
            last_key = blocks[-1].key if count else b""
        delivery = last_key, first, end, continued
        if (known := self._deliveries.get(delivery)) is not None:
            known[0] += 1
            return
        self._deliveries[delivery] = [1, blocks]
        self._held_blocks += count or 1
        if self._held_blocks > HELD_BLOCKS_MAX:
            self._match_hot_pool()
        self._wakeup.notify()

    def _match_hot_pool(self) -> None:
        """Turn the deliveries into spans. The caller holds the lock."""
        for (_, first, end, continued), (count, blocks) in self._deliveries.items():
            free_end = self._free_end(blocks) if self._hot_keys else 0
            span = _Span(first, end - first, max(min(free_end, end) - first, 0), continued)
            # Without the hot pool, free tokens could be charged.
            if self._hot_version and (span in self._spans or len(self._spans) < SPANS_MAX):
                self._spans[span] += count
            else:
                self._dropped += count
        self._deliveries, self._held_blocks = {}, 0

    def _free_end(self, blocks: BilledBlocks) -> int:
        """Return where the free tokens end. The hot pool holds prefixes, so those come first."""
        if isinstance(blocks, KnownKeys):
            return bisect_left(blocks.keys, True, key=self._is_charged) * blocks.block_tokens
        hot = bisect_left(blocks, True, key=lambda block: self._is_charged(block.key))
        return (blocks[hot - 1].index + 1) * self._block_tokens if hot else 0

    def _is_charged(self, key: bytes) -> bool:
        return key[: limits.HOT_KEY_BYTES] not in self._hot_keys

    @property
    def _has_usage(self) -> bool:
        return bool(self._deliveries or self._spans or self._unconfirmed) or self._has_engine_news

    @property
    def _has_engine_news(self) -> bool:
        return self._engine is not None and bool(self._is_engine_due or self._account)

    async def run(self) -> NoReturn:
        """Report until cancelled. Sleeps while there is no usage."""
        while True:
            repeat_s = REPEAT_INTERVAL_S if self._buffer_reason else None
            if not await self._wakeup.wait(lambda: self._has_usage, repeat_s):
                self._is_engine_due = True
            if not self._hot_version:
                with contextlib.suppress(KvorumError):
                    await self._refresh_hot_pool()
            if self._is_engine_due:
                await self._try_report()
            await asyncio.sleep(REPORT_INTERVAL_S * random.uniform(0.5, 1.0))  # noqa: S311  # jitter
            await self._try_report()
            self._log_dropped()

    async def close(self, meta: ClusterMetadata | None) -> None:
        """Send the remaining usage with this metadata, after `run` has ended. Never raises."""
        self._meta = meta or self._meta
        if self._engine is not None and self._meta is not None:
            self._engine.has_stopped = True
            self._is_engine_due = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                for _ in range(_CLOSE_ROUNDS):
                    if not self._has_usage or await self._try_report():
                        break
                    await asyncio.sleep(_CLOSE_PAUSE_S)
        if self._has_usage and self._meta is not None:
            _LOG.warning("closed with unconfirmed usage: namespace=%s", self._meta.namespace)
        self._log_dropped()

    def _log_dropped(self) -> None:
        with self._lock:
            dropped, self._dropped = self._dropped, 0
        if dropped:
            _LOG.warning("usage dropped while it could not be reported: fetches=%d", dropped)

    async def _try_report(self) -> bool:
        """Send everything recorded so far, and return whether that is settled."""
        try:
            await self._refresh_hot_pool()
            with self._lock:
                self._match_hot_pool()
                reports = len(self._spans) // limits.USAGE_SPANS_MAX + 2
            # Limited, so that steady traffic cannot keep it from returning.
            for _ in range(reports):
                # A report stays unchanged until it is confirmed, because it may have been recorded.
                self._unconfirmed = self._unconfirmed or self._next_report()
                if self._unconfirmed is not None:
                    await self._call(lambda stub: stub.ReportUsage, self._unconfirmed)
                    self._unconfirmed = None
        except InvalidArgumentError as error:  # a retry would block all later reports
            level = logging.DEBUG if self._has_warned else logging.WARNING
            _LOG.log(level, "usage report rejected: %s", error)
            self._has_warned = True
            self._unconfirmed = None
            return False
        except KvorumError as error:
            _LOG.debug("usage report failed: %s", error)
            return False
        return True

    def _next_report(self) -> usage_pb2.ReportUsageRequest | None:
        spans = []
        with self._lock:
            for span in list(itertools.islice(self._spans, limits.USAGE_SPANS_MAX)):
                count = min(self._spans[span], limits.USAGE_SPAN_REQUESTS_MAX)
                spans.append(usage_pb2.UsageSpan(**span._asdict(), count=count))
                self._spans[span] -= count
                if not self._spans[span]:
                    del self._spans[span]
            if not (spans or self._has_engine_news):
                return None
            report = usage_pb2.ReportUsageRequest(
                reporter=self._reporter,
                sequence=next(self._sequences),
                spans=spans,
                engine=self._engine,
            )
            if self._engine is not None:
                report.engine.buffer_reason = self._buffer_reason
                report.engine.counts.update(self._account)
                self._account.clear()
                self._is_engine_due = False
        return report

    async def _refresh_hot_pool(self) -> None:
        request = usage_pb2.GetHotKeysRequest(known_version=self._hot_version)
        response = await self._call(lambda stub: stub.GetHotKeys, request)
        if response.version != self._hot_version:
            keys, size = response.keys, limits.HOT_KEY_BYTES
            found = frozenset(keys[at : at + size] for at in range(0, len(keys), size))
            with self._lock:
                self._hot_keys, self._hot_version = found, response.version

    async def _call(
        self,
        method: Callable[[Any], Any],
        request: usage_pb2.ReportUsageRequest | usage_pb2.GetHotKeysRequest,
    ) -> Any:  # noqa: ANN401  # the method's response
        """Try the host node, and then each member of the control group from the last to respond.

        Raises:
            KvorumError: none of them served the request.
        """
        self._meta = meta = self._current_meta() or self._meta
        if meta is None:
            raise UnavailableError("the client is not connected")
        request.context.CopyFrom(request_context(meta.map_digest))
        request.namespace = meta.namespace
        if meta.home is not None:
            with contextlib.suppress(KvorumError):
                call = method(self._rpc.link(meta.home).usage)
                return await self._rpc.unary_untracked(meta.home.name, call, request, _ATTEMPT_S)
        members = [one for one in meta.map.members if one.shard == _CONTROL_SHARD]
        failure: KvorumError = UnavailableError("shard 0 has no members")
        for number in range(self._node, self._node + len(members)):
            member = members[number % len(members)]
            try:
                call = method(self._rpc.link(member).usage)
                return await self._rpc.unary_untracked(member.name, call, request, _ATTEMPT_S)
            except KvorumError as error:
                self._node = number + 1
                failure = error
        raise failure
