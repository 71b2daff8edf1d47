"""Serves GET and REPORT requests."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Generator, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InvalidArgumentError, KvorumError, NamespaceNotFoundError
from kvorum.native import accelerated
from kvorum.node.bulk.cold_tier import Promoter
from kvorum.node.bulk.connections.jobs import Job, OutgoingFrame, Step
from kvorum.node.bulk.connections.reactor import STEP_BYTES
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.role import reply
from kvorum.node.engine.events.base import Miss, NamespaceId
from kvorum.node.engine.events.blocks import BeginReadBatch, CorruptPart, EndRead, PartSpan
from kvorum.node.engine.events.tiers import Cold, Purpose
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.reads import GetItem, Part, Parts, ReadArgs, pack_parts, pack_verdicts

_ITEMS: Final = limits.BULK_REPLY_ITEMS_MAX
_BYTES: Final = limits.BULK_REPLY_BYTES
_GET: Final = int(Opcode.GET)
_IDENTITY: Final = itemgetter(0, 1, 2)
_SLOT: Final = itemgetter(3)
_RUN: Final = itemgetter(3, 4)
_PART_SIZE: Final = itemgetter(4)
_KEPT_REASONS: Final = frozenset({Miss.FINGERPRINT, Miss.CHECKSUM})


class GrantedParts(NamedTuple):
    """Consecutive items under one read grant.

    Attributes:
        grant_id: 0 if all items missed.
        granted: bytes held, counting whole parts.
        parts: the response items, with their arena offsets.
        size: the bytes of those.
    """

    grant_id: int
    granted: int
    parts: list[Part]
    size: int


class BatchRead:
    """Obtains read grants for the items of one GET, VIEW or REPORT."""

    def __init__(self, context: ServerContext, ns: NamespaceHandle, request: ReadArgs) -> None:
        self.items = request.items
        self._context = context
        self._ns = ns
        self._reads_ahead = False
        self._lease_broken = request.lease_incarnation not in (0, context.role.incarnation)

    def estimate_count(self, items_max: int) -> int:
        """Estimate how many items fill one response frame, from the last part's size."""
        return max(1, min(items_max, _BYTES // self._ns.part_bytes))

    def begin(self, start: int, count: int, bytes_max: int) -> Generator[Step, None, GrantedParts]:
        """Grant up to `count` items of about `bytes_max` in total.

        It waits for a cold block only if that is the first, so sending overlaps the disk reads.

        Raises:
            KvorumError: the engine or the grant limit rejects the read, or a frame range is
                invalid.
        """
        context = self._context
        requested = self.items[start : start + count]
        grant_id, answers = self._request(requested)
        if type(answers[-1]) is Cold and context.promoter is not None:
            self._read_ahead(context.promoter, start + len(answers) - 1)
            if len(answers) == 1:
                keys = [item.key for item in requested]
                yield from promote(context, self._ns.namespace, keys, Purpose.READ)
                grant_id, answers = self._request(requested)
            if len(answers) > 1 and type(answers[-1]) is Cold:
                answers.pop()
        whole = whole_parts(answers, requested)
        sizes = list(map(_PART_SIZE, whole) if whole else map(_granted_size, answers))
        kept, granted = len(answers), sum(sizes)
        if granted > bytes_max and kept > 1:  # larger than estimated
            self._end_read(grant_id)
            kept = max(bisect_right(list(accumulate(sizes)), bytes_max), 1)
            return (yield from self.begin(start, kept, bytes_max))
        tenant = self._ns.namespace.tenant
        try:
            context.granted.check_for(tenant, granted)
            parts = whole or list(map(self._part, range(start, start + kept), requested, answers))
        except BaseException:
            self._end_read(grant_id)
            raise
        if granted:
            self._ns.part_bytes = max(granted // kept, 1)
        context.begin_read(tenant, grant_id, granted)
        size = granted if whole else sum(map(_PART_SIZE, parts))
        return GrantedParts(grant_id, granted, parts, size)

    def _read_ahead(self, promoter: Promoter, start: int) -> None:
        if not self._reads_ahead:
            self._reads_ahead = True
            keys = [item.key for item in self.items[start:]]
            promoter.read_ahead(self._ns.namespace, keys, Purpose.READ)

    def _end_read(self, grant_id: int) -> None:
        if grant_id:
            self._context.driver.apply(EndRead(grant_id))

    def _request(self, requested: Sequence[GetItem]) -> tuple[int, list[PartSpan | Miss | Cold]]:
        """Open a read of the items up to the first cold one, whose `Cold` is the last answer."""
        driver, role = self._context.driver, self._context.role
        ours, foreign = requested, set[int]()
        for slot in set(map(_SLOT, requested)):
            if not role.owns(slot) and not driver.engine.serves_mirror(slot, driver.clock.now_ms()):
                foreign.add(slot)
        if foreign:
            ours = [item for item in requested if item.slot not in foreign]
        items = list(map(_IDENTITY, ours))
        event = BeginReadBatch(self._ns.namespace, self._ns.fingerprint_digest, items, True)
        try:
            grant_id, answers = driver.apply(event)
        except NamespaceNotFoundError:
            if not self._lease_broken:
                raise
            return 0, [Miss.STALE_EPOCH] * len(requested)  # restarted and not synced yet
        if not foreign:
            return grant_id, answers
        mine, merged = iter(answers), list[PartSpan | Miss | Cold]()
        for item in requested:
            merged.append(Miss.STALE_EPOCH if item.slot in foreign else next(mine))
            if type(merged[-1]) is Cold:
                break
        return grant_id, merged

    def _part(self, index: int, item: GetItem, answer: PartSpan | Miss | Cold) -> Part:
        if type(answer) is PartSpan:
            return _range(index, item, answer)
        miss = answer if isinstance(answer, Miss) else Miss.EVICTED
        if self._lease_broken and miss not in _KEPT_REASONS:
            miss = Miss.STALE_EPOCH
        return Part(int(miss))


def _granted_size(answer: PartSpan | Miss | Cold) -> int:
    return answer.size if type(answer) is PartSpan else 0


@accelerated(Part, PartSpan)
def whole_parts(
    answers: Sequence[PartSpan | Miss | Cold], requested: Sequence[GetItem]
) -> list[Part] | None:
    """Return the response items if each answer is a part that was requested whole; else None."""
    parts = []
    for span, item in zip(answers, requested, strict=False):
        if type(span) is not PartSpan or item.frame_begin or item.frame_end:
            return None
        offset, size, frame_sizes, checksums, group, codec = span
        parts.append(Part(0, codec, group, offset, size, frame_sizes, checksums))
    return parts


def promote(
    context: ServerContext, namespace: NamespaceId, keys: Sequence[bytes], purpose: Purpose
) -> Job:
    """Wait until the first of a reader's next blocks is readable, or else becomes a miss."""
    if context.promoter is None:
        return
    work = context.promoter.promote(namespace, keys[:1], purpose, keys[1:])
    task = asyncio.ensure_future(work, loop=context.loop)
    context.track(task)
    yield task
    error = task.exception() if not task.cancelled() else None
    if error is not None and not isinstance(error, KvorumError):
        raise error


def _range(index: int, item: GetItem, span: PartSpan) -> Part:
    """Return the requested frames of a part; raise `InvalidArgumentError` if out of range."""
    frames = len(span.frame_sizes)
    begin, end = item.frame_begin, item.frame_end or frames
    for name, value, last in (("frame_begin", begin, frames - 1), ("frame_end", end, frames)):
        if value > last:
            raise InvalidArgumentError(
                f"{name} {value} is out of range for a part of {frames} frames",
                field=f"items[{index}].{name}",
                limit=f"at most {last}",
            )
    sizes = span.frame_sizes[begin:end]
    offset = span.offset + sum(span.frame_sizes[:begin])
    checksums = span.frame_crc32c[4 * begin : 4 * end]
    return Part(0, span.codec, span.group, offset, sum(sizes), sizes, checksums)


def get(context: ServerContext, ns: NamespaceHandle, request: ReadArgs, request_id: int) -> Job:
    """Serve GET in frames of up to 64 items and about 8 MiB, each with its own grant."""
    read = BatchRead(context, ns, request)
    start, total = 0, len(read.items)
    while start < total:
        batch = yield from read.begin(start, read.estimate_count(_ITEMS), _BYTES)
        parts = batch.parts
        end = start + len(parts)
        head = reply(
            context.role,
            _GET,
            request_id,
            pack_parts(Parts(start, 0, 0, 0, 0, parts)),
            is_last=end == total,
            count=len(parts),
            payload_bytes=batch.size,
        )
        context.counters.items_read += len(parts)
        if not ns.is_tallied:
            context.counters.delivered_bytes += batch.size
        start = end
        yield OutgoingFrame(head, map(_RUN, parts), batch.grant_id, batch.granted, end == total)


def report(context: ServerContext, ns: NamespaceHandle, request: ReadArgs, request_id: int) -> Job:
    """Serve REPORT: verify each whole part and drop those that are corrupt."""
    whole = [item._replace(frame_begin=0, frame_end=0) for item in request.items]
    read = BatchRead(context, ns, request._replace(items=whole))
    dropped = []
    for index, item in enumerate(whole):
        batch = yield from read.begin(index, 1, _BYTES)
        part = batch.parts[0]
        try:
            is_corrupt = not part.miss and not (yield from _verify(context, part))
            if is_corrupt:
                context.counters.reports_confirmed += 1
                event = CorruptPart(ns.namespace, item.key, item.part, part.group, part.offset)
                is_corrupt = context.driver.apply(event)
        finally:
            if batch.grant_id:
                context.end_read(batch.grant_id, batch.granted)
        context.counters.reports += 1
        dropped.append(is_corrupt)
    body = pack_verdicts(dropped)
    yield OutgoingFrame(reply(context.role, Opcode.REPORT, request_id, body, count=len(dropped)))


def _verify(context: ServerContext, part: Part) -> Generator[Step, None, bool]:
    """Return whether a part in the arena matches its checksums."""
    sums, end = FrameSums(part.frame_sizes), part.offset + part.size
    for at in range(part.offset, end, STEP_BYTES):
        sums.update(context.arena.view(at, min(STEP_BYTES, end - at)))
        if end - at >= STEP_BYTES:
            yield None
    return sums.packed == part.frame_crc32c
