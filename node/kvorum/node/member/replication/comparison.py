"""Compares this node's blocks with a peer's, for repair, handoff and migration.

`ReplicaComparer` finds the blocks that a peer lacks. Both engines keep a checksum per bucket of
slots. For buckets that differ, the peer sends a sketch from which the local engine decodes the
difference.

A disk holds about thirty times the blocks of the arena. Sketches would compare them all, so the
keys of the blocks in use can be sent instead, and nothing waits for the rest of a disk.

A sketch cannot distinguish an evicted block from a deleted one, so `DeleteAuditor` also sends pages
of block keys for the peer to check against its tombstones.

Every comparison first sends this node's pins; see `PinSender`.

A failed RPC raises `KvorumError`.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Sequence,
)
from itertools import accumulate
from typing import Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.node.config import HEARTBEAT_DEADLINE_S
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Replicate
from kvorum.node.engine.events.blocks import ApplyTombstone, Stat
from kvorum.node.engine.events.cluster import (
    BUCKETS,
    CLAIMS_MAX,
    COMPARED_MAX,
    Claim,
    ClaimResults,
    FindMissing,
    GetDigest,
    ListBlocks,
    NamespaceDigest,
    Page,
    PinMark,
    PinResults,
    slots_of,
)
from kvorum.node.member.cluster.heartbeat import heartbeat_request
from kvorum.node.member.replication.pins import PinSender
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import replication_pb2, shard_pb2

CALL_S: Final = 5.0
CURRENT_LAG_MS_MAX: Final = 10_000
"""A member that follows its peers confirms that it has their changes at least this often."""

_WIDTH_MIN: Final = 8
_WIDTH_MAX: Final = COMPARED_MAX
_WIDTH_BYTES: Final = 36

PAGES_MAX: Final = 8
"""Pages per namespace in one audit round."""


class SketchRequest(NamedTuple):
    """Slots that differ, and a sketch width that is likely to decode the difference."""

    slots: Sequence[int]
    width: int


def plan_sketches(
    ours: NamespaceDigest, theirs: NamespaceDigest, slots: Collection[int]
) -> Iterator[SketchRequest]:
    """Yield the sketches needed to find the blocks in `slots` that only this node has.

    Buckets that are equal on both nodes, or empty here, need none.
    """
    buckets: dict[int, list[int]] = {}
    for slot in slots:
        buckets.setdefault(slot % BUCKETS, []).append(slot)
    differing = [
        members
        for bucket, members in sorted(buckets.items())
        if ours.sums[bucket]
        # Equal bucket sums prove nothing about a subset of the bucket.
        and (ours.sums[bucket] != theirs.sums[bucket] or len(members) < len(slots_of(bucket)))
    ]
    if not differing:
        return
    # Estimate the differences from the number of equal buckets (linear counting). The extra half
    # bucket keeps the estimate finite when none is equal.
    equal = len(buckets) - len(differing) + 0.5
    unknown = len(buckets) * math.log(len(buckets) / equal) if equal < len(buckets) else 1.0
    # A migration compares only some slots of each bucket.
    share = len(slots) / sum(len(slots_of(bucket)) for bucket in buckets)
    likely = (abs(ours.blocks - theirs.blocks) + unknown) * share
    blocks = max(ours.blocks, theirs.blocks) * share
    requests = max(1, math.ceil(2 * blocks * len(differing) / len(buckets) / COMPARED_MAX))
    per_request = math.ceil(len(differing) / requests)
    for start in range(0, len(differing), per_request):
        batch = differing[start : start + per_request]
        width = _width(likely * len(batch) / len(differing))
        yield SketchRequest(tuple(slot for members in batch for slot in members), width)


def count_fitting(blocks: Sequence[Replicate], room_bytes: int) -> int:
    """Return how many of the leading blocks fit in `room_bytes`."""
    return bisect_right(list(accumulate(block.size_bytes for block in blocks)), room_bytes)


class ReplicaComparer:
    """Compares this node with one peer."""

    def __init__(
        self, peer: Member, channels: PeerChannels, driver: EngineClient, lifecycle: Lifecycle
    ) -> None:
        self._peer = channels.peer(peer)
        self._driver = driver
        self._lifecycle = lifecycle
        self._request_context = request_context(lifecycle.identity.map_digest)
        self._service = self._peer.replication
        self.pins = PinSender(driver, self._merge_pins)

    @property
    def is_current(self) -> bool:
        """Whether this node has recently had all deletes of its shard."""
        current_ms = self._lifecycle.current_ms()
        return current_ms > 0 and self._lifecycle.clock.now_ms() - current_ms <= CURRENT_LAG_MS_MAX

    async def missing(
        self,
        namespace: NamespaceId,
        slots: Collection[int],
        *,
        releasing: bool = False,
        periodic: bool = False,
        in_use_only: bool = False,
        delivered: Callable[[], Awaitable[bool]] | None = None,
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Send the pins in `slots`, and yield the blocks that the peer lacks, pinned ones first.

        Apart from pinned blocks, a peer gets only what fits without an eviction. Set `releasing` if
        this node is about to drop the slots. Block age and the peer's free space are then ignored.
        They are also ignored with `in_use_only`; see `ListBlocks` for which blocks are in use. For
        `periodic`, see `PinSender.send`.

        A peer with a disk offers its room in steps. `delivered` waits until the blocks so far have
        arrived, and returns whether to request the next step.
        """
        pinned = set[bytes]()
        async for found in self.pins.send(namespace, slots, periodic=periodic):
            if fresh := tuple(block for block in found if block.key not in pinned):
                pinned.update(block.key for block in fresh)
                yield fresh
        if in_use_only:
            others = self._compare_in_use(namespace, slots)
        else:
            others = self.compare(namespace, slots, releasing=releasing, delivered=delivered)
        async for found in others:
            yield tuple(block for block in found if block.key not in pinned)

    async def compare(
        self,
        namespace: NamespaceId,
        slots: Collection[int],
        *,
        releasing: bool,
        delivered: Callable[[], Awaitable[bool]] | None = None,
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Like `missing`, without the pins."""
        theirs = await self._fetch_digest(namespace)
        if not theirs.has_room and not releasing:
            return
        is_limited = theirs.room_bytes > 0 and not releasing
        room_bytes = theirs.room_bytes
        async for found in self._find_missing(namespace, slots, theirs, aged=releasing):
            if not is_limited:
                yield found
                continue
            left = found
            while (count := count_fitting(left, room_bytes)) < len(left):
                yield left[:count]
                left = left[count:]
                if delivered is None or not await delivered():
                    return
                room_bytes = (await self._fetch_digest(namespace)).room_bytes
                if room_bytes < left[0].size_bytes:
                    return
            yield left
            room_bytes -= sum(block.size_bytes for block in left)

    async def _find_missing(
        self, namespace: NamespaceId, slots: Collection[int], theirs: NamespaceDigest, *, aged: bool
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Yield the blocks in `slots` that a peer with this digest lacks; see `FindMissing`."""
        pending = deque(
            plan_sketches(await self._driver.apply(GetDigest(namespace)), theirs, slots)
        )
        while pending:
            planned = pending.popleft()
            try:
                sketch = bytes(_WIDTH_BYTES * planned.width)
                if theirs.blocks:
                    sketch = await self._fetch_sketch(namespace, planned)
                event = FindMissing(namespace, tuple(planned.slots), sketch, aged)
                found = await self._driver.apply(event)
            except TooLargeError:
                found = None
                planned = planned._replace(width=_WIDTH_MAX)
            if found is not None:
                yield found
            elif planned.width < _WIDTH_MAX:
                pending.appendleft(planned._replace(width=2 * planned.width))
            elif len(planned.slots) > 1:
                half = len(planned.slots) // 2
                pending.extendleft(
                    planned._replace(slots=part)
                    for part in (planned.slots[:half], planned.slots[half:])
                )

    async def _compare_in_use(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        differing, start = await self.differing_slots(namespace, slots), 0
        if not differing:
            return
        while True:
            event = ListBlocks(namespace, differing, start, in_use_only=True)
            page = await self._driver.apply(event)
            if page.blocks:
                yield await self._lacking(namespace, page)
            start = page.following
            if not start:
                return

    async def _lacking(self, namespace: NamespaceId, page: Page) -> tuple[Replicate, ...]:
        request = shard_pb2.GetGroupsRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            keys=[block.key for block in page.blocks],
        )
        response = await self._peer.call(self._peer.moves.GetGroups, request, CALL_S)
        return tuple(
            block
            for at, block in enumerate(page.blocks)
            if response.groups.get(at) != page.groups[at]
        )

    async def differing_slots(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> tuple[int, ...]:
        """Return the slots in which this node may hold blocks that the peer lacks."""
        theirs = (await self._fetch_digest(namespace)).sums
        ours = (await self._driver.apply(GetDigest(namespace))).sums
        buckets = {at for at in range(BUCKETS) if ours[at] not in (0, theirs[at])}
        return tuple([slot for slot in slots if slot % BUCKETS in buckets]) if buckets else ()

    async def versions(self, names: Collection[NamespaceId]) -> dict[NamespaceId, tuple[int, int]]:
        """Return the peer's run and version for these namespaces."""
        request = replication_pb2.ListVersionsRequest(context=self._request_context)
        if 2 * len(names) < len(self._driver.records()):  # otherwise all take less time
            request.namespaces.extend(f"{name.tenant}/{name.name}" for name in names)
        response = await self._peer.call(self._service.ListVersions, request, CALL_S)
        return {
            NamespaceId(one.tenant, one.namespace): (response.incarnation, one.version)
            for one in response.versions
        }

    async def announce_drain(self) -> bool:
        """Send a heartbeat that says that this node drains; return whether the peer does too."""
        request = heartbeat_request(self._lifecycle, draining=True)
        response = await self._peer.call(self._service.Hello, request, HEARTBEAT_DEADLINE_S)
        return response.draining

    async def audit(self, namespace: NamespaceId, claims: Sequence[Claim]) -> ClaimResults:
        """Return the peer's findings on `claims`."""
        request = replication_pb2.AuditRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            claims=[replication_pb2.AuditClaim(**claim._asdict()) for claim in claims],
        )
        response = await self._peer.call(self._service.Audit, request, CALL_S)
        found = ClaimResults(dict(response.deleted), list(response.doubtful), list(response.better))
        self._check_positions(found, len(claims), "claims")
        return found

    async def _merge_pins(self, record: NamespaceRecord, marks: Sequence[PinMark]) -> PinResults:
        """Return the peer's findings on `marks`."""
        request = replication_pb2.MergePinsRequest(
            context=self._request_context,
            tenant=record.id.tenant,
            namespace=record.id.name,
            created=record.created,
            marks=[replication_pb2.PinMark(**mark._asdict()) for mark in marks],
        )
        response = await self._peer.call(self._service.MergePins, request, CALL_S)
        found = PinResults(list(response.lacking), dict(response.unpinned))
        self._check_positions(found, len(marks), "marks")
        return found

    def _check_positions(self, findings: Iterable[Iterable[int]], count: int, field: str) -> None:
        if any(at >= count for positions in findings for at in positions):
            raise InvalidArgumentError(
                f"response from {self._peer.name} has an index beyond the {count} {field}",
                field=field,
            )

    async def _fetch_digest(self, namespace: NamespaceId) -> NamespaceDigest:
        request = replication_pb2.DigestRequest(
            context=self._request_context, tenant=namespace.tenant, namespace=namespace.name
        )
        response = await self._peer.call(self._service.Digest, request, CALL_S)
        sums = tuple(response.sums)
        if len(sums) != BUCKETS:
            raise InvalidArgumentError(
                f"digest from {self._peer.name} has {len(sums)} sums, expected {BUCKETS}",
                field="sums",
                limit=f"{BUCKETS}",
            )
        return NamespaceDigest(sums, response.blocks, response.has_room, response.room_bytes)

    async def _fetch_sketch(self, namespace: NamespaceId, planned: SketchRequest) -> bytes:
        buckets = {slot % BUCKETS for slot in planned.slots}
        is_whole = len(planned.slots) == sum(len(slots_of(bucket)) for bucket in buckets)
        request = replication_pb2.OutlineRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            buckets=buckets if is_whole else (),
            slots=() if is_whole else planned.slots,
            width=planned.width,
        )
        response = await self._peer.call(self._service.Outline, request, CALL_S)
        return response.sketch


