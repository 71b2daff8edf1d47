"""The warm tier: compresses the next eviction victims in place while the arena is full.

It applies to raw blocks of namespaces whose codec policy is `lossless` or `auto`. Encoding is
lossless and runs in one thread, mostly without the GIL. It pauses for a namespace whose measured
savings are too small. *Compaction* starts earlier, takes the colder half of the blocks, and may
include `raw` namespaces.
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
from typing import TYPE_CHECKING, Any, Final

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
from kvorum.node.engine.events import (
    AbortRecode,
    BeginRecode,
    CommitRecode,
    CorruptPart,
    NamespaceId,
    NamespaceRecord,
    Recodable,
    StageRecode,
)
from kvorum.node.runtime.driver import Driver
from kvorum.node.runtime.process import wait_for_event
from kvorum.node.tiers.counts import counts_by_name
from kvorum.system import periodic

if TYPE_CHECKING:
    from kvorum.core.codecs import FrameShape
    from kvorum.node.tiers.warm_codec import EncodedBlock

_MIB: Final = 1 << 20
_LOG: Final = logging.getLogger(__name__)
_POLICIES: Final = {CodecPolicy.LOSSLESS.number, CodecPolicy.AUTO.number}
_IDLE_S_MAX: Final = 5.0
_FALLBACKS: Final = ("software", "moved", "refused")


@dataclass(frozen=True, slots=True, kw_only=True)
class WarmSettings:
    """Settings of the warm tier.

    Attributes:
        start_above: arena usage, 0 to 1, above which encoding starts.
        stop_below: arena usage below which it stops.
        compact_above: arena usage above which compaction runs, if it is on.
        compact_idle_s: time without use after which compaction may take a block.
        gain_min: fraction of bytes that encoding must save, per block and per namespace.
        sample_bytes: raw bytes over which a namespace's savings are measured.
        retry_s: pause for a namespace whose savings are too small.
        round_bytes_max: raw bytes per round.
        round_blocks_max: blocks per round.
        period_s: interval between checks of arena usage.
        rest: pause after a round, as a multiple of its duration.
    """

    start_above: float = 0.90
    stop_below: float = 0.75
    compact_above: float = setting(0.50, NUMBER, 0, below=1)
    compact_idle_s: float = setting(10.0, DURATION, above=0, high=86_400)
    gain_min: float = setting(0.10, NUMBER, 0, below=1)
    sample_bytes: int = setting(16 * _MIB, SIZE, 1)
    retry_s: float = setting(600.0, DURATION, above=0, high=86_400)
    round_bytes_max: int = setting(4 * _MIB, SIZE, 1)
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
    """Measures one namespace's compression savings and pauses it if they are too small."""

    def __init__(self, settings: WarmSettings) -> None:
        self._settings = settings
        self._raw_bytes = 0
        self._saved_bytes = 0
        self._paused_until_s = 0.0

    def is_enabled(self, now_s: float) -> bool:
        """Return whether to encode more."""
        return now_s >= self._paused_until_s

    def saves(self, raw_bytes: int, encoded_bytes: int) -> bool:
        """Return whether encoding saved enough to keep the encoded block."""
        return encoded_bytes <= raw_bytes * (1.0 - self._settings.gain_min)

    def record(self, now_s: float, raw_bytes: int, encoded_bytes: int) -> None:
        """Record a block's sizes, and re-evaluate the namespace after each full sample."""
        self._raw_bytes += raw_bytes
        self._saved_bytes += max(raw_bytes - encoded_bytes, 0)
        if self._raw_bytes < self._settings.sample_bytes:
            return
        if self._saved_bytes < self._settings.gain_min * self._raw_bytes:
            self._paused_until_s = now_s + self._settings.retry_s
        self._raw_bytes = self._saved_bytes = 0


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
    shape: FrameShape
    gain: SavingsTracker
    is_raw: bool


