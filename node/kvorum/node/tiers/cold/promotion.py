"""Reads cold blocks for their readers, ahead of them where it can.

A lookup that leases cold blocks starts a *stream* of reads into the arena. Once a client waits for
one of its blocks, the stream goes first and may also use the read buffers. A block that a caller
waits for is read at once, and concurrent callers share that read. It continues after they time out,
because memory cannot be released while a thread is writing to it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.core.errors import ChecksumError, KvorumError, NamespaceNotFoundError, TooLargeError
from kvorum.node.driver import Driver
from kvorum.node.engine.events import (
    AbortPromote,
    BeginPromote,
    CommitPromote,
    ForgetCold,
    NamespaceId,
    PromoteGrant,
)
from kvorum.node.engine.events.tiers import Purpose
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.settings import TieringSettings

# A thread's share of small blocks, which saves handoffs.
_READ_BYTES: Final = 2 << 20
_READ_BLOCKS: Final = 32
_RETRY_S: Final = 0.004
"""Interval between attempts while no memory is available."""
_STREAM_S: Final = 10.0
"""How long a stream lasts without a request for one of its blocks."""
_QUEUED_MAX: Final = 65_536


@dataclass(slots=True)
class PromotionCounters:
    """Block and byte counts since startup."""

    promoted_blocks: int = 0
    promoted_bytes: int = 0
    read_ahead_blocks: int = 0
    joined: int = 0
    refused: int = 0
    late: int = 0
    failed: int = 0
    corrupt: int = 0


@dataclass(slots=True, eq=False)
class _Stream:
    namespace: NamespaceId
    keys: deque[bytes]
    purpose: Purpose
    until_s: float


class Promoter:
    """Schedules and deduplicates disk reads."""

    def __init__(self, driver: Driver, drives: Drives, settings: TieringSettings) -> None:
        self.counters = PromotionCounters()
        self._driver = driver
        self._drives = drives
        self._settings = settings
        self._running: dict[tuple[NamespaceId, bytes], asyncio.Task[None]] = {}
        self._running_bytes = 0
        self._running_reads = 0
        self._queued: dict[tuple[NamespaceId, bytes], _Stream] = {}
        self._looked_up: deque[_Stream] = deque()
        self._requested: deque[_Stream] = deque()
        self._next_turn: asyncio.Handle | None = None
        self._is_closed = False

    def read_ahead(self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose) -> None:
        """Read the cold ones among `keys` in order, as far as the drives and the memory allow."""
        loop = asyncio.get_running_loop()
        self._prioritize(namespace, keys, purpose)
        new = [key for key in dict.fromkeys(keys) if (namespace, key) not in self._queued]
        if not new or len(self._queued) >= _QUEUED_MAX:
            return
        stream = _Stream(namespace, deque(new), purpose, loop.time() + _STREAM_S)
        self._queued.update({(namespace, key): stream for key in new})
        if purpose is Purpose.LOOKUP:
            self._looked_up.append(stream)
            self._continue_after(0.0)  # the lookup's response goes first
        else:
            self._requested.append(stream)
            self._continue()

    async def promote(
        self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose = Purpose.READ
    ) -> None:
        """Make blocks readable, waiting at most `promote_s_max`; those that fail stay absent."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._settings.promote_s_max
        self._prioritize(namespace, keys, purpose)
        names = [(namespace, key) for key in keys]
        self.counters.joined += sum(name in self._running for name in names)
        left = deque(keys)
        while True:
            has_memory = self._start_read(namespace, left, purpose, is_ahead=False)
            if not left:
                break
            if not has_memory and (purpose is Purpose.WARM or loop.time() >= deadline_s):
                self.counters.refused += len(left)
                break
            if not has_memory:
                await asyncio.sleep(_RETRY_S)
        self._continue()
        if waiting := {self._running[name] for name in names if name in self._running}:
            _, late = await asyncio.wait(waiting, timeout=max(deadline_s - loop.time(), 0.0))
            self.counters.late += len(late)

    async def close(self) -> None:
        """Stop reading ahead, and wait for the running reads, which write to the arena."""
        self._is_closed = True
        if self._next_turn is not None:
            self._next_turn.cancel()
        if self._running:
            await asyncio.wait(set(self._running.values()))

    def _prioritize(self, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose) -> None:
        """Renew the streams that contain `keys`, and put those first that a client now reads."""
        now_s = asyncio.get_running_loop().time()
        for key in keys:
            stream = self._queued.get((namespace, key))
            if stream is None:
                continue
            stream.until_s = now_s + _STREAM_S
            if purpose is Purpose.READ and stream.purpose is Purpose.LOOKUP:
                stream.purpose = purpose
                self._looked_up.remove(stream)
                self._requested.append(stream)

    def _continue_after(self, delay_s: float) -> None:
        if self._next_turn is None and not self._is_closed:
            loop = asyncio.get_running_loop()
            self._next_turn = loop.call_later(delay_s, self._continue)

    def _continue(self) -> None:
        """Start the streams' next reads until the drives are busy or the memory is in use."""
        if self._next_turn is not None:
            self._next_turn.cancel()
            self._next_turn = None
        now_s = asyncio.get_running_loop().time()
        while (streams := self._requested or self._looked_up) and self._may_read_ahead():
            stream = streams[0]
            if stream.keys and now_s < stream.until_s:
                if not self._start_read(
                    stream.namespace, stream.keys, stream.purpose, is_ahead=True
                ):
                    self._continue_after(_RETRY_S)
                    return
                continue
            streams.popleft()
            for key in stream.keys:
                self._queued.pop((stream.namespace, key), None)

    def _may_read_ahead(self) -> bool:
        """More reads than keep the drives busy would only delay the block that is needed next."""
        drives, settings = max(self._drives.usable, 1), self._settings
        if self._is_closed or self._running_reads >= drives * settings.reads_max:
            return False
        return self._running_reads < 2 or self._running_bytes < drives * settings.read_bytes_max

    def _start_read(
        self, namespace: NamespaceId, keys: deque[bytes], purpose: Purpose, *, is_ahead: bool
    ) -> bool:
        """Take keys for one thread and start to read them; return False if memory ran out."""
        grants: list[PromoteGrant] = []
        size, has_memory = 0, True
        while keys and size < _READ_BYTES and len(grants) < _READ_BLOCKS:
            name, grant = (namespace, keys[0]), None
            # A stream skips the blocks that a caller has read meanwhile.
            is_wanted = name not in self._running and (name in self._queued or not is_ahead)
            try:
                if is_wanted:
                    grant = self._driver.apply(BeginPromote(*name, purpose, is_ahead))
            except (NamespaceNotFoundError, TooLargeError):  # waiting would not help
                self.counters.refused += 1
            except KvorumError:
                has_memory = False
                break
            keys.popleft()
            self._queued.pop(name, None)
            if grant is not None:
                grants.append(grant)
                size += sum(extent.size for extent in grant.extents)
        if grants:
            self.counters.read_ahead_blocks += len(grants) if is_ahead else 0
            self._running_reads += 1
            self._running_bytes += size
            loop = asyncio.get_running_loop()
            task = loop.create_task(self._fill(namespace, grants, size), name="cold-promotion")
            self._running.update({(namespace, grant.block.key): task for grant in grants})
        return has_memory

    async def _fill(
        self, namespace: NamespaceId, grants: Sequence[PromoteGrant], size: int
    ) -> None:
        answers: Sequence[KvorumError | None] = [KvorumError("read did not complete")] * len(grants)
        try:
            answers = await self._drives.read(
                [
                    (grant.handle, grant.block, [self._driver.view(one) for one in grant.extents])
                    for grant in grants
                ]
            )
        finally:
            self._running_reads -= 1
            self._running_bytes -= size
            for grant, answer in zip(grants, answers, strict=True):
                self._running.pop((namespace, grant.block.key), None)
                self._finish(grant, answer)
        self._continue()

    def _finish(self, grant: PromoteGrant, answer: KvorumError | None) -> None:
        if answer is None:
            if self._driver.apply(CommitPromote(grant.id)):
                self.counters.promoted_blocks += 1
                self.counters.promoted_bytes += sum(one.size for one in grant.extents)
            return
        self._driver.apply(AbortPromote(grant.id))
        self._drives.drop(grant.handle)
        is_corrupt = isinstance(answer, ChecksumError)
        self.counters.corrupt += is_corrupt
        self.counters.failed += not is_corrupt
        self._driver.apply(ForgetCold([grant.handle], is_corrupt=is_corrupt))
