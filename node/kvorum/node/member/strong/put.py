"""A strong-tier store: stage the payloads in several zones, then commit their manifests.

Results are definite. `STORED` includes the version and the zones that hold the payload. A rejected
item was not applied and never will be. Anything else is an `OutcomeUnknownError`.

When several ranks store the parts of one block, they use the same node. The parts share a write ID
and one manifest, so they become visible together. The call that brings the last part commits it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.commands import (
    CommitItem,
    Condition,
    ConfirmItem,
    ItemResult,
    encode_commit,
)
from kvorum.consensus.machines.shard.manifests import DIGEST_BYTES, WRITE_ID_BYTES, Manifest
from kvorum.core import error_fields
from kvorum.core.errors import (
    InternalError,
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    OverloadedError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.limits import KEY_BYTES
from kvorum.core.owners import split_writer
from kvorum.core.write_id import is_write_id
from kvorum.node.control.rpc.proto_conversion import not_owned
from kvorum.node.ipc.forwarded_put import ForwardedPut
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.fanout import Fanout, PayloadChunk
from kvorum.node.member.strong.owned_blocks import group_of, new_write_id
from kvorum.node.member.strong.payload import Payload, PayloadId, block_digest
from kvorum.node.member.strong.quotas import StrongQuotas
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

GROUPS_MAX: Final = 4_096
"""Maximum number of incomplete part groups."""
GROUP_S: Final = 30.0
"""How long the first part waits for the others."""

STAGE_MS: Final = 90_000
"""How long after staging, in log time, a commit may reference a payload."""
COMMIT_SHARE: Final = 0.9
"""Share of the remaining time that a commit may use, so that its result reaches the client."""
PARTS_S: Final = 1.0
"""How long a part of a multi-part block waits for zones beyond the quorum."""
QUOTA_MARGIN_BYTES: Final = 64 << 20
"""Free quota that a PUT must leave, or it could displace earlier blocks that are in flight."""

_CONDITIONS: Final = {
    cache_pb2.PUT_CONDITION_UNSPECIFIED: Condition.IF_ABSENT,
    cache_pb2.PUT_CONDITION_IF_ABSENT: Condition.IF_ABSENT,
    cache_pb2.PUT_CONDITION_OVERWRITE: Condition.OVERWRITE,
    cache_pb2.PUT_CONDITION_IF_GROUP: Condition.IF_VERSION,
}

_PLACEHOLDER: Final = CommitItem(
    0, bytes(KEY_BYTES), Condition.IF_ABSENT, 0, bytes(DIGEST_BYTES), 0, 1,
    0, 0, 0, 0, bytes(WRITE_ID_BYTES)
)  # fmt: skip
"""Keeps the results under a write ID in request order. It has no zones, so it is rejected."""


class GroupKey(NamedTuple):
    """Identifies one writer's version of a block."""

    namespace: int
    generation: int
    key: bytes
    writer: str


class StagedPart(NamedTuple):
    """A durable part. `zones` is the bit set of the zones that hold it."""

    digest: bytes
    size_bytes: int
    zones: int


@dataclass(slots=True)
class PartGroup:
    """The parts of one block that a writer's ranks have stored so far.

    Attributes:
        deadline_ms: log time after which the payloads may be collected.
        ends_s: monotonic time after which no part may join.
        parts: the durable parts.
        begun: the parts that are in flight or durable.
    """

    write_id: bytes
    deadline_ms: int
    ends_s: float
    parts: dict[int, StagedPart] = field(default_factory=dict)
    begun: set[int] = field(default_factory=set)

    @property
    def zones(self) -> int:
        """The bit set of the zones that hold every durable part."""
        bits = -1
        for part in self.parts.values():
            bits &= part.zones
        return bits if self.parts else 0


