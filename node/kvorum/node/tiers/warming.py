"""The warm tier: while the arena is full, blocks that wait at its cold end are encoded in place.

Namespaces ask for it by their codec policy, `lossless` or `auto`, and blocks that their writers
left raw are encoded, without loss, in one thread that leaves the interpreter's lock alone most of
the time. Whether it goes on is measured, for each namespace by itself; see `warmth`.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.node.driver import Driver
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
from kvorum.node.tiers.warmth import Gain, Pressure, WarmthSettings

if TYPE_CHECKING:
    from kvorum.core.codecs import FrameShape
    from kvorum.node.tiers.coding import Encoded

_LOG: Final = logging.getLogger(__name__)
_POLICIES: Final = {CodecPolicy.LOSSLESS.number, CodecPolicy.AUTO.number}
_IDLE_S_MAX: Final = 5.0


@dataclass(slots=True)
class WarmCounters:
    """What was encoded since the start; blocks, and bytes before encoding and saved by it."""

    recoded_blocks: int = 0
    recoded_bytes: int = 0
    saved_bytes: int = 0
    futile_blocks: int = 0
    outdated: int = 0
    corrupt: int = 0
    failed: int = 0


@dataclass(slots=True)
class _Space:
    shape: FrameShape
    gain: Gain


class Warming:
    """Encodes blocks in the arena.

    Args:
        driver: the engine and the arena.
        settings: bounds.
        offload: name of the engine that does the zstd step; see docs/offload.md.
        now_s: seconds of a clock that never runs backwards.

    Attributes:
        counters: what was encoded.
    """

    def __init__(
        self,
        driver: Driver,
        settings: WarmthSettings | None = None,
        offload: str = "software",
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counters = WarmCounters()
        self._driver = driver
        self._settings = settings or WarmthSettings()
        self._now_s = now_s
        self._pressure = Pressure(self._settings)
        self._records: tuple[NamespaceRecord, ...] = ()
        self._spaces: dict[NamespaceId, _Space] = {}
        self._coding: Any = None
        self._offload = offload
        self._step: Any = None
        self._pool: ThreadPoolExecutor | None = None
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to look at the arena."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="warming")

    async def close(self) -> None:
        """End; a round that is under way is finished."""
        self._closing.set()
        if self._task is not None:
            await self._task
        if self._pool is not None:
            self._pool.shutdown()
        if self._step is not None:
            self._step.close()

    def status(self) -> dict[str, int]:
        """Return counts by name."""
        step = {} if self._step is None else self._step.counts()
        return {**asdict(self.counters), **{f"offload_{name}": n for name, n in step.items()}}

    async def run_once(self) -> int:
        """Encode some blocks if the arena is full enough and it pays; return how many."""
        self._learn()
        now_s = self._now_s()
        worth = [name for name, one in self._spaces.items() if one.gain.is_worth(now_s)]
        if not worth or not self._is_pressed():
            return 0
        settings = self._settings
        event = BeginRecode(worth, settings.round_bytes_max, settings.round_blocks_max)
        left = list(self._driver.tell(event))
        recoded = 0
        try:
            while left:
                space = left[-1].namespace
                some = [one for one in left if one.namespace == space]
                for one, made in zip(some, await self._encode(space, some), strict=True):
                    left.remove(one)
                    recoded += self._settle(one, made)
        finally:
            for one in left:
                self._driver.tell(AbortRecode(one.id))
        return recoded

    # ------------------------------------------------------------ inside

    def _learn(self) -> None:
        """Take note of which namespaces want their blocks encoded, and can have it."""
        records = self._driver.engine.namespaces()
        if records == self._records:
            return
        self._records = records
        known, self._spaces = self._spaces, {}
        for record in records:
            if record.deleted or record.policy.codec not in _POLICIES:
                continue
            if self._coding is None:
                # Codecs take memory that a node without such a namespace need not have.
                self._coding = importlib.import_module("kvorum.node.tiers.coding")
                self._step = self._coding.step_of(self._offload)
            shape = self._coding.shape_of(record.fingerprint)
            if shape is not None:
                old = known.get(record.id)
                gain = old.gain if old is not None and old.shape == shape else Gain(self._settings)
                self._spaces[record.id] = _Space(shape, gain)

    def _is_pressed(self) -> bool:
        status = self._driver.engine.status()
        return self._pressure.update(status.used_bytes / status.arena_bytes)

    async def _encode(
        self, space: NamespaceId, blocks: Sequence[Recodable]
    ) -> list[Encoded | KvorumError]:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, thread_name_prefix="warm")
        views = [([self._driver.view(e) for e in one.extents], one.extents) for one in blocks]
        loop = asyncio.get_running_loop()
        shape = self._spaces[space].shape
        made: list[Encoded | KvorumError] = await loop.run_in_executor(
            self._pool, self._coding.encode_blocks, shape, views, self._step or None
        )
        return made

    def _settle(self, one: Recodable, made: Encoded | KvorumError) -> int:
        """Store an encoded block if that pays; return whether it was."""
        counters, gain = self.counters, self._spaces[one.namespace].gain
        raw_bytes = sum(extent.size for extent in one.extents)
        if isinstance(made, KvorumError):
            self._driver.tell(AbortRecode(one.id, is_futile=True))
            self._report(one, made)
            return 0
        gain.note(self._now_s(), raw_bytes, made.size)
        if not gain.saves(raw_bytes, made.size):
            counters.futile_blocks += 1
            self._driver.tell(AbortRecode(one.id, is_futile=True))
            return 0
        extents = self._driver.tell(StageRecode(one.id, made.parts, self._coding.CODEC))
        if extents is None:
            counters.outdated += 1
            self._driver.tell(AbortRecode(one.id))
            return 0
        for extent, frames in zip(extents, made.frames, strict=True):
            self._driver.view(extent)[:] = b"".join(frames)
        if not self._driver.tell(CommitRecode(one.id)):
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
        # Which part it is makes no difference: the block goes.
        offset = one.extents[0].offset
        self._driver.tell(CorruptPart(one.namespace, one.key, 0, one.group, offset))

    async def _run(self) -> None:
        wait_s = self._settings.period_s
        while not self._closing.is_set():
            began_s = self._now_s()
            try:
                recoded = await self.run_once()
            except KvorumError as error:
                _LOG.warning("blocks are not encoded: %s", error)
                recoded = 0
            if recoded:
                wait_s = self._settings.rest * (self._now_s() - began_s)
            else:
                wait_s = min(max(2 * wait_s, self._settings.period_s), _IDLE_S_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), wait_s)