class WarmTier:
    """Runs the encoding rounds.

    `now_s` is a monotonic clock.

    Attributes:
        compacts: whether compaction is on.
        compacts_raw: whether it includes the namespaces whose codec policy is `raw`.
    """

    def __init__(
        self,
        driver: Driver,
        settings: WarmSettings | None = None,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counters = WarmCounters()
        self.compacts = False
        self.compacts_raw = True
        self._driver = driver
        self._settings = settings or WarmSettings()
        self._now_s = now_s
        self._pressure = MemoryPressure(self._settings)
        self._records: tuple[NamespaceRecord, ...] = ()
        self._includes_raw = False
        self._namespaces: dict[NamespaceId, _NamespaceState] = {}
        self._encoder: Any = None
        self._pool: ThreadPoolExecutor | None = None
        self._is_closing = False
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the background task."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="warming")

    async def close(self) -> None:
        """Stop after the current round."""
        self._is_closing = True
        self._wake.set()
        if self._task is not None:
            await self._task
        if self._pool is not None:
            self._pool.shutdown()

    def status(self) -> dict[str, int]:
        """Return the counters by name."""
        counts, offloader = counts_by_name(self.counters), self._driver.offloader
        if self._encoder is not None:  # the names that 0.1.0 had for the fallback counters
            found = {} if offloader is None else offloader.counts()
            counts |= {f"offload_{name}": found.get(name, 0) for name in _FALLBACKS}
        return counts

    async def run_once(self) -> int:
        """Run one round if the arena is full enough; return the number of blocks encoded."""
        left = list(self._begin())
        recoded = 0
        try:
            while left:
                space = left[-1].namespace
                some = [one for one in left if one.namespace == space]
                for one, made in zip(some, await self._encode(space, some), strict=True):
                    left.remove(one)
                    recoded += self._commit(one, made)
        finally:
            for one in left:
                self._driver.apply(AbortRecode(one.id))
        return recoded

    def _begin(self) -> tuple[Recodable, ...]:
        """Open the blocks of a round: the next victims if there are any, else idle blocks."""
        settings = self._settings
        compacts = self.compacts and self._used_share() > settings.compact_above
        self._refresh_namespaces(includes_raw=compacts and self.compacts_raw)
        now_s, limits = self._now_s(), (settings.round_bytes_max, settings.round_blocks_max)
        enabled = {
            name: one for name, one in self._namespaces.items() if one.gain.is_enabled(now_s)
        }
        chosen = [name for name, one in enabled.items() if not one.is_raw]
        blocks: tuple[Recodable, ...] = ()
        if chosen and self._pressure.update(self._used_share()):
            blocks = self._driver.apply(BeginRecode(chosen, *limits))
        if compacts and enabled and not blocks:
            idle_ms = math.ceil(settings.compact_idle_s * 1000)
            blocks = self._driver.apply(BeginRecode(list(enabled), *limits, idle_ms))
        return blocks

    def _refresh_namespaces(self, *, includes_raw: bool) -> None:
        """Update the set of namespaces whose policy and layout allow encoding."""
        records = self._driver.engine.namespaces()
        if (records, includes_raw) == (self._records, self._includes_raw):
            return
        self._records, self._includes_raw = records, includes_raw
        known, self._namespaces = self._namespaces, {}
        for record in records:
            is_raw = includes_raw and record.policy.codec in (0, CodecPolicy.RAW.number)
            if record.deleted or not (is_raw or record.policy.codec in _POLICIES):
                continue
            if self._encoder is None:
                # Imported lazily, because the codecs use memory that most nodes do not need.
                self._encoder = importlib.import_module("kvorum.node.tiers.warm_codec")
            shape = self._encoder.shape_of(record.fingerprint)
            if shape is not None:
                old = known.get(record.id)
                gain = (
                    old.gain
                    if old is not None and old.shape == shape
                    else SavingsTracker(self._settings)
                )
                self._namespaces[record.id] = _NamespaceState(shape, gain, is_raw)

    def _used_share(self) -> float:
        status = self._driver.engine.totals()
        return status.used_bytes / status.arena_bytes

    async def _encode(
        self, space: NamespaceId, blocks: Sequence[Recodable]
    ) -> list[EncodedBlock | KvorumError]:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, thread_name_prefix="warm")
        views = [([self._driver.view(e) for e in one.extents], one.extents) for one in blocks]
        loop = asyncio.get_running_loop()
        shape = self._namespaces[space].shape
        made: list[EncodedBlock | KvorumError] = await loop.run_in_executor(
            self._pool, self._encoder.encode_blocks, shape, views, self._driver.offloader
        )
        return made

    def _commit(self, one: Recodable, made: EncodedBlock | KvorumError) -> int:
        """Commit an encoded block if it saves enough; return 1 if so, else 0."""
        counters, gain = self.counters, self._namespaces[one.namespace].gain
        raw_bytes = sum(extent.size for extent in one.extents)
        if isinstance(made, KvorumError):
            self._driver.apply(AbortRecode(one.id, is_futile=True))
            self._report(one, made)
            return 0
        gain.record(self._now_s(), raw_bytes, made.size)
        if not gain.saves(raw_bytes, made.size):
            counters.futile_blocks += 1
            self._driver.apply(AbortRecode(one.id, is_futile=True))
            return 0
        extents = self._driver.apply(StageRecode(one.id, made.parts, self._encoder.CODEC))
        if extents is None:
            counters.outdated += 1
            self._driver.apply(AbortRecode(one.id))
            return 0
        for extent, frames in zip(extents, made.frames, strict=True):
            self._driver.view(extent)[:] = b"".join(frames)
        if not self._driver.apply(CommitRecode(one.id)):
            counters.outdated += 1
            return 0
        counters.recoded_blocks += 1
        counters.recoded_bytes += raw_bytes
        counters.saved_bytes += raw_bytes - made.size
        return 1

    def _report(self, one: Recodable, error: KvorumError) -> None:
        if not isinstance(error, ChecksumError):
            self.counters.failed += 1
            return
        self.counters.corrupt += 1
        # Any part will do: the whole block is discarded.
        offset = one.extents[0].offset
        self._driver.apply(CorruptPart(one.namespace, one.key, 0, one.group, offset))

    async def _run(self) -> None:
        idle = Backoff(self._settings.period_s, _IDLE_S_MAX)
        while not self._is_closing:
            began_s = self._now_s()
            try:
                recoded = await self.run_once()
            except KvorumError as error:
                _LOG.warning("warm tier encoding failed: %s", error)
                recoded = 0
            if recoded:
                idle.reset()
                await wait_for_event(self._wake, self._settings.rest * (self._now_s() - began_s))
            else:
                await periodic.wait(self._wake, idle.next_s())
