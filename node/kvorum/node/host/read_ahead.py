"""Copies a remote hit in large pieces, a limited distance ahead of the client that fetches it.

An engine fetches a hit in small windows, and a block travels on one connection. So copies of only
the requested blocks would keep few connections busy.

A lookup only records the hit, because its request may be far back in a queue or may never load it.
Each request for an absent block then shows where the reader is, and extends the copies from there.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.node.control.holders.remote_blocks import SOURCES_MAX
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Touch
from kvorum.node.ipc.messages import PEER_FLOWS_MAX, PULL_FLOWS_MAX
from kvorum.node.runtime.driver import EngineClient

CopyBlocks: TypeAlias = "Callable[[NamespaceRecord, Mapping[bytes, int]], Awaitable[None]]"
"""Copies the absent ones of some blocks (key to slot), after the start of their segment."""

HIT_BYTES_MAX: Final = 1 << 30
"""How far the copies of one hit may be ahead of its reader."""
RUNNING_BYTES_MAX: Final = 2 << 30
"""How far the hits whose copies are running may be ahead together, on a fast network."""
_RUNNING_BYTES_MIN: Final = 64 << 20
_SLOW_S: Final = 6.0
"""A copy that takes this long is close to the timeout of a pull."""
ARENA_SHARES: Final = 4
"""The blocks ahead of all readers together take at most one such share of the arena."""
LEASE_S: Final = 2.0
"""How long a copied block is kept for its reader, and how long a reader may pause."""
_ENGINE_S: Final = 60.0
"""How long an engine keeps its share of the arena for prefetches after a remote hit."""
_ENGINES_MAX: Final = 256
_PIECE_BYTES_MIN: Final = 64 << 20
"""Much of a copy's CPU time does not depend on its size."""


class _Hit:
    """The blocks that one lookup has found on other nodes, and the progress of their copies.

    Positions count from the first of these blocks, which is block `first` of its prompt.

    Attributes:
        offsets: the bytes before each position, and then the total.
        requested: the position after the last block that a reader has requested.
        planned: the position after the last block of any piece.
        pieces: the positions of each copy that is running or waiting.
        readers: the fetches that are waiting for pieces.
        used_s: when a fetch last stopped waiting.
        held_until_s: when the last lease of a piece ends.
        has_failed: whether a piece was incomplete, so that later blocks are of no use.
    """

    def __init__(
        self, record: NamespaceRecord, prompt: Sequence[bytes], first: int, sizes: Sequence[int]
    ) -> None:
        self.record = record
        self._first = first
        self._segment_blocks = blocks_per_segment(record.fingerprint.block_tokens)
        indexes = range(first, first + len(sizes))
        self.keys = prompt[indexes.start : indexes.stop]
        self.slots = [slot_of(prompt[at - at % self._segment_blocks]) for at in indexes]
        self.positions = {key: at for at, key in enumerate(self.keys)}
        self.offsets = [0, *accumulate(sizes)]
        self.requested = 0
        self.planned = 0
        self.pieces: dict[asyncio.Task[None], range] = {}
        self.readers = 0
        self.used_s = -math.inf
        self.held_until_s = -math.inf
        self.has_failed = False

    @property
    def ahead_bytes(self) -> int:
        """The bytes that are planned beyond what was requested."""
        return max(self.offsets[self.planned] - self.offsets[self.requested], 0)

    def is_read(self, now_s: float) -> bool:
        """Return whether a reader is waiting, or has only paused."""
        return self.readers > 0 or now_s < self.used_s + LEASE_S

    def is_active(self, now_s: float) -> bool:
        """Return whether it has a reader, or holds memory for one."""
        return self.is_read(now_s) or bool(self.pieces) or now_s < self.held_until_s

    def plan(self, wanted: range, allowed_bytes: int, piece_bytes: int) -> list[range]:
        """Return new pieces for `wanted`, and for up to `allowed_bytes` beyond all requests.

        A piece ends once it has `piece_bytes`.
        """
        self.requested = max(self.requested, wanted.stop)
        end = max(self._end_ahead(allowed_bytes), self.requested)
        positions = {*wanted, *range(max(self.planned, wanted.start), end)}
        positions.difference_update(*self.pieces.values())
        self.planned = max(self.planned, end)
        return list(self._split(sorted(positions), piece_bytes))

    def _end_ahead(self, allowed_bytes: int) -> int:
        """Avoid small steps, because the pieces of one segment run one after another."""
        if self.has_failed or self.ahead_bytes > allowed_bytes // 2:
            return self.requested
        end = bisect_right(self.offsets, self.offsets[self.requested] + allowed_bytes) - 1
        in_segment = (self._first + end) % self._segment_blocks
        if end < len(self.keys) and in_segment < self._segment_blocks // 2:
            return end - in_segment
        return end

    def _split(self, positions: Sequence[int], piece_bytes: int) -> Iterator[range]:
        start = 0
        for count, at in enumerate(positions, 1):
            piece = range(positions[start], at + 1)
            is_last = count == len(positions) or positions[count] != piece.stop
            if is_last or self._is_complete(piece, piece_bytes):
                yield piece
                start = count

    def _is_complete(self, piece: range, piece_bytes: int) -> bool:
        """If possible a piece ends with a segment, so that the next one need not wait for it."""
        size_bytes = self.offsets[piece.stop] - self.offsets[piece.start]
        if size_bytes >= piece_bytes or len(piece) == limits.BATCH_ITEMS_MAX:
            return True
        if (self._first + piece.stop) % self._segment_blocks:
            return False
        has_free_flows = len(piece) + self._segment_blocks <= PULL_FLOWS_MAX
        return size_bytes >= _PIECE_BYTES_MIN and not has_free_flows

    def predecessors(self, piece: range) -> list[asyncio.Task[None]]:
        """Return the pieces that must end before there are enough connections for `piece`.

        A pull keeps the connections that it started with, so one that found none would be slow.
        """
        earlier = [task for task, other in self.pieces.items() if other.start < piece.start]
        earlier.sort(key=lambda task: self.pieces[task].start)
        flows = min(len(piece), PULL_FLOWS_MAX)
        while earlier:
            flows += min(len(self.pieces[earlier[-1]]), PULL_FLOWS_MAX)
            if flows > PEER_FLOWS_MAX:
                break
            earlier.pop()
        return earlier

    def cancel(self) -> None:
        """End all copies."""
        for task in self.pieces:
            task.cancel()


