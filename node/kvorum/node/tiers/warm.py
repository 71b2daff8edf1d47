"""The warm tier: compresses blocks in place, so that the arena holds more of them.

A namespace's codec policy says which blocks:

    lossless   new blocks at once, so that the drives get them compressed too, and idle ones
    auto       the next eviction victims, while the arena is nearly full
    raw        none, except in *compaction*, which takes the colder half of all namespaces

Encoding runs in threads, mostly without the GIL. `SavingsTracker` limits what it spends on blocks
that do not compress. A reader never sees the result, because `Promoter` decodes it first.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Final

from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.config.settings import (
    DURATION,
    INTEGER,
    NUMBER,
    SIZE,
    check_fields,
    require,
    setting,
)
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import CorruptPart
from kvorum.node.engine.events.tiers import (
    AbortRecode,
    BeginRecode,
    CommitRecode,
    Recodable,
    StageRecode,
)
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.counts import counts_by_name
from kvorum.node.tiers.settings import encoding_threads
from kvorum.system import cgroups, periodic
from kvorum.system.periodic import wait_for_event

if TYPE_CHECKING:
    from kvorum.node.engine.index.namespaces import Namespace
    from kvorum.node.tiers.warm_codec import Elements, EncodedPart

_MIB: Final = 1 << 20
_LOG: Final = logging.getLogger(__name__)
_CODING: Final = "kvorum.node.tiers.warm_codec"
_POLICIES: Final = {
    0: CodecPolicy.RAW,
    **{one.number: one for one in (CodecPolicy.RAW, CodecPolicy.LOSSLESS, CodecPolicy.AUTO)},
}
_ARENA_SHARES: Final = 8
"""The blocks of a round cannot be evicted, so they take at most one such share of the arena."""
_SCAN_REST: Final = 10
"""Choosing a round's blocks takes at most one such share of the event loop's time."""
_RETRY_S: Final = 0.05
_IDLE_S_MAX: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WarmSettings:
    """Settings of the warm tier.

    Attributes:
        start_above: arena usage, 0 to 1, above which encoding starts.
        stop_below: arena usage below which it stops.
        compact_above: arena usage above which compaction runs, if it is on.
        compact_idle_s: time without use after which a block that has had a hit may be taken.
        gain_min: fraction of bytes that encoding must save of a block.
        futile_bytes_max: raw bytes that a namespace may encode in a row without such a gain.
            The default covers the samples of 8,192 blocks, a prompt of a million tokens.
        futile_bytes_s: the rate at which it encodes after that, until a block compresses.
        round_bytes_max: raw bytes per round and thread.
        round_blocks_max: blocks per round.
        period_s: interval between checks of arena usage.
        rest: pause after a round, as a multiple of its threads' time. `lossless` has none.
    """

    start_above: float = 0.90
    stop_below: float = 0.75
    compact_above: float = setting(0.50, NUMBER, 0, below=1)
    compact_idle_s: float = setting(10.0, DURATION, above=0, high=86_400)
    gain_min: float = setting(0.10, NUMBER, 0, below=1)
    futile_bytes_max: int = setting(256 * _MIB, SIZE, 1)
    futile_bytes_s: int = setting(_MIB, SIZE, 1)
    round_bytes_max: int = setting(16 * _MIB, SIZE, 1)
    round_blocks_max: int = setting(64, INTEGER, 1)
    period_s: float = setting(0.5, DURATION, above=0, high=86_400)
    rest: float = setting(1.0, NUMBER, 0, 100)

    def __post_init__(self) -> None:
        check_fields(self, "tiers.")
        is_ordered = 0 <= self.stop_below <= self.start_above <= 1
        require(self, "tiers.stop_below", is_ordered, "0 to start_above, which is 1 at most")


class MemoryPressure:
    """Decides, with hysteresis, whether the arena is full enough to encode."""

    def __init__(self, settings: WarmSettings) -> None:
        self._settings = settings
        self.is_on = False

    def update(self, used_share: float) -> bool:
        """Record the arena usage, 0 to 1; return whether to encode."""
        bound = self._settings.stop_below if self.is_on else self._settings.start_above
        self.is_on = used_share > bound
        return self.is_on


class SavingsTracker:
    """Limits the work that one namespace wastes on blocks that do not compress.

    After such a block, a small sample of each next one decides whether it is encoded. So even a
    long prompt is passed over quickly. Only a run that wastes `futile_bytes_max` is slowed down,
    and the first block that compresses ends that.
    """

    def __init__(self, settings: WarmSettings) -> None:
        self._settings = settings
        self._futile_bytes = 0
        self._paused_until_s = 0.0

    @property
    def needs_sample(self) -> bool:
        """Whether the last block did not compress."""
        return self._futile_bytes > 0

    @property
    def is_throttled(self) -> bool:
        """Whether no block has compressed for long."""
        return self._futile_bytes > self._settings.futile_bytes_max

    def is_enabled(self, now_s: float) -> bool:
        """Return whether to encode more."""
        return now_s >= self._paused_until_s

    def saves(self, raw_bytes: int, encoded_bytes: int) -> bool:
        """Return whether encoding saved enough to keep the encoded block."""
        return encoded_bytes <= raw_bytes * (1.0 - self._settings.gain_min)

    def may_save(self, raw_bytes: int, encoded_bytes: int) -> bool:
        """Return whether a sample's block is worth a try. A sample compresses a little worse."""
        return encoded_bytes <= raw_bytes * (1.0 - self._settings.gain_min / 2)

    def record_saving(self) -> None:
        """Record a block that compresses."""
        self._futile_bytes = 0
        self._paused_until_s = 0.0

    def record_futile(self, now_s: float, raw_bytes: int) -> None:
        """Record that a block or its sample, of `raw_bytes`, was encoded to no effect."""
        was_throttled = self.is_throttled
        self._futile_bytes += raw_bytes
        if was_throttled:
            pause_s = raw_bytes / self._settings.futile_bytes_s
            self._paused_until_s = max(self._paused_until_s, now_s) + pause_s


