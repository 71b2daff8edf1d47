"""Reserves and commits the items of a PUT or COMMIT in *windows*.

Memory is reserved only when a window's first bytes are due, so a stalled writer holds at most one
window. A window has about 4 MiB. A PUT whose checksums follow its payload is a single window, which
may be larger; each response says how large the writer should make them. The windows of a COMMIT
grow to that size too, since no writer can stall them.
"""

from __future__ import annotations

import asyncio
import struct
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, repeat
from operator import attrgetter
from typing import Any, Final

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import ArenaFullError, ChecksumError, KvorumError, QuotaError, TooLargeError
from kvorum.core.structures.columns import gather, records, scatter, split
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.engine.events.base import Condition, Outcome, WriteItem, WriteReply
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    EvictAhead,
    WriteSpan,
)
from kvorum.node.engine.memory.allocator import GRANULE_BYTES
from kvorum.placement.tenancy import EVENTUAL
from kvorum.wire.frames.writes import (
    IF_ABSENT,
    IF_GROUP,
    OVERWRITE,
    REFUSED,
    PutArgs,
    PutItem,
    PutResult,
    pack_results,
    with_store_bytes,
)

WINDOW_BYTES: Final = limits.BULK_WINDOW_BYTES
WINDOW_ITEMS: Final = limits.BULK_WINDOW_ITEMS
EVICT_AHEAD_BYTES_MIN: Final = 256 << 10
"""Smaller windows evict too few blocks to need `EvictAhead`."""
DISK_WAIT_S: Final = 2.0
"""How long a window that does not fit waits for the cold tier to write more blocks."""

CONDITIONS: Final = {
    IF_ABSENT: Condition.IF_ABSENT,
    OVERWRITE: Condition.OVERWRITE,
    IF_GROUP: Condition.IF_GROUP,
}
_STAGED: Final = Outcome.STAGED  # enum member and `value` lookups are slow
_WIRE_NUMBER: Final = attrgetter("_value_")
_SIZE: Final = attrgetter("size")
_SLOT: Final = attrgetter("slot")
_FRAMES: Final = attrgetter("frame_sizes")
_CHECKSUMS: Final = attrgetter("frame_crc32c")
_KEY_AND_SIZE: Final = attrgetter("key", "size")
_PARENT: Final = attrgetter("parent")
_NO_MEMORY: Final = (ArenaFullError, QuotaError)
_CRC: Final = struct.Struct("<I")