def _width(differences: float) -> int:
    """Return the sketch width for `differences`. Each unit of width decodes two."""
    wanted = max(_WIDTH_MIN, min(differences / 2, _WIDTH_MAX))
    return 1 << math.ceil(math.log2(wanted))


async def stored_groups(
    driver: EngineClient, request: shard_pb2.GetGroupsRequest
) -> shard_pb2.GetGroupsResponse:
    """Respond to a comparison of the blocks in use.

    Raises:
        KvorumError: the namespace is unknown, or the keys are invalid or too many.
    """
    namespace = NamespaceId(request.tenant, request.namespace)
    record = driver.record(namespace)
    digest = b"" if record is None else record.fingerprint.digest()
    infos = await driver.apply(Stat(namespace, digest, tuple(request.keys)))
    groups = {at: info.group for at, info in enumerate(infos) if info.miss is None}
    return shard_pb2.GetGroupsResponse(groups=groups)


class DeleteAuditor:
    """Checks local blocks against one peer and applies the deletes that the peer knows of."""

    def __init__(self, comparer: ReplicaComparer, driver: EngineClient) -> None:
        self._comparer = comparer
        self._driver = driver
        self._cursors: dict[NamespaceId, int] = {}

    async def audit_pages(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[Replicate]:
        """Audit the next pages of `slots`; yield blocks for which the peer holds a losing group."""
        if not slots or not (differing := await self._comparer.differing_slots(namespace, slots)):
            self._cursors.pop(namespace, None)
            return
        for _ in range(PAGES_MAX):
            start = self._cursors.pop(namespace, 0)
            page = await self._driver.apply(ListBlocks(namespace, differing, start))
            if page.following:  # advance first, so that a failing page does not block the rest
                self._cursors[namespace] = page.following
            if page.blocks:
                for at in (await self._check(namespace, page.blocks, page.groups)).better:
                    yield page.blocks[at]
            if not page.following:
                return

    def is_midway(self, namespace: NamespaceId) -> bool:
        """Return whether the next audit continues a pass over a namespace."""
        return namespace in self._cursors

    def retain(self, namespaces: Collection[NamespaceId]) -> None:
        """Drop the cursors of all other namespaces."""
        self._cursors = {name: self._cursors[name] for name in namespaces if name in self._cursors}

    async def suspect(self, record: NamespaceRecord, blocks: Sequence[Replicate]) -> set[bytes]:
        """Return the keys of the blocks that the peer reports as deleted.

        If this node may have missed deletes, they include those whose tombstones it has discarded.
        """
        suspect, is_current = set[bytes](), self._comparer.is_current
        for start in range(0, len(blocks), CLAIMS_MAX):
            batch = blocks[start : start + CLAIMS_MAX]
            keys = tuple(block.key for block in batch)
            infos = await self._driver.apply(Stat(record.id, record.fingerprint.digest(), keys))
            found = await self._check(record.id, batch, [info.group for info in infos])
            suspect.update(keys[at] for at in found.deleted)
            if not is_current:
                suspect.update(keys[at] for at in found.doubtful)
        return suspect

    async def _check(
        self, namespace: NamespaceId, blocks: Sequence[Replicate], groups: Sequence[int]
    ) -> ClaimResults:
        claims = [
            Claim(block.key, block.slot, group, block.clock, block.overwrite)
            for block, group in zip(blocks, groups, strict=True)
        ]
        found = await self._comparer.audit(namespace, claims)
        for at, clock in found.deleted.items():
            block = blocks[at]
            await self._driver.apply(
                ApplyTombstone(namespace, (block.key,), slot=block.slot, clock=clock)
            )
        return found