class PartGroups:
    """The incomplete part groups on this node. `now_s` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._groups: dict[GroupKey, PartGroup] = {}

    def join(self, key: GroupKey, part: int, deadline_ms: int) -> PartGroup:
        """Add a part to its group and return the group. A repeated part starts a new one."""
        self._expire()
        group = self._groups.get(key)
        if group is None or part in group.begun:
            if group is None and len(self._groups) >= GROUPS_MAX:
                raise OverloadedError(
                    f"{GROUPS_MAX} blocks are waiting for more parts",
                    field="parts",
                    limit=f"{GROUPS_MAX} blocks",
                )
            self._groups.pop(key, None)
            write_id = new_write_id(split_writer(key.writer)[1])
            group = PartGroup(write_id, deadline_ms, self._now_s() + GROUP_S)
            self._groups[key] = group
        group.begun.add(part)
        return group

    def leave(self, key: GroupKey, group: PartGroup, part: int) -> None:
        """Remove a part whose staging failed."""
        group.begun.discard(part)
        if not group.begun and self._groups.get(key) is group:
            del self._groups[key]

    def end(self, key: GroupKey, group: PartGroup) -> None:
        """Close a complete group to new parts."""
        if self._groups.get(key) is group:
            del self._groups[key]

    def _expire(self) -> None:
        now_s = self._now_s()
        while self._groups:
            oldest = next(iter(self._groups))
            if self._groups[oldest].ends_s > now_s:
                return
            del self._groups[oldest]


def is_refusal(result: object) -> bool:
    """Return whether a write with this result was not applied and never will be."""
    is_error = isinstance(result, KvorumError)
    return is_error and not isinstance(result, OutcomeUnknownError | InternalError)


@dataclass(frozen=True, slots=True)
class Stored:
    """The result of an item that was not rejected."""

    outcome: cache_pb2.PutOutcome.ValueType
    version: int = 0
    zones: int = 0


class _StagingItem(NamedTuple):
    """An item being staged, with its part group if the block has several parts."""

    payload: Payload
    group: PartGroup | None
    key: GroupKey


class StrongPut:
    """One `Put` call on a strong namespace.

    `opening` is validated, `owned` says which items the map assigns to this shard, and `end` is a
    monotonic deadline.

    Raises:
        UnavailableError: the shard's slot ownership is not initialized.
    """

    def __init__(  # noqa: PLR0913, PLR0917  # the tier's shared state, and one request
        self,
        context: StrongContext,
        groups: PartGroups,
        quotas: StrongQuotas,
        entry: NamespaceEntry,
        opening: cache_pb2.PutOpen,
        owned: Sequence[bool],
        end: float,
    ) -> None:
        self.results: dict[int, Stored | KvorumError] = {}
        self._context = context
        self._machine = context.group.machine
        self._groups = groups
        self._quotas = quotas
        self._room_bytes = quotas.room_bytes(entry)
        self._entry = entry
        self._opening = opening
        _, self._owner = split_writer(opening.writer)
        self._end = end
        self._epoch = self._machine.ownership.epoch
        self._deadline_ms = context.group.now_ms + STAGE_MS
        has_id = is_write_id(opening.writer) and all(item.parts == 1 for item in opening.items)
        self._write = manifest_ops.write_of(entry, opening.writer if has_id else "")
        self._present: list[int] = []
        self._staging: dict[int, _StagingItem] = {}
        for index, ours in enumerate(owned):
            self._plan(index, ours=ours)
        self._at = {index: at for at, index in enumerate(self._staging)}
        payloads = [staging.payload for staging in self._staging.values()]
        self.fanout = Fanout(context, payloads, end)
        self.confirmed: list[tuple[ConfirmItem, int]] = []

    # Staging

    def _plan(self, index: int, *, ours: bool) -> None:
        item = self._opening.items[index]
        if not self._context.accepts_writes(item.block.slot, is_mapped=ours):
            self.results[index] = not_owned(index)
            return
        if (
            self._condition(item)[0] is Condition.IF_ABSENT
            and self._context.serves_reads(item.block.slot, is_mapped=ours)
            and isinstance(manifest_ops.find(self._machine, self._entry, item.block.key), Manifest)
        ):
            self._present.append(index)
            return
        # Checked again at the commit; this keeps what cannot fit off the disks.
        grown = max(self._growth(item.block.key, sum(item.frame_sizes)), 0)
        if grown and grown > self._room_bytes:
            self.results[index] = self._quotas.error(self._entry)
            return
        is_new = self._machine.block(self._entry.number, item.block.key) is None
        if is_new and (full := self._quotas.state_error()):
            self.results[index] = full
            return
        self._room_bytes -= grown
        key = GroupKey(
            self._entry.number, self._entry.generation, item.block.key, self._opening.writer
        )
        try:
            group = None
            if item.parts > 1:
                group = self._groups.join(key, item.part, self._deadline_ms)
        except KvorumError as error:
            self.results[index] = error
            return
        write_id = new_write_id(self._owner) if group is None else group.write_id
        payload = Payload(
            PayloadId(write_id, item.part),
            item.parts,
            self._entry.number,
            item.block.key,
            is_named=False,
            epoch=self._epoch,
            deadline_ms=self._deadline_ms if group is None else group.deadline_ms,
            frame_sizes=tuple(item.frame_sizes),
            frame_crc32c=tuple(item.frame_crc32c),
            codec=item.codec,
        )
        self._staging[index] = _StagingItem(payload, group, key)

    def _growth(self, key: bytes, size_bytes: int) -> int:
        old = self._machine.block(self._entry.number, key)
        return size_bytes - (0 if old is None else old.size_bytes)

    def _condition(self, item: cache_pb2.PutItem) -> tuple[Condition, int]:
        condition = _CONDITIONS[self._opening.condition]
        if condition is Condition.IF_VERSION:
            return condition, item.if_group
        if condition is Condition.IF_ABSENT:
            manifest = self._machine.block(self._entry.number, item.block.key)
            if manifest and manifest_ops.is_expired(self._entry, manifest, self._machine.clock_ms):
                return Condition.IF_VERSION, manifest.version  # an expired block counts as absent
        return condition, 0

    async def write(self, frame: Frame[cache_pb2.PutRequest]) -> None:
        """Stage the payload of one validated message.

        Raises:
            DeadlineError: too few zones accepted it in time.
        """
        chunks, start = [], 0
        for chunk in frame.head.chunks:
            data = frame.payload[start : start + chunk.length]
            start += chunk.length
            if data.nbytes and chunk.item in self._at and chunk.item not in self.results:
                chunks.append(PayloadChunk(self._at[chunk.item], chunk.offset, data))
        if chunks:
            bad = await self.fanout.write(chunks)
            indices = list(self._staging)
            self.results.update({indices[at]: error for at, error in bad.items()})

    async def receive(self, put: ForwardedPut) -> None:
        """Stage the whole payload of a PUT that waits in the data process."""
        if self._room_bytes < QUOTA_MARGIN_BYTES:
            raise UnavailableError(
                "the quota is nearly used up; send the blocks in one call",
                field=error_fields.QUOTA_MARGIN,
            )
        starts = list(accumulate([item.size for item in put.items], initial=0))
        if self._staging:
            await self.fanout.receive(put.number, [starts[index] for index in self._staging])

    # Committing

    async def finish(self) -> None:
        """Wait for the zones, then commit the items that reached a quorum."""
        await self.fanout.wait_quorum()
        if any(staging.group is not None for staging in self._staging.values()):
            # A block counts only zones that hold all its parts, so wait for every zone.
            await self.fanout.wait_all(PARTS_S)
        items = {
            index: item
            for index in self._staging
            if index not in self.results and (item := self._staged(index)) is not None
        }
        # Another call may still complete a group that this one has not.
        complete = {*items, *(index for index, one in self._staging.items() if one.group is None)}
        with ExitStack() as reservations:
            for index, item in list(items.items()):
                grown = self._growth(item.key, item.size_bytes)
                try:
                    reservations.enter_context(self._quotas.reserve(self._entry, grown))
                except QuotaError as error:
                    self.results[index] = error
                    del items[index]
            if items:
                await self._commit(items)
        for index in complete:
            if is_refusal(self.results[index]):
                payload = self._staging[index].payload
                parts = range(payload.parts)
                self._context.discard_soon(payload.id._replace(part=part) for part in parts)
        if self._present:
            await self._check_present()

    def _staged(self, index: int) -> CommitItem | None:
        """Return an item's commit, or set its result and return None if there is none."""
        staging, at = self._staging[index], self._at[index]
        size = staging.payload.size_bytes
        if at not in self.fanout.digests:
            self.results[index] = InvalidArgumentError(
                "the item's payload is incomplete",
                field=f"open.items[{index}]",
                limit=f"{size} bytes",
            )
            return None
        zones = self.fanout.zones(at)
        if zones.bit_count() < self._context.zones_min:
            self.results[index] = self._quorum_error(index, zones)
            return None
        part = StagedPart(self.fanout.digests[at], size, zones)
        if staging.group is None:
            return self._item(index, staging, [part], zones)
        staging.group.parts[staging.payload.id.part] = part
        if len(staging.group.parts) < staging.payload.parts:
            self.results[index] = Stored(cache_pb2.PUT_OUTCOME_STAGED)
            return None
        self._groups.end(staging.key, staging.group)
        parts = [staging.group.parts[number] for number in range(staging.payload.parts)]
        return self._item(index, staging, parts, staging.group.zones)

    def _item(
        self, index: int, staging: _StagingItem, parts: Sequence[StagedPart], zones: int
    ) -> CommitItem:
        item = self._opening.items[index]
        condition, if_version = self._condition(item)
        return CommitItem(
            namespace=self._entry.number,
            key=item.block.key,
            condition=condition,
            if_version=if_version,
            digest=block_digest([part.digest for part in parts]),
            size_bytes=sum(part.size_bytes for part in parts),
            parts=len(parts),
            zones=zones,
            slot=item.block.slot,
            generation=self._entry.generation,
            group=group_of(self._owner),
            write_id=staging.payload.id.write_id,
        )

    def _quorum_error(self, index: int, zones: int) -> KvorumError:
        error = self.fanout.error(self._at[index])
        if error.retryable:
            return error
        return UnavailableError(
            f"only {zones.bit_count()} zones hold the payload: {error.message}",
            field=f"open.items[{index}]",
            limit=f"{self._context.zones_min} zones",
        )

    async def _commit(self, items: dict[int, CommitItem]) -> None:
        group, write = self._context.group, self._write
        until_ms = min(self._staging[index].payload.deadline_ms for index in items)

        async def attempt(waiting: Sequence[int], left_s: float) -> list[ItemResult]:
            rows = waiting if write is None else range(max(waiting) + 1)
            body = encode_commit(self._epoch, [items.get(index, _PLACEHOLDER) for index in rows])
            result = await group.submit(Kind.COMMIT, body, left_s, until_ms=until_ms, write=write)
            results = dict(zip(rows, manifest_ops.item_results(result, len(rows)), strict=True))
            return [results[index] for index in waiting]

        slots = {index: item.slot for index, item in items.items()}
        end = self._end - (self._end - time.monotonic()) * (1 - COMMIT_SHARE)
        item_results = await manifest_ops.submit_items(
            self._context, slots, attempt, end, once=write is not None
        )
        for index, item_result in item_results.items():
            if isinstance(item_result, KvorumError):
                self.results[index] = item_result
                continue
            item = items[index]
            self.results[index] = self._result(index, item_result)
            if item_result.outcome is Outcome.OK and item.parts == 1:
                gained = ConfirmItem(item.namespace, item.key, item_result.version, 0)
                self.confirmed.append((gained, self._at[index]))

    def _result(self, index: int, item_result: ItemResult) -> Stored | KvorumError:
        if item_result.outcome is Outcome.OK:
            return Stored(cache_pb2.PUT_OUTCOME_STORED, item_result.version, item_result.zones)
        if_absent = _CONDITIONS[self._opening.condition] is Condition.IF_ABSENT
        is_condition = item_result.outcome is Outcome.CONDITION and bool(item_result.version)
        if item_result.outcome is Outcome.ALREADY_STORED or (if_absent and is_condition):
            return Stored(
                cache_pb2.PUT_OUTCOME_ALREADY_STORED, item_result.version, item_result.zones
            )
        return manifest_ops.item_error(item_result, f"open.items[{index}]")

    async def _check_present(self) -> None:
        """Confirm, after a read barrier, that the blocks skipped as present still are."""
        try:
            await self._context.group.barrier(max(self._end - time.monotonic(), 0.001))
        except KvorumError as error:
            self.results.update(dict.fromkeys(self._present, error))
            return
        for index in self._present:
            block = self._opening.items[index].block
            found = manifest_ops.find(self._machine, self._entry, block.key)
            if not self._context.serves_reads(block.slot, is_mapped=True):
                self.results[index] = not_owned(index)
            elif isinstance(found, Manifest):
                self.results[index] = Stored(
                    cache_pb2.PUT_OUTCOME_ALREADY_STORED, found.version, found.zones
                )
            else:
                self.results[index] = UnavailableError(
                    "the block was removed during the store", field=f"open.items[{index}]"
                )

    def late_confirmations(self) -> list[ConfirmItem]:
        """Return the confirmations for the zones that finished after the commit was proposed."""
        gained = []
        for item, at in self.confirmed:
            stored = self.results[list(self._staging)[at]]
            known = stored.zones if isinstance(stored, Stored) else 0
            if more := self.fanout.zones(at) & ~known:
                gained.append(item._replace(gained=more))
        return gained

    def close(self) -> None:
        """Abort unfinished staging and remove its parts from their groups."""
        self.fanout.close()
        for index, staging in self._staging.items():
            if staging.group is not None and staging.payload.id.part not in staging.group.parts:
                self._groups.leave(staging.key, staging.group, staging.payload.id.part)
            self.results.setdefault(
                index, UnavailableError("the store was aborted", field=f"open.items[{index}]")
            )
