"""Reads cold blocks for their readers, ahead of them where it can.

A lookup that leases cold blocks starts a *stream* of reads into the arena. Once a client waits for
one of its blocks, the stream goes first and may also use the read buffers. A block that a caller
waits for is read at once, and concurrent callers share that read. It continues after they time out,
because memory cannot be released while a thread is writing to it.

Blocks are read in *runs*, each with one event of the engine and one call of a thread. A reader gets
a run's blocks together, so a stream starts with short runs, and lengthens them as it gets ahead.

Blocks that are compressed in the arena take the same path. Their source is the `Decoder` instead
of a drive.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice, repeat, takewhile
from typing import Final, TypeAlias

from kvorum.core.errors import ChecksumError, KvorumError, NamespaceNotFoundError, TooLargeError
from kvorum.core.structures.columns import take
from kvorum.node.engine.engine import RECODED_SOURCE
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.events.tiers import (
    BeginPromote,
    CommitPromote,
    Promotion,
    PromotionBatch,
    Purpose,
)
from kvorum.node.runtime.driver import Driver
from kvorum.node.tiers.cold.drive import Drive
from kvorum.node.tiers.cold.drives import Drives
from kvorum.node.tiers.decoder import Decoder
from kvorum.node.tiers.errors import DriveUnavailableError
from kvorum.node.tiers.settings import TieringSettings

_Source: TypeAlias = "Drive | Decoder"

_RUN_BLOCKS_MAX: Final = 128
_RUN_BYTES_MIN: Final = 8 << 20
_RUN_BYTES_MAX: Final = 256 << 20
"""A segment of an 8B model."""
_READ_RUN_SHARES: Final = 8
_DECODED_BYTES: Final = 2 << 20
"""Of a run that is decoded, which takes a thread several times as long as a read."""
_READS_MIN: Final = 3
"""Keeps a drive busy while one or two threads verify what they have read."""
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
    started_bytes: int = 0

    @property
    def run_bytes(self) -> int:
        """The size of its next run. For a waiting reader, that is short beside the earlier ones."""
        if self.purpose is Purpose.LOOKUP:
            return min(max(self.started_bytes, 2 * _RUN_BYTES_MIN), _RUN_BYTES_MAX)
        return min(max(self.started_bytes // _READ_RUN_SHARES, _RUN_BYTES_MIN), _RUN_BYTES_MAX)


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
        self._queued.update(dict.fromkeys(zip(repeat(namespace), new), stream))
        if purpose is Purpose.LOOKUP:
            self._looked_up.append(stream)
            self._continue_after(0.0)  # the lookup's response goes first
        else:
            self._requested.append(stream)
            self._continue()

    async def promote(
        self,
        namespace: NamespaceId,
        keys: Sequence[bytes],
        purpose: Purpose = Purpose.READ,
        following: Sequence[bytes] = (),
    ) -> None:
        """Make blocks readable, waiting at most `promote_s_max`; those that fail stay absent.

        The caller needs the blocks of `following` next, so they complete the last run.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._settings.promote_s_max
        self._prioritize(namespace, keys, purpose)
        names = [(namespace, key) for key in keys]
        joined = sum(name in self._running for name in names)
        self.counters.joined += joined
        optional = following[:_RUN_BLOCKS_MAX]
        left = deque(chain(keys, optional))
        while joined < len(keys) and len(left) > len(optional):
            if (
                self._start_run(namespace, left, purpose, _RUN_BYTES_MIN, is_ahead=False)
                is not None
            ):
                continue
            if purpose is Purpose.WARM or loop.time() >= deadline_s:
                self.counters.refused += len(left) - len(optional)
                break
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
        streams = dict.fromkeys(map(self._queued.get, zip(repeat(namespace), keys)))
        for stream in filter(None, streams):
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
                continue
            size = self._start_run(
                stream.namespace, stream.keys, stream.purpose, stream.run_bytes, is_ahead=True
            )
            if size is None:
                is_read = stream.purpose is not Purpose.LOOKUP
                self._continue_after(_RETRY_S if is_read else _LOOKUP_RETRY_S)
                return
            stream.started_bytes += size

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
            source, _ = self._leading(stream.namespace, [stream.keys[0]])
            if source not in busy:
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
        return reads >= _READS_MIN and self._running_bytes[source] >= settings.read_bytes_max

    def _leading(self, namespace: NamespaceId, keys: list[bytes]) -> tuple[_Source | None, int]:
        """Return the first block's source, if any, and how many leading blocks have the same."""
        handles = self._driver.engine.sources(namespace, keys)
        if handles[0] > 0 and self._drives is not None:
            return self._drives.leading(handles)
        source = self.decoder if handles[0] == RECODED_SOURCE else None
        return source, len(list(takewhile(handles[0].__eq__, handles)))

    def _start_run(
        self,
        namespace: NamespaceId,
        keys: deque[bytes],
        purpose: Purpose,
        size_bytes: int,
        *,
        is_ahead: bool,
    ) -> int | None:
        """Take leading keys and start to read them; return their bytes, or None without memory."""
        run = list(islice(keys, _RUN_BLOCKS_MAX))
        source, count = self._leading(namespace, run)
        del run[count:]
        is_readable = source.health.is_responsive if isinstance(source, Drive) else bool(source)
        # Replacing the arena may take minutes, so a miss is better than waiting for memory.
        is_readable = is_readable and self._driver.engine.may_write(namespace.tenant)
        # A stream skips the blocks that a caller has read meanwhile.
        wanted = [key for key in run if (namespace, key) in self._queued] if is_ahead else run
        batch = PromotionBatch(0, len(wanted))
        if is_readable and wanted:
            size_bytes = _DECODED_BYTES if source is self.decoder else size_bytes
            try:
                batch = self._driver.apply(
                    BeginPromote(namespace, wanted, purpose, is_ahead, size_bytes)
                )
            except (NamespaceNotFoundError, TooLargeError):  # waiting would not help
                self.counters.refused += 1
                batch = PromotionBatch(0, 1)
            except KvorumError:
                return None
        if batch.taken < len(wanted):
            count = run.index(wanted[batch.taken], batch.taken)
        for _ in range(count):
            self._queued.pop((namespace, keys.popleft()), None)
        if source is None or not batch.grant_id:
            return 0
        if source is not self.decoder:
            self.counters.read_ahead_blocks += len(batch.blocks) - (not is_ahead)
        return self._start_fill(source, namespace, batch)

    def _start_fill(self, source: _Source, namespace: NamespaceId, batch: PromotionBatch) -> int:
        sizes = [sum(map(sum, one.block.frame_sizes)) for one in batch.blocks]
        names = [(namespace, one.block.key) for one in batch.blocks]
        self._running_reads[source] += 1
        self._running_bytes[source] += sum(sizes)
        fill = self._fill(source, batch, names, sizes)
        task = asyncio.get_running_loop().create_task(fill, name="cold-promotion")
        self._running.update(dict.fromkeys(names, task))
        return sum(sizes)

    async def _fill(
        self,
        source: _Source,
        batch: PromotionBatch,
        names: Sequence[tuple[NamespaceId, bytes]],
        sizes: Sequence[int],
    ) -> None:
        answers: Sequence[KvorumError | None] = [KvorumError("read did not complete")] * len(names)
        try:
            answers = await self._read(source, batch.blocks)
        finally:
            self._running_reads[source] -= 1
            self._running_bytes[source] -= sum(sizes)
            for name in names:
                self._running.pop(name, None)
            errors = {at: answer for at, answer in enumerate(answers) if answer is not None}
            if source is self.decoder or self._drives is None:
                self.decoder.finish(batch.grant_id, errors, sizes)
            else:
                self._finish(self._drives, batch, errors, sizes)
        self._continue()

    async def _read(self, source: _Source, blocks: Sequence[Promotion]) -> list[KvorumError | None]:
        if source is self.decoder or self._drives is None:
            return await self.decoder.decode(blocks)
        view = self._driver.view
        reads = [(one.handle, one.block, list(map(view, one.extents))) for one in blocks]
        return await self._drives.read(reads)

    def _finish(
        self,
        drives: Drives,
        batch: PromotionBatch,
        errors: Mapping[int, KvorumError],
        sizes: Sequence[int],
    ) -> None:
        def commit(_: object = None) -> None:
            promoted = self._driver.apply(CommitPromote(batch.grant_id, errors))
            self.counters.promoted_blocks += len(promoted)
            self.counters.promoted_bytes += sum(take(sizes, promoted))

        abandoned = (one for one in errors.values() if isinstance(one, DriveUnavailableError))
        if returned := next(filter(None, (one.returned for one in abandoned)), None):
            # A hung read still writes to its memory if the drive responds again.
            returned.add_done_callback(commit)
        else:
            commit()
        for position, error in errors.items():
            is_corrupt = isinstance(error, ChecksumError)
            self.counters.corrupt += is_corrupt
            self.counters.failed += not is_corrupt
            drives.report_unread(batch.blocks[position].handle, error)
