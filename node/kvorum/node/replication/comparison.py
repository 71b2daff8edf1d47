"""Compares this node's blocks with a peer's, for repair, handoff and migration.

`ReplicaComparer` finds the blocks that a peer lacks. Both engines keep a checksum per bucket of
slots. For buckets that differ, the peer sends a sketch from which the local engine decodes the
difference.

A sketch cannot distinguish an evicted block from a deleted one, so `DeleteAuditor` also sends pages
of block keys for the peer to check against its tombstones.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from typing import Final, NamedTuple

import grpc.aio

from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.node.cluster.channels import PeerChannels, request_context, rpc_errors
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    BUCKETS,
    CLAIMS_MAX,
    COMPARED_MAX,
    ApplyTombstone,
    Claim,
    ClaimResults,
    FindMissing,
    GetDigest,
    ListBlocks,
    NamespaceDigest,
    NamespaceId,
    NamespaceRecord,
    Replicate,
    Stat,
    slots_of,
)
from kvorum.node.lifecycle import Lifecycle
from kvorum.placement import Member
from kvorum.v1 import replication_pb2, replication_pb2_grpc, status

CALL_S: Final = 5.0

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
    unlike = [
        members
        for bucket, members in sorted(buckets.items())
        if ours.sums[bucket]
        # Equal bucket sums prove nothing about a subset of the bucket.
        and (ours.sums[bucket] != theirs.sums[bucket] or len(members) < len(slots_of(bucket)))
    ]
    if not unlike:
        return
    # Estimate the differences from the number of equal buckets (linear counting). The extra half
    # bucket keeps the estimate finite when none is equal.
    alike = len(buckets) - len(unlike) + 0.5
    unknown = len(buckets) * math.log(len(buckets) / alike) if alike < len(buckets) else 1.0
    # A migration compares only some slots of each bucket.
    share = len(slots) / sum(len(slots_of(bucket)) for bucket in buckets)
    likely = (abs(ours.blocks - theirs.blocks) + unknown) * share
    blocks = max(ours.blocks, theirs.blocks) * share
    turns = max(1, math.ceil(2 * blocks * len(unlike) / len(buckets) / COMPARED_MAX))
    together = math.ceil(len(unlike) / turns)
    for start in range(0, len(unlike), together):
        some = unlike[start : start + together]
        width = _width(likely * len(some) / len(unlike))
        yield SketchRequest(tuple(slot for members in some for slot in members), width)


class ReplicaComparer:
    """Compares this node with one peer, over a dedicated channel."""

    def __init__(
        self, peer: Member, channels: PeerChannels, driver: AsyncDriver, lifecycle: Lifecycle
    ) -> None:
        self._peer = peer
        self._metadata = channels.metadata
        self._driver = driver
        self._request_context = request_context(lifecycle.identity.map_digest)
        self._stub: replication_pb2_grpc.ReplicationServiceAsyncStub = (
            replication_pb2_grpc.ReplicationServiceStub(channels.open(peer))
        )

    async def missing(
        self, namespace: NamespaceId, slots: Collection[int], *, for_good: bool = False
    ) -> AsyncIterator[tuple[Replicate, ...]]:
        """Yield the blocks in `slots` that the peer lacks; nothing if the peer is full.

        Set `releasing` if this node is about to drop the slots. Block age and the peer's free space
        are then ignored.

        Raises:
            KvorumError: an RPC failed.
        """
        theirs = await self._digest(namespace)
        if not theirs.has_room and not for_good:
            return
        pending = deque(plan_sketches(await self._driver.tell(GetDigest(namespace)), theirs, slots))
        while pending:
            ask = pending.popleft()
            try:
                sketch = bytes(_WIDTH_BYTES * ask.width)
                if theirs.blocks:
                    sketch = await self._outline(namespace, ask)
                event = FindMissing(namespace, tuple(ask.slots), sketch, for_good)
                found = await self._driver.tell(event)
            except TooLargeError:
                found = None
                ask = ask._replace(width=_WIDTH_MAX)
            if found is not None:
                yield found
            elif ask.width < _WIDTH_MAX:
                pending.appendleft(ask._replace(width=2 * ask.width))
            elif len(ask.slots) > 1:
                half = len(ask.slots) // 2
                pending.extendleft(
                    ask._replace(slots=part) for part in (ask.slots[:half], ask.slots[half:])
                )

    async def unlike(self, namespace: NamespaceId, slots: Collection[int]) -> tuple[int, ...]:
        """Return the slots in which this node may hold blocks that the peer lacks.

        Raises:
            KvorumError: the RPC failed.
        """
        theirs = (await self._digest(namespace)).sums
        ours = (await self._driver.tell(GetDigest(namespace))).sums
        buckets = {at for at in range(BUCKETS) if ours[at] not in (0, theirs[at])}
        return tuple(slot for slot in slots if slot % BUCKETS in buckets)

    async def audit(self, namespace: NamespaceId, claims: Sequence[Claim]) -> ClaimResults:
        """Return the peer's findings on `claims`; none if it does not implement audits.

        Raises:
            KvorumError: the RPC failed.
        """
        request = replication_pb2.AuditRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            claims=[replication_pb2.AuditClaim(**claim._asdict()) for claim in claims],
        )
        try:
            answer = await self._stub.Audit(request, timeout=CALL_S, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                return ClaimResults({}, [], [])
            raise status.from_rpc_error(error, self._peer.name) from error
        found = ClaimResults(dict(answer.deleted), list(answer.doubtful), list(answer.better))
        if any(at >= len(claims) for positions in found for at in positions):
            raise InvalidArgumentError(
                f"audit response from {self._peer.name} has an index beyond the {len(claims)} "
                "claims",
                field="claims",
            )
        return found

    async def _digest(self, namespace: NamespaceId) -> NamespaceDigest:
        request = replication_pb2.DigestRequest(
            context=self._request_context, tenant=namespace.tenant, namespace=namespace.name
        )
        with rpc_errors(self._peer.name):
            answer = await self._stub.Digest(request, timeout=CALL_S, metadata=self._metadata)
        sums = tuple(answer.sums)
        if len(sums) != BUCKETS:
            raise InvalidArgumentError(
                f"digest from {self._peer.name} has {len(sums)} sums, expected {BUCKETS}",
                field="sums",
                limit=f"{BUCKETS}",
            )
        return NamespaceDigest(sums, answer.blocks, answer.has_room)

    async def _outline(self, namespace: NamespaceId, ask: SketchRequest) -> bytes:
        buckets = {slot % BUCKETS for slot in ask.slots}
        is_whole = len(ask.slots) == sum(len(slots_of(bucket)) for bucket in buckets)
        request = replication_pb2.OutlineRequest(
            context=self._request_context,
            tenant=namespace.tenant,
            namespace=namespace.name,
            buckets=buckets if is_whole else (),
            slots=() if is_whole else ask.slots,
            width=ask.width,
        )
        with rpc_errors(self._peer.name):
            answer = await self._stub.Outline(request, timeout=CALL_S, metadata=self._metadata)
        return answer.sketch


def _width(differences: float) -> int:
    """Return the sketch width for `differences`. Each unit of width decodes two."""
    wanted = max(_WIDTH_MIN, min(differences / 2, _WIDTH_MAX))
    return 1 << math.ceil(math.log2(wanted))


class DeleteAuditor:
    """Checks local blocks against one peer and applies the deletes that the peer knows of."""

    def __init__(self, comparer: ReplicaComparer, driver: AsyncDriver) -> None:
        self._comparer = comparer
        self._driver = driver
        self._starts: dict[NamespaceId, int] = {}

    async def turn(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[Replicate]:
        """Audit the next pages of `slots`; yield blocks for which the peer holds a losing group.

        Raises:
            KvorumError: an RPC failed.
        """
        if not slots or not (unlike := await self._comparer.unlike(namespace, slots)):
            return
        for _ in range(PAGES_MAX):
            start = self._starts.pop(namespace, 0)
            page = await self._driver.tell(ListBlocks(namespace, unlike, start))
            if page.following:  # advance first, so that a failing page does not block the rest
                self._starts[namespace] = page.following
            if page.blocks:
                for at in (await self._check(namespace, page.blocks, page.groups)).better:
                    yield page.blocks[at]
            if not page.following:
                return

    def keep_only(self, namespaces: Collection[NamespaceId]) -> None:
        """Drop the cursors of all other namespaces."""
        self._starts = {name: self._starts[name] for name in namespaces if name in self._starts}

    async def suspect(self, record: NamespaceRecord, blocks: Sequence[Replicate]) -> set[bytes]:
        """Return the keys of the blocks that the peer reports as deleted or possibly deleted.

        Raises:
            KvorumError: an RPC failed.
        """
        suspect = set[bytes]()
        for start in range(0, len(blocks), CLAIMS_MAX):
            some = blocks[start : start + CLAIMS_MAX]
            keys = tuple(block.key for block in some)
            told = await self._driver.tell(Stat(record.id, record.fingerprint.digest(), keys))
            found = await self._check(record.id, some, [info.group for info in told])
            suspect.update(keys[at] for at in (*found.deleted, *found.doubtful))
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
            await self._driver.tell(
                ApplyTombstone(namespace, block.key, slot=block.slot, clock=clock)
            )
        return found