class BatchWrite:
    """Reserves and commits the items of one PUT or COMMIT, one window at a time.

    If `window_bytes` is None, each window is as large as the node has room for at that time.

    Attributes:
        spans: the arena range of each accepted item in the open window, by item index.
        disk_wait: the latest wait for the cold tier; see `is_waiting`.
    """

    def __init__(
        self,
        context: ServerContext,
        ns: NamespaceHandle,
        put: PutArgs,
        *,
        window_bytes: int | None = WINDOW_BYTES,
    ) -> None:
        self.items = put.items
        self.spans: dict[int, WriteSpan] = {}
        self.disk_wait: asyncio.Future[Any] | None = None
        self._may_wait = context.cold_tier is not None
        self._wait_until_s: float | None = None
        self._context = context
        self._ns = ns
        self._put = put
        self._has_failed = False
        self._results: list[PutResult] = [UNPROCESSED] * len(put.items)
        self._grant_id = 0
        self._granted = 0
        self._freed = 0
        self._positions: dict[int, int] = {}
        self._starts = [0, *accumulate(map(_SIZE, put.items))]
        self._window_bytes = window_bytes

    @property
    def is_waiting(self) -> bool:
        """Whether `open` opened no window, and must be called again once `disk_wait` is done."""
        return self.disk_wait is not None and not self.disk_wait.done()

    def open(self, start: int) -> tuple[int, list[memoryview | int]]:
        """Open the window that starts at item `start`.

        Returns:
            The index after its last item, and the destinations of its payload in order: arena
                buffers, with adjacent ones merged, or byte counts to discard.
        """
        items = self.items
        size, end = self._window(start)
        requested = self._admitted(start, end)
        if len(requested) < end - start:
            size = sum([items[index].size for index in requested])
        try:
            self._context.granted.check_for(self._ns.namespace.tenant, size)
            self._begin(requested)
        except KvorumError as error:
            for index in requested:
                self.refuse(index, error)
        if self.is_waiting:
            return start, []
        return end, self._ranges(start, end)

    def evict_ahead(self, start: int) -> bool:
        """Evict one step for the window at `start`; return False if the caller must yield first."""
        size, end = self._window(start)
        context = self._context
        if size < EVICT_AHEAD_BYTES_MIN or context.role.draining:
            return True
        if context.driver.engine.has_room(size + (end - start) * GRANULE_BYTES):
            return True
        items = self.items[start:end]
        parts, parents = list(map(_KEY_AND_SIZE, items)), list(map(_PARENT, items))
        event = EvictAhead(self._ns.namespace, parts, self._freed, self._may_wait, parents)
        freed = context.driver.apply(event)
        self._freed = freed or 0
        return freed is None

    def new_sums(self) -> FrameSums:
        """Return a checksummer for the payload of the window's accepted items."""
        return FrameSums(chain.from_iterable(map(_FRAMES, gather(self.items, list(self.spans)))))

    def commit(self, checksums: bytes, trailer: bytes = b"") -> None:
        """Close the window, committing the items that match the packed `checksums`.

        A `trailer` replaces the declared checksums of all items. Call only when nothing writes to
        the window any more: corrupt items are freed here.
        """
        if not trailer or checksums != trailer:
            checksums = self._abort_corrupt(checksums, trailer)
        if self.spans:
            indexes = list(self.spans)
            positions = list(map(self._positions.__getitem__, indexes))
            event = CommitWriteBatch(self._grant_id, positions, checksums if trailer else b"")
            replies = self._context.driver.apply(event)
            self.spans = {}
            scatter(self._results, indexes, self._results_of(replies))
        self.abort()

    def _abort_corrupt(self, checksums: bytes, trailer: bytes) -> bytes:
        """Abort the items whose checksums differ; return the checksums of the others."""
        indexes = list(self.spans)
        if trailer:
            each = split(trailer, list(map(len, map(_CHECKSUMS, self.items))))
            declared = gather(list(each), indexes)
        else:
            declared = list(map(_CHECKSUMS, gather(self.items, indexes)))
        if checksums == b"".join(declared):
            return checksums
        intact = []
        computed = split(checksums, list(map(len, declared)))
        for index, expected, actual in zip(indexes, declared, computed, strict=True):
            if actual == expected:
                intact.append(actual)
                continue
            self._context.counters.crc_failures += 1
            event = AbortWriteBatch(self._grant_id, [self._positions[index]], is_corrupt=True)
            self._context.driver.apply(event)
            del self.spans[index]
            self.refuse(index, _checksum_error(index, expected, actual))
        return b"".join(intact)

    def abort(self) -> None:
        """Close the window and release its uncommitted items."""
        if self.spans:
            self._context.driver.apply(AbortWriteBatch(self._grant_id))
            self.spans = {}
        self._context.granted.release(self._ns.namespace.tenant, self._granted)
        self._grant_id = self._granted = 0

    def response(self) -> bytes:
        """Return the body of the response."""
        store_bytes = self._context.granted.store_bytes(self._ns.namespace.tenant)
        return with_store_bytes(pack_results(self._results), store_bytes)

    def refuse(self, index: int, error: KvorumError) -> None:
        """Record an item's error."""
        self._results[index] = self._result_of(error)

    def _result_of(self, answer: WriteReply | KvorumError) -> PutResult:
        """Convert an item's outcome to its wire form. A request counts as one error at most."""
        if not isinstance(answer, KvorumError):
            return _stored_results(self._context, (answer,))[0]
        if not self._has_failed:
            self._has_failed = True
            self._context.counters.failed(answer)
        return PutResult(REFUSED, answer)

    def _results_of(self, answers: Sequence[Any]) -> list[PutResult]:
        if set(map(type, answers)) == {WriteReply}:
            return _stored_results(self._context, answers)
        return [self._result_of(answer) for answer in answers]

    def _window(self, start: int) -> tuple[int, int]:
        """Return the size of the window at `start` and the index after its last item."""
        starts, last = self._starts, min(start + WINDOW_ITEMS, len(self.items))
        window_bytes = self._window_bytes
        if window_bytes is None:
            store_bytes = self._context.granted.store_bytes(self._ns.namespace.tenant)
            window_bytes = max(store_bytes, WINDOW_BYTES)
        end = bisect_left(starts, starts[start] + window_bytes, start, last)
        return starts[end] - starts[start], end

    def _admitted(self, start: int, end: int) -> Sequence[int]:
        """Return the items of a window that pass `check_admission`."""
        role, limit = self._context.role, self._context.settings.part_bytes_max
        items = self.items[start:end]
        is_owned = set(map(role.shards.__getitem__, map(_SLOT, items))) == {role.shard}
        if is_owned and not role.draining and max(map(_SIZE, items)) <= limit:
            return range(start, end)
        return [index for index in range(start, end) if self._admit(index)]

    def _admit(self, index: int) -> bool:
        try:
            check_admission(self._context, index, self.items[index])
        except KvorumError as error:
            self.refuse(index, error)
            return False
        return True

    def _begin(self, requested: Sequence[int]) -> None:
        if not requested:
            return
        event = BeginWriteBatch(
            self._ns.namespace,
            self._ns.fingerprint_digest,
            self._put.writer,
            CONDITIONS[self._put.condition],
            records(WriteItem, gather(self.items, requested)),
            self._may_wait,
        )
        self._grant_id, answers = self._context.driver.apply(event)
        kinds = set(map(type, answers))
        if self._may_wait and not kinds.isdisjoint(_NO_MEMORY):
            if WriteSpan in kinds:
                self._context.driver.apply(AbortWriteBatch(self._grant_id))
            self._grant_id = 0
            if not self._wait_for_disk():
                self._may_wait = False
                self._begin(requested)
            return
        self._wait_until_s = None
        self._positions = dict(zip(requested, range(len(requested)), strict=True))
        spans: dict[int, Any] = dict(zip(requested, answers, strict=True))
        if kinds != {WriteSpan}:
            for index, answer in zip(requested, answers, strict=True):
                if not isinstance(answer, WriteSpan):
                    del spans[index]
                    self._results[index] = self._result_of(answer)
        self.spans = spans
        self._granted = sum(map(_SIZE, spans.values()))
        self._context.granted.acquire(self._ns.namespace.tenant, self._granted)

    def _wait_for_disk(self) -> bool:
        """Start to wait until more blocks have a cold copy; return False if that is futile."""
        context = self._context
        if self._wait_until_s is None:
            self._wait_until_s = context.loop.time() + DISK_WAIT_S
        left_s = self._wait_until_s - context.loop.time()
        if left_s <= 0 or context.cold_tier is None:
            return False
        written = context.cold_tier.next_round()
        if written is None:
            return False

        async def wait() -> None:
            done, _ = await asyncio.wait([written], timeout=left_s)
            self._may_wait = bool(done) and written.result()

        self.disk_wait = asyncio.ensure_future(wait())
        context.track(self.disk_wait)
        return True

    def _ranges(self, start: int, end: int) -> list[memoryview | int]:
        """Return the destinations of a window's payload; see `open`."""
        spans, arena = self.spans, self._context.arena.view
        if len(spans) == end - start:
            offsets, sizes = zip(*spans.values(), strict=True)
            if offsets == tuple(accumulate(sizes[:-1], initial=offsets[0])):
                return [arena(offsets[0], self._granted)]
        ranges: list[memoryview | int] = []
        first = after = discarded = 0
        for index in range(start, end):
            if index not in spans:
                discarded += self.items[index].size
                continue
            offset, size = spans[index]
            if offset != after or discarded:
                if after > first:
                    ranges.append(arena(first, after - first))
                if discarded:
                    ranges.append(discarded)
                    discarded = 0
                first = offset
            after = offset + size
        if after > first:
            ranges.append(arena(first, after - first))
        if discarded:
            ranges.append(discarded)
        return ranges


