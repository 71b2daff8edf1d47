"""Reads cold blocks for their readers, ahead of them where it can.

A lookup that leases cold blocks starts a *stream* of reads into the arena. Once a client waits for
one of its blocks, the stream goes first and may also use the read buffers. A block that a caller
waits for is read at once, and concurrent callers share that read. It continues after they time out,
because memory cannot be released while a thread is writing to it.

Blocks that are compressed in the arena take the same path. Their source is the `Decoder` instead
of a drive.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, TypeAlias

from kvorum.core.errors import ChecksumError, KvorumError, NamespaceNotFoundError, TooLargeError
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import (
    AbortPromote,
    BeginPromote,
    CommitPromote,
    PromoteGrant,
    Purpose,
)
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.decoder import Decoder
from kvorum.node.tiers.errors import DriveUnavailableError
from kvorum.node.tiers.settings import TieringSettings

_Source: TypeAlias = "Drive | Decoder"

# A thread's share of small blocks, which saves handoffs.
_READ_BYTES: Final = 2 << 20
_READ_BLOCKS: Final = 32
_LOOKUP_READ_BYTES: Final = 8 << 20
"""The same while no client waits for the first of them."""
_RETRY_S: Final = 0.004
"""Interval between attempts while no memory is available."""
_LOOKUP_RETRY_S: Final = 0.032
"""The same for a stream that no client reads yet. It may wait for seconds, in an engine's queue."""
_STREAM_S: Final = 10.0
"""How long a stream lasts without a request for one of its blocks."""
_QUEUED_MAX: Final = 65_536
_STREAMS_MAX: Final = 256
"""Streams that are searched for one whose drive is not busy."""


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
    """Schedules and deduplicates disk reads and decoding.

    Attributes:
        counters: of the disk reads.
    """

    def __init__(self, driver: Driver, drives: Drives | None, settings: TieringSettings) -> None:
        self.counters = PromotionCounters()
        self._driver = driver
        self._drives = drives
        self._settings = settings
        self.decoder = Decoder(driver)
        self._running: dict[tuple[NamespaceId, bytes], asyncio.Task[None]] = {}
        self._running_bytes = Counter[_Source]()
        self._running_reads = Counter[_Source]()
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
            if purpose is not Purpose.LOOKUP:
                self._continue()  # a stream that is read now may use more memory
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
        self.decoder.close()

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
        while (stream := self._next_stream(now_s)) is not None:
            if not stream.keys or now_s >= stream.until_s:
                self._end(stream)
            elif not self._start_read(stream.namespace, stream.keys, stream.purpose, is_ahead=True):
                is_read = stream.purpose is not Purpose.LOOKUP
                self._continue_after(_RETRY_S if is_read else _LOOKUP_RETRY_S)
                return

    def _next_stream(self, now_s: float) -> _Stream | None:
        """Return the first stream that does not wait for a busy drive."""
        busy = set(filter(self._is_busy, self._running_reads))
        sources = 0 if self._drives is None else len(self._drives.all)
        sources += self._driver.engine.saved_bytes > 0
        if self._is_closed or 0 < sources <= len(busy):
            return None
        for stream in islice(chain(self._requested, self._looked_up), _STREAMS_MAX):
            if not busy or not stream.keys or now_s >= stream.until_s:
                return stream
            if self._source_of(stream.namespace, stream.keys[0]) not in busy:
                return stream
        return None

    def _end(self, stream: _Stream) -> None:
        streams = self._looked_up if stream.purpose is Purpose.LOOKUP else self._requested
        streams.remove(stream)
        for key in stream.keys:
            self._queued.pop((stream.namespace, key), None)

    def _is_busy(self, source: _Source) -> bool:
        """More reads than keep a drive busy would only delay the block that is needed next."""
        reads, settings = self._running_reads[source], self._settings
        if reads >= settings.reads_max:
            return True
        return reads >= 2 and self._running_bytes[source] >= settings.read_bytes_max

    def _source_of(self, namespace: NamespaceId, key: bytes) -> _Source | None:
        """Return the decoder for a compressed block, or else the drive of its copy, if any."""
        if self._driver.engine.is_recoded(namespace, key):
            return self.decoder
        handle = self._driver.engine.cold_handle(namespace, key)
        return self._drives.drive_of(handle) if handle and self._drives is not None else None

    def _start_read(
        self, namespace: NamespaceId, keys: deque[bytes], purpose: Purpose, *, is_ahead: bool
    ) -> bool:
        """Take keys for one thread and start to read them; return False if memory ran out."""
        grants: list[PromoteGrant] = []
        size, has_memory = 0, True
        source = self._source_of(namespace, keys[0]) if keys else None
        is_readable = source.health.is_responsive if isinstance(source, Drive) else bool(source)
        # Replacing the arena may take minutes, so a miss is better than waiting for memory.
        is_readable = is_readable and self._driver.engine.may_write(namespace.tenant)
        size_max = _LOOKUP_READ_BYTES if purpose is Purpose.LOOKUP else _READ_BYTES
        while keys and size < size_max and len(grants) < _READ_BLOCKS:
            if self._source_of(namespace, keys[0]) is not source:
                break
            name, grant = (namespace, keys[0]), None
            # A stream skips the blocks that a caller has read meanwhile.
            is_wanted = name not in self._running and (name in self._queued or not is_ahead)
            try:
                if is_wanted and is_readable:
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
        if grants and source is not None:
            if is_ahead and source is not self.decoder:
                self.counters.read_ahead_blocks += len(grants)
            self._running_reads[source] += 1
            self._running_bytes[source] += size
            loop = asyncio.get_running_loop()
            task = loop.create_task(
                self._fill(source, namespace, grants, size), name="cold-promotion"
            )
            self._running.update({(namespace, grant.block.key): task for grant in grants})
        return has_memory

    async def _fill(
        self, source: _Source, namespace: NamespaceId, grants: Sequence[PromoteGrant], size: int
    ) -> None:
        answers: Sequence[KvorumError | None] = [KvorumError("read did not complete")] * len(grants)
        try:
            answers = await self._read(source, grants)
        finally:
            self._running_reads[source] -= 1
            self._running_bytes[source] -= size
            for grant, answer in zip(grants, answers, strict=True):
                self._running.pop((namespace, grant.block.key), None)
                self._finish(grant, answer)
        self._continue()

    async def _read(
        self, source: _Source, grants: Sequence[PromoteGrant]
    ) -> list[KvorumError | None]:
        if source is self.decoder or self._drives is None:
            return await self.decoder.decode(grants)
        view = self._driver.view
        reads = [(grant.handle, grant.block, list(map(view, grant.extents))) for grant in grants]
        return await self._drives.read(reads)

    def _finish(self, grant: PromoteGrant, answer: KvorumError | None) -> None:
        if grant.sources or self._drives is None:
            self.decoder.finish(grant, answer)
            return
        if answer is None:
            if self._driver.apply(CommitPromote(grant.id)):
                self.counters.promoted_blocks += 1
                self.counters.promoted_bytes += sum(one.size for one in grant.extents)
            return
        abort = AbortPromote(grant.id)
        if isinstance(answer, DriveUnavailableError) and answer.returned is not None:
            # A hung read still writes to its memory if the drive responds again.
            answer.returned.add_done_callback(lambda _: self._driver.apply(abort))
        else:
            self._driver.apply(abort)
        is_corrupt = isinstance(answer, ChecksumError)
        self.counters.corrupt += is_corrupt
        self.counters.failed += not is_corrupt
        self._drives.report_unread(grant.handle, answer)