class ReadAhead:
    """Serves the copies that fetches request, on a node with an arena of `capacity_bytes`.

    Invariant: the `ahead_bytes` of all active hits add up to at most `_bytes_max`.
    """

    def __init__(self, driver: EngineClient, copy: CopyBlocks, capacity_bytes: int) -> None:
        self._driver = driver
        self._copy = copy
        self._bytes_max = capacity_bytes // ARENA_SHARES
        self._running_bytes = RUNNING_BYTES_MAX
        self._hits: deque[_Hit] = deque()  # the oldest first
        self._blocks = 0  # of `_hits`
        self._by_key: dict[tuple[NamespaceId, bytes], _Hit] = {}
        self._active: set[_Hit] = set()
        self._engines: dict[int, float] = {}  # when each had a remote hit, the earliest first

    def prefetch_share(self, engine: int) -> int:
        """Return the bytes that an engine may copy for queued requests.

        The engines with recent remote hits divide another share of the arena equally.
        """
        now_s = time.monotonic()
        self._engines.pop(engine, None)
        self._engines[engine] = now_s
        for other, hit_s in list(self._engines.items()):
            if hit_s > now_s - _ENGINE_S and len(self._engines) <= _ENGINES_MAX:
                break
            del self._engines[other]
        return self._bytes_max // len(self._engines)

    def remember(
        self, record: NamespaceRecord, prompt: Sequence[bytes], first: int, sizes: Sequence[int]
    ) -> None:
        """Record that a lookup has found blocks of `sizes`, from position `first` of a prompt."""
        hit = _Hit(record, prompt, first, sizes)
        self._hits.append(hit)
        self._blocks += len(hit.keys)
        self._by_key.update({(record.id, key): hit for key in hit.keys})
        while self._blocks > SOURCES_MAX:
            oldest = self._hits.popleft()
            self._blocks -= len(oldest.keys)
            for key in oldest.positions:
                if self._by_key.get((oldest.record.id, key)) is oldest:
                    del self._by_key[oldest.record.id, key]

    async def fetch(self, record: NamespaceRecord, slots: Mapping[bytes, int]) -> None:
        """Copy blocks (key to slot), and start the copies of those that follow them in a hit."""
        # Prompts may share their first blocks, so the last one identifies the hit best.
        hit = self._by_key.get((record.id, next(reversed(list(slots)), b"")))
        if hit is None or hit.record.created != record.created or not _is_run(hit, slots):
            await self._copy(record, slots)
            return
        first = min(map(hit.positions.__getitem__, slots))
        wanted = range(first, first + len(slots))
        # A pull reserves no more than that share at a time, and has one timeout for all its turns.
        for piece in hit.plan(wanted, self._admit(hit), self._bytes_max):
            task = asyncio.create_task(self._run(hit, piece, hit.predecessors(piece)))
            hit.pieces[task] = piece
            task.add_done_callback(hit.pieces.pop)
        needed = {task: piece for task, piece in hit.pieces.items() if _overlap(piece, wanted)}
        hit.readers += 1
        try:
            await asyncio.wait(needed)
            if hit.has_failed and list(needed.values()) != [wanted]:
                await self._copy(record, slots)  # there may be room for these blocks alone
        except asyncio.CancelledError:
            if hit.readers == 1:  # the last reader has given up
                hit.has_failed = True
                hit.cancel()
            raise
        finally:
            hit.readers -= 1
            hit.used_s = time.monotonic()

    def close(self) -> None:
        """End all copies."""
        for hit in self._active:
            hit.cancel()

    def _admit(self, hit: _Hit) -> int:
        """Count a hit as active, and return how far ahead it may be."""
        now_s = time.monotonic()
        self._active = {one for one in self._active if one.is_active(now_s)}
        if hit not in self._active:
            hit.requested = 0
            hit.planned = 0
            hit.has_failed = False
            self._active.add(hit)
        others = self._active - {hit}
        free_bytes = self._bytes_max - sum(one.ahead_bytes for one in others)
        running = 1 + sum(bool(one.pieces) for one in others)
        return min(HIT_BYTES_MAX, self._running_bytes // running, free_bytes)

    async def _run(self, hit: _Hit, piece: range, after: Sequence[asyncio.Task[None]]) -> None:
        if after:
            await asyncio.wait(after)
        is_requested = piece.start < hit.requested
        if not is_requested and (hit.has_failed or not hit.is_read(time.monotonic())):
            return
        record, keys = hit.record, tuple(hit.keys[piece.start : piece.stop])
        slots = dict(zip(keys, hit.slots[piece.start : piece.stop], strict=True))
        lease_ms = round(LEASE_S * 1000)
        lease = Touch(record.id, record.fingerprint.digest(), keys, lease_ms, for_reader=True)
        try:
            await self._copy_and_adapt(record, slots)
            # A prompt's last blocks are evicted first, so the next piece could replace this one.
            misses, _ = await self._driver.apply(lease)
        except KvorumError:
            hit.has_failed = True  # the fetch reports what is absent
            return
        hit.held_until_s = time.monotonic() + LEASE_S
        if any(miss is not None for miss in misses):
            hit.has_failed = True

    async def _copy_and_adapt(self, record: NamespaceRecord, slots: Mapping[bytes, int]) -> None:
        """Read less far ahead on a slow network, where parallel blocks would all arrive late."""
        started_s, elapsed_s = time.monotonic(), math.inf
        try:
            await self._copy(record, slots)
            elapsed_s = time.monotonic() - started_s
        finally:  # a reader's deadline cancels it
            if elapsed_s > _SLOW_S:
                self._running_bytes = max(self._running_bytes // 4, _RUNNING_BYTES_MIN)
            elif elapsed_s < _SLOW_S / 2:
                self._running_bytes = min(self._running_bytes * 2, RUNNING_BYTES_MAX)


def _is_run(hit: _Hit, keys: Mapping[bytes, int]) -> bool:
    """Return whether the keys are consecutive blocks of the hit."""
    positions = [hit.positions[key] for key in keys if key in hit.positions]
    return len(positions) == len(keys) == max(positions) - min(positions) + 1


def _overlap(left: range, right: range) -> bool:
    return left.start < right.stop and right.start < left.stop