UNPROCESSED: Final = PutResult(REFUSED, KvorumError("item was not processed"))


def check_admission(context: ServerContext, index: int, item: PutItem) -> None:
    """Check that this node accepts writes of an item.

    Raises:
        DrainingError: the node is draining.
        NotOwnerError: another shard owns the slot.
        TooLargeError: the part exceeds `part_bytes_max`.
    """
    role, limit = context.role, context.settings.part_bytes_max
    if role.draining:
        raise role.drained()
    if not role.owns(item.slot):
        raise role.not_owned(f"items[{index}].block.slot")
    if item.size > limit:
        raise TooLargeError(
            f"part is too large: {item.size} bytes",
            field=f"items[{index}].frame_sizes",
            limit=f"{limit} bytes",
        )


def _checksum_error(index: int, expected: bytes, actual: bytes) -> ChecksumError:
    """Return the error for an item's first mismatch; both checksum lists are packed."""
    frame = next(at for at, octet in enumerate(actual) if octet != expected[at]) // 4
    (wanted,), (got,) = _CRC.unpack_from(expected, 4 * frame), _CRC.unpack_from(actual, 4 * frame)
    return ChecksumError(
        f"CRC-32C mismatch in frame {frame} of {len(expected) // 4}: "
        f"expected {wanted:#010x}, got {got:#010x}",
        field=f"items[{index}].payload",
    )


def _stored_results(context: ServerContext, answers: Sequence[WriteReply]) -> list[PutResult]:
    """Count the items that were not refused, and return their outcomes in wire form."""
    context.counters.items_stored += len(answers)
    outcomes, groups, replicas = zip(*answers, strict=True)
    own = (context.role.zone,)
    zones: Iterable[tuple[str, ...]] = repeat(own)
    if _STAGED in outcomes:
        zones = [() if outcome is _STAGED else own for outcome in outcomes]
    numbers = map(_WIRE_NUMBER, outcomes)
    fields = zip(numbers, repeat(None), repeat(EVENTUAL), groups, zones, replicas)
    return records(PutResult, fields)
