"""Serves GET and REPORT requests.

A *job* is a generator that does bounded work per step. It yields a frame to send, a future to wait
for, or None to give up its turn. Closing it early releases what it holds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from functools import partial
from itertools import compress
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.core import limits
from kvorum.core.checksum import FrameSums
from kvorum.core.errors import InvalidArgumentError, KvorumError, NamespaceNotFoundError
from kvorum.node.bulk.channel import Run
from kvorum.node.bulk.cold_tier import ColdTier
from kvorum.node.bulk.context import NamespaceHandle, ServerContext
from kvorum.node.bulk.outbox import STEP_BYTES, OutgoingFrame
from kvorum.node.bulk.role import reply
from kvorum.node.engine.events import (
    BeginReadBatch,
    Cold,
    CorruptPart,
    EndRead,
    Miss,
    NamespaceId,
    PartSpan,
)
from kvorum.node.engine.events.tiers import Purpose
from kvorum.v1 import bulk

Step: TypeAlias = "OutgoingFrame | asyncio.Future[Any] | None"
Job: TypeAlias = "Generator[Step, None, None]"

_ITEMS: Final = limits.BULK_REPLY_ITEMS_MAX
_BYTES: Final = limits.BULK_REPLY_BYTES
_GET: Final = int(bulk.Opcode.GET)
# Twice as fast as calling the class.
_NEW_PART: Final = partial(tuple.__new__, bulk.Part)
_KEPT_REASONS: Final = frozenset({Miss.FINGERPRINT, Miss.CHECKSUM})


class GrantedParts(NamedTuple):
    """Consecutive items under one read grant.

    Attributes:
        grant_id: 0 if all items missed.
        granted: bytes held, counting whole parts.
        parts: the response items, with their arena offsets.
    """

    grant_id: int
    granted: int
    parts: list[bulk.Part]


_NEW_BATCH: Final = partial(tuple.__new__, GrantedParts)


class BatchRead:
    """Obtains read grants for the items of one GET, VIEW or REPORT."""

    def __init__(self, context: ServerContext, ns: NamespaceHandle, request: bulk.ReadArgs) -> None:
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
        if type(answers[-1]) is Cold and context.cold_tier is not None:
            self._read_ahead(context.cold_tier, start + len(answers) - 1)
            if len(answers) == 1:
                yield from promote(context, self._ns.namespace, requested[0].key, Purpose.READ)
                grant_id, answers = self._request(requested)
            if len(answers) > 1 and type(answers[-1]) is Cold:
                answers.pop()
        requested = requested[: len(answers)]
        kept = _count_fitting(answers, bytes_max)
        if kept < len(requested):  # larger than estimated
            self._end_read(grant_id)
            requested = requested[:kept]
            grant_id, answers = self._request(requested)
        granted = sum([answer.size for answer in answers if type(answer) is PartSpan])
        try:
            context.granted.check_for(self._ns.namespace.tenant, granted)
            parts = [
                self._part(start + index, item, answer)
                for index, (item, answer) in enumerate(zip(requested, answers, strict=True))
            ]
        except BaseException:
            self._end_read(grant_id)
            raise
        context.begin_read(self._ns.namespace.tenant, grant_id, granted)
        return GrantedParts(grant_id, granted, parts)

    def _read_ahead(self, cold_tier: ColdTier, start: int) -> None:
        if not self._reads_ahead:
            self._reads_ahead = True
            keys = [item.key for item in self.items[start:]]
            cold_tier.read_ahead(self._ns.namespace, keys, Purpose.READ)

    def _end_read(self, grant_id: int) -> None:
        if grant_id:
            self._context.driver.apply(EndRead(grant_id))

    def _request(
        self, requested: Sequence[bulk.GetItem]
    ) -> tuple[int, list[PartSpan | Miss | Cold]]:
        """Open a read of the items up to the first cold one, whose `Cold` is the last answer."""
        driver, owns = self._context.driver, self._context.role.owns
        mirrors, now_ms = driver.engine.serves_mirror, driver.clock.now_ms()
        served = [owns(item[3]) or mirrors(item[3], now_ms) for item in requested]
        ours = [item[:3] for item in compress(requested, served)]
        event = BeginReadBatch(self._ns.namespace, self._ns.fingerprint_digest, ours, True)
        try:
            grant_id, answers = driver.apply(event)
        except NamespaceNotFoundError:
            if not self._lease_broken:
                raise
            return 0, [Miss.STALE_EPOCH] * len(requested)  # restarted and not synced yet
        if len(ours) == len(requested):
            return grant_id, answers
        mine, merged = iter(answers), list[PartSpan | Miss | Cold]()
        for is_served in served:
            merged.append(next(mine) if is_served else Miss.STALE_EPOCH)
            if type(merged[-1]) is Cold:
                break
        return grant_id, merged

    def _part(self, index: int, item: bulk.GetItem, answer: PartSpan | Miss | Cold) -> bulk.Part:
        if type(answer) is PartSpan:
            offset, size, sizes, checksums, group, codec = answer
            self._ns.part_bytes = size
            if item.frame_begin or item.frame_end:
                return _range(index, item, answer)
            return bulk.Part(0, codec, group, offset, size, sizes, checksums)
        miss = answer if isinstance(answer, Miss) else Miss.EVICTED
        if self._lease_broken and miss not in _KEPT_REASONS:
            miss = Miss.STALE_EPOCH
        return bulk.Part(int(miss))


def _count_fitting(answers: Sequence[PartSpan | Miss | Cold], bytes_max: int) -> int:
    """Return how many leading answers fit in `bytes_max`; at least 1."""
    size = 0
    for index, answer in enumerate(answers):
        if type(answer) is PartSpan:
            size += answer.size
            if size > bytes_max and index:
                return index
    return len(answers)


def promote(context: ServerContext, namespace: NamespaceId, key: bytes, purpose: Purpose) -> Job:
    """Wait until a cold block is readable; if that fails, it becomes a miss."""
    if context.cold_tier is None:
        return
    work = context.cold_tier.promote(namespace, [key], purpose)
    task = asyncio.ensure_future(work, loop=context.loop)
    context.track(task)
    yield task
    error = task.exception() if not task.cancelled() else None
    if error is not None and not isinstance(error, KvorumError):
        raise error


def _range(index: int, item: bulk.GetItem, span: PartSpan) -> bulk.Part:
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
    return bulk.Part(0, span.codec, span.group, offset, sum(sizes), sizes, checksums)


def get(
    context: ServerContext, ns: NamespaceHandle, request: bulk.ReadArgs, request_id: int
) -> Job:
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
            bulk.pack_parts(bulk.Parts(start, 0, 0, 0, 0, parts)),
            is_last=end == total,
            count=len(parts),
            payload_bytes=sum([part.size for part in parts]),
        )
        context.counters.items_read += len(parts)
        start = end
        yield OutgoingFrame(head, _runs(parts), batch.grant_id, batch.granted, is_last=end == total)


def begin_one(
    context: ServerContext, ns: NamespaceHandle, request: bulk.ReadArgs
) -> GrantedParts | None:
    """Fast path of `BatchRead.begin` for one whole part; raises as it does.

    Returns None, without side effects, for a frame range, a cold block, a foreign slot or a stale
    lease.
    """
    key, part, group, slot, begin, end = request.items[0]
    role = context.role
    is_plain = not begin and not end and role.shards[slot] == role.shard
    if not is_plain or request.lease_incarnation not in (0, role.incarnation):
        return None
    driver, item = context.driver, (key, part, group)
    digest, now_ms = ns.fingerprint_digest, driver.clock.now_ms()
    granted = driver.engine.read(ns.namespace, digest, item, now_ms)
    if granted is None:
        grant_id, (answer,) = driver.apply(BeginReadBatch(ns.namespace, digest, (item,)))
        if type(answer) is not PartSpan:
            return (
                GrantedParts(0, 0, [bulk.Part(int(answer))]) if isinstance(answer, Miss) else None
            )
        granted = grant_id, answer
    grant_id, (offset, size, sizes, checksums, group, codec) = granted
    try:
        context.granted.check_for(ns.namespace.tenant, size)
    except KvorumError:
        context.driver.apply(EndRead(grant_id))
        raise
    context.begin_read(ns.namespace.tenant, grant_id, size)
    ns.part_bytes = size
    made = _NEW_PART((0, codec, group, offset, size, sizes, checksums))
    return _NEW_BATCH((grant_id, size, [made]))


def get_one(
    context: ServerContext, ns: NamespaceHandle, request: bulk.ReadArgs, request_id: int
) -> OutgoingFrame | None:
    """Return the response to a single-part GET, or None if `begin_one` does not apply."""
    batch = begin_one(context, ns, request)
    if batch is None:
        return None
    grant_id, granted, parts = batch
    body = bulk.pack_parts(bulk.Parts(0, 0, 0, 0, 0, parts))
    head = reply(context.role, _GET, request_id, body, count=1, payload_bytes=granted)
    context.counters.items_read += 1
    runs = ((parts[0].offset, granted),) if granted else ()
    return OutgoingFrame(head, runs, grant_id, granted)


def report(
    context: ServerContext, ns: NamespaceHandle, request: bulk.ReadArgs, request_id: int
) -> Job:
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
    body = bulk.pack_verdicts(dropped)
    yield OutgoingFrame(
        reply(context.role, bulk.Opcode.REPORT, request_id, body, count=len(dropped))
    )


def _verify(context: ServerContext, part: bulk.Part) -> Generator[Step, None, bool]:
    """Return whether a part in the arena matches its checksums."""
    sums, end = FrameSums(part.frame_sizes), part.offset + part.size
    for at in range(part.offset, end, STEP_BYTES):
        sums.update(context.arena.view(at, min(STEP_BYTES, end - at)))
        if end - at >= STEP_BYTES:
            yield None
    return sums.packed == part.frame_crc32c


def _runs(parts: Sequence[bulk.Part]) -> list[Run]:
    """Return the parts' arena ranges, merging adjacent ones to save system calls."""
    runs: list[Run] = []
    start = end = 0
    for part in parts:
        if not part.size:
            continue
        if part.offset != end:
            if end > start:
                runs.append((start, end - start))
            start = end = part.offset
        end += part.size
    if end > start:
        runs.append((start, end - start))
    return runs