@dataclass(slots=True)
class WarmCounters:
    """Block and byte counts since startup; `recoded_bytes` is the size before encoding."""

    recoded_blocks: int = 0
    recoded_bytes: int = 0
    saved_bytes: int = 0
    futile_blocks: int = 0
    outdated: int = 0
    corrupt: int = 0
    failed: int = 0


@dataclass(slots=True)
class _NamespaceState:
    elements: Elements
    gain: SavingsTracker
    policy: CodecPolicy


class WarmTier:
    """Runs the encoding rounds.

    `now_s` is a monotonic clock. `on_round`, if given, is called after each round that had blocks.

    Attributes:
        compacts: whether compaction is on.
        compacts_raw: whether it includes the namespaces whose codec policy is `raw`.
        replication_s: how long a new block stays raw, because peers are about to copy it.
    """

    def __init__(
        self,
        driver: Driver,
        settings: WarmSettings | None = None,
        now_s: Callable[[], float] = time.monotonic,
        on_round: Callable[[], None] | None = None,
    ) -> None:
        self.counters = WarmCounters()
        self.compacts = False
        self.compacts_raw = True
        self.replication_s = 0.0
        self._on_round = on_round
        self._driver = driver
        self._settings = settings or WarmSettings()
        self._now_s = now_s
        self._pressure = MemoryPressure(self._settings)
        self._records: tuple[NamespaceRecord, ...] | None = None
        self._includes_raw = False
        self._namespaces: dict[NamespaceId, _NamespaceState] = {}
        self._element_types: dict[tuple[NamespaceId, bytes], str] = {}
        self._threads = encoding_threads(cgroups.usable_cpus())
        self._pool = ThreadPoolExecutor(self._threads, thread_name_prefix="warm")
        self._is_closing = False
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the background task."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="warming")
        self._driver.engine.watch_keys(self._on_keys)

    async def close(self) -> None:
        """Stop after the current round."""
        self._is_closing = True
        self._wake.set()
        if self._task is not None:
            await self._task
        self._pool.shutdown()

    def set_element_type(self, name: NamespaceId, digest: bytes, element_type: str) -> None:
        """Record what a client has said about the blocks of an opaque namespace."""
        record = self._driver.engine.namespace(name)
        is_known = record is not None and record.fingerprint.digest() == digest
        if is_known and self._element_types.get((name, digest)) != element_type:
            self._element_types[name, digest] = element_type
            self._records = None

    def lossless(self) -> list[NamespaceId]:
        """Return the namespaces whose new blocks are being compressed."""
        self._refresh_namespaces(includes_raw=self._includes_raw)
        names = self._enabled(CodecPolicy.LOSSLESS)
        return [name for name in names if not self._namespaces[name].gain.is_throttled]

    def status(self) -> dict[str, int]:
        """Return the counters and the current savings by name."""
        counts = counts_by_name(self.counters)
        counts["arena_saved_bytes"] = self._driver.engine.saved_bytes
        counts["disk_saved_bytes"] = self._driver.engine.saved_disk_bytes
        return counts

    async def run_once(self) -> int:
        """Run one round; return the number of blocks encoded."""
        return await self._recode_all(self._begin()[0])

    def _on_keys(
        self, namespace: Namespace, _: Sequence[bytes], is_present: bool
    ) -> None:  # a key listener
        if is_present and namespace.record.policy.codec == CodecPolicy.LOSSLESS.number:
            self._wake.set()

    def _enabled(self, *policies: CodecPolicy) -> list[NamespaceId]:
        now_s = self._now_s()
        return [
            name
            for name, state in self._namespaces.items()
            if state.policy in policies and state.gain.is_enabled(now_s)
        ]

    def _begin(self) -> tuple[tuple[Recodable, ...], bool]:
        """Open the blocks of a round; return them, and whether their policy is `lossless`."""
        settings, apply = self._settings, self._driver.apply
        capacity_bytes = self._driver.engine.settings.capacity_bytes
        used_share = 1 - self._driver.engine.free_bytes / capacity_bytes
        compacts = self.compacts and used_share > settings.compact_above
        self._refresh_namespaces(includes_raw=compacts and self.compacts_raw)
        bytes_max = min(settings.round_bytes_max * self._threads, capacity_bytes // _ARENA_SHARES)
        limits = bytes_max, settings.round_blocks_max
        idle_ms = math.ceil(settings.compact_idle_s * 1000)
        if lossless := self._enabled(CodecPolicy.LOSSLESS):
            new_ms = math.ceil(self.replication_s * 1000)
            if blocks := apply(BeginRecode(lossless, *limits, idle_ms, new_ms)):
                return blocks, True
        chosen = self._enabled(CodecPolicy.AUTO)
        is_full = self._pressure.update(used_share)
        if chosen and is_full and (blocks := apply(BeginRecode(chosen, *limits))):
            return blocks, False
        if compacts and (chosen := self._enabled(CodecPolicy.AUTO, CodecPolicy.RAW)):
            return apply(BeginRecode(chosen, *limits, idle_ms)), False
        return (), False

    def _refresh_namespaces(self, *, includes_raw: bool) -> None:
        """Update the set of namespaces whose policy and element type allow encoding."""
        records = self._driver.engine.namespaces()
        if records is self._records and includes_raw == self._includes_raw:
            return
        self._records, self._includes_raw = records, includes_raw
        known, self._namespaces = self._namespaces, {}
        said, self._element_types = self._element_types, {}
        for record in records:
            if record.deleted:
                continue
            identity = record.id, record.fingerprint.digest()
            if identity in said:
                self._element_types[identity] = said[identity]
            policy = _POLICIES.get(record.policy.codec)
            if policy is None or (policy is CodecPolicy.RAW and not includes_raw):
                continue
            elements = _coding().elements_of(record.fingerprint, said.get(identity, ""))
            if elements is None:
                continue
            old = known.get(record.id)
            is_same = old is not None and old.elements == elements
            gain = old.gain if old is not None and is_same else SavingsTracker(self._settings)
            self._namespaces[record.id] = _NamespaceState(elements, gain, policy)

    async def _recode_all(self, blocks: Sequence[Recodable]) -> int:
        """Must not be cancelled: threads use the arena until each block is committed or aborted."""
        if not blocks:
            return 0
        jobs = [self._recode(block, self._namespaces[block.namespace]) for block in blocks]
        recoded = sum(await asyncio.gather(*jobs))
        if self._on_round is not None:
            self._on_round()
        return recoded

    async def _recode(self, block: Recodable, state: _NamespaceState) -> bool:
        """Compress a block, and keep the result if it saves enough."""
        counters, apply = self.counters, self._driver.apply
        if state.gain.needs_sample:
            raw_bytes, encoded_bytes = await self._encode_sample(block, state.elements)
            if not state.gain.may_save(raw_bytes, encoded_bytes):
                self._leave_raw(block, state, raw_bytes)
                return False
        parts = await self._encode(block, state.elements)
        if isinstance(parts, KvorumError):
            apply(AbortRecode(block.id, is_futile=True))
            self._report(block, parts)
            return False
        raw_bytes = sum(extent.size for extent in block.extents)
        encoded_bytes = sum(part.size for part in parts)
        if not state.gain.saves(raw_bytes, encoded_bytes):
            self._leave_raw(block, state, raw_bytes)
            return False
        state.gain.record_saving()
        extents = apply(StageRecode(block.id, [one.part for one in parts], _coding().CODEC))
        if extents is None:
            counters.outdated += 1
            apply(AbortRecode(block.id))
            return False
        targets = list(map(self._driver.view, extents))
        await asyncio.get_running_loop().run_in_executor(None, _coding().write, parts, targets)
        if not apply(CommitRecode(block.id)):
            counters.outdated += 1
            return False
        counters.recoded_blocks += 1
        counters.recoded_bytes += raw_bytes
        counters.saved_bytes += raw_bytes - encoded_bytes
        return True

    def _leave_raw(self, block: Recodable, state: _NamespaceState, wasted_bytes: int) -> None:
        state.gain.record_futile(self._now_s(), wasted_bytes)
        self.counters.futile_blocks += 1
        self._driver.apply(AbortRecode(block.id, is_futile=True))

    async def _encode_sample(self, block: Recodable, elements: Elements) -> tuple[int, int]:
        """Return the size of a sample of a block, before and after encoding."""
        raw = self._driver.view(block.extents[0])
        loop = asyncio.get_running_loop()
        sample_sizes: Callable[..., tuple[int, int]] = _coding().sample_sizes
        return await loop.run_in_executor(self._pool, sample_sizes, elements, raw)

    async def _encode(
        self, block: Recodable, elements: Elements
    ) -> list[EncodedPart] | KvorumError:
        """Encode the parts in parallel, and wait for all of them even if one fails."""
        loop, driver = asyncio.get_running_loop(), self._driver
        jobs = [
            loop.run_in_executor(
                self._pool,
                _coding().encode,
                elements,
                driver.view(extent),
                extent,
                driver.offloader,
            )
            for extent in block.extents
        ]
        await asyncio.wait(jobs)
        for error in [job.exception() for job in jobs]:
            if isinstance(error, KvorumError):
                return error
        return [job.result() for job in jobs]

    def _report(self, block: Recodable, error: KvorumError) -> None:
        if not isinstance(error, ChecksumError):
            self.counters.failed += 1
            return
        self.counters.corrupt += 1
        # Any part will do: the whole block is discarded.
        offset = block.extents[0].offset
        self._driver.apply(CorruptPart(block.namespace, block.key, 0, block.group, offset))

    async def _run(self) -> None:
        idle = Backoff(self._settings.period_s, _IDLE_S_MAX)
        while not self._is_closing:
            began_s = self._now_s()
            try:
                blocks, is_lossless = self._begin()
            except KvorumError as error:
                _LOG.warning("warm tier encoding failed: %s", error)
                blocks, is_lossless = (), False
            scan_s, outdated = self._now_s() - began_s, self.counters.outdated
            await self._recode_all(blocks)
            took_s = self._now_s() - began_s
            await asyncio.sleep(min(_SCAN_REST * scan_s - took_s, self._settings.period_s))
            if len(blocks) == self.counters.outdated - outdated:  # no block, or no progress
                if blocks:
                    await asyncio.sleep(_RETRY_S)
                if await periodic.wait(self._wake, idle.next_s()):
                    idle.reset()
                continue
            idle.reset()
            if not is_lossless:
                self._wake.clear()
                await wait_for_event(self._wake, self._settings.rest * took_s * self._threads)


def _coding() -> ModuleType:
    """Import the codecs only now, because they use memory that most nodes do not need."""
    return importlib.import_module(_CODING)
