"""Naming: reads and writes of named values, in the log or beside it, through the shard's group.

Values: large named values as payloads, staged before a `PUT_NAMED` refers to them.

The rules are those of blocks: durable in two zones before the command that names the write id,
whose deadline lies no later than the payload's; collected when `may_collect_named` says so.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from kvorum.consensus.machines import Change, Kind, NamespaceEntry, Outcome, Result
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.commands import Condition, NamedDelete, NamedPut
from kvorum.consensus.machines.shard.manifests import Manifest, manifest_of
from kvorum.consensus.machines.shard.named_values import (
    INLINE_BYTES_MAX,
    NAMED_SIZE_MAX,
    NamedValue,
    Reference,
    named_key,
    named_of,
)
from kvorum.consensus.machines.shard.slot_export import BLOCK, NAMED
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    InternalError,
    NotOwnerError,
    OverloadedError,
    TooLargeError,
    UnavailableError,
)
from kvorum.node.groups.group import ChangeNotifier, KeepaliveTimer
from kvorum.node.strong.context import StrongContext
from kvorum.node.strong.fanout import Fanout, PayloadChunk
from kvorum.node.strong.get import PayloadReader
from kvorum.node.strong.manifest_ops import batch_error, submit
from kvorum.node.strong.payload import Payload, PayloadId
from kvorum.node.strong.put import STAGE_MS, new_write_id

_FRAME_BYTES: Final = limits.FRAME_BYTES

CHANGES_MAX: Final = 256
"""Changes in one message of a watch."""
STAGE_SHARE: Final = 0.6
"""Share of a write's time that staging may take."""


class StagedValue(NamedTuple):
    """A value that is durable in enough zones.

    Attributes:
        reference: what a `PUT_NAMED` has in its place.
        until_ms: the latest deadline, by the log's clock, that the command may carry.
    """

    reference: Reference
    until_ms: int


async def stage_value(
    ground: StrongContext, namespace: int, name: str, value: memoryview, deadline_s: float
) -> StagedValue:
    """Stage a value in as many zones as must hold it.

    Args:
        ground: what the tier stands on.
        namespace: number of the namespace.
        name: of the value.
        value: 1 byte to 64 MiB; nobody may change it until this returns.
        deadline_s: seconds from now.

    Raises:
        TooLargeError: the value is empty or over 64 MiB.
        KvorumError: too few zones took it in time; nothing refers to it, so it took no effect.
    """
    if not 1 <= value.nbytes <= NAMED_SIZE_MAX:
        raise TooLargeError(
            f"a value of {value.nbytes} bytes", field="value", limit=f"1 to {NAMED_SIZE_MAX} bytes"
        )
    pieces = [value[at : at + _FRAME_BYTES] for at in range(0, value.nbytes, _FRAME_BYTES)]
    until_ms = ground.group.now_ms + STAGE_MS
    payload = Payload(
        PayloadId(new_write_id(), 0),
        1,
        namespace,
        name.encode(),
        is_named=True,
        epoch=ground.ownership.epoch,
        deadline_ms=until_ms,
        frame_sizes=tuple(piece.nbytes for piece in pieces),
        frame_crc32c=tuple(crc32c(piece) for piece in pieces),
    )
    fanout = Fanout(ground, [payload], time.monotonic() + deadline_s)
    try:
        for number, piece in enumerate(pieces):
            bad = await fanout.take([PayloadChunk(0, number * _FRAME_BYTES, piece)])
            if bad:
                raise bad[0]
        await fanout.settle()
        zones = fanout.zones(0)
        if zones.bit_count() < ground.zones_min:
            raise fanout.error(0)
    finally:
        fanout.close()
    reference = Reference(payload.id.write_id, fanout.digests[0], value.nbytes, zones)
    return StagedValue(reference, until_ms)


async def load_value(source: PayloadReader, value: NamedValue, deadline_s: float) -> bytes:
    """Return the bytes that a named value refers to, every one of them verified.

    Args:
        source: reads payloads.
        value: a value whose data is a reference.
        deadline_s: seconds from now.

    Raises:
        InternalError: its data is no reference.
        ChecksumError: what came is damaged.
        KvorumError: no zone that holds it could hand it out.
    """
    reference = value.reference
    if reference is None:
        raise InternalError("the value is no reference")
    manifest = as_manifest(value, reference)
    end, data = time.monotonic() + deadline_s, bytearray()
    async with aclosing(source.read(manifest, 0, end)) as pieces:
        async for piece in pieces:
            if not isinstance(piece, Payload):
                data += piece
    return bytes(data)


def as_manifest(value: NamedValue, reference: Reference) -> Manifest:
    """Return a manifest that names a value's payload, to read it by."""
    return Manifest(
        value.version, reference.digest, reference.size_bytes, 1, reference.zones, value.slot,
        value.generation, 0, reference.write_id, 0,
    )  # fmt: skip


def named_payload(kind: int, record: bytes) -> Manifest | None:
    """Return what names the payload of an entry; None if it has none.

    Args:
        kind: `BLOCK` or `NAMED` of `kvorum.consensus.machines.shard.slot_export`.
        record: of the entry.
    """
    if kind == BLOCK:
        manifest = manifest_of(record)
        return None if manifest.deleted else manifest
    value = named_of(record)
    reference = value.reference
    return None if reference is None else as_manifest(value, reference)


class ValueName(NamedTuple):
    """Which value.

    Attributes:
        entry: its namespace, of the strong tier.
        name: its name.
        slot: its slot.
    """

    entry: NamespaceEntry
    name: str
    slot: int


class WriteResult(NamedTuple):
    """What became of a write: whether it took effect, and the version that is there now."""

    applied: bool
    version: int


class WatchUpdate(NamedTuple):
    """A step of a watch: changes of values, up to which revision, and whether some were missed."""

    changes: Sequence[Change]
    revision: int
    missed: bool = False


class NamedValueStore:
    """The named values of one node's shard.

    Args:
        ground: what the strong tier stands on.
        source: reads payloads.
    """

    def __init__(self, ground: StrongContext, source: PayloadReader) -> None:
        self._ground = ground
        self._source = source
        self._changes = ChangeNotifier(ground.group)

    async def put(
        self,
        name: ValueName,
        value: memoryview,
        when: tuple[Condition, int],
        ttl_ms: int,
        left_s: float,
    ) -> WriteResult:
        """Write a value.

        Args:
            name: which.
            value: its bytes, at most 64 MiB; nobody may change them until this returns.
            when: the condition, and the version that it may name.
            ttl_ms: milliseconds of the log's clock after which it ends; 0 for never.
            left_s: seconds that it may take.

        Raises:
            OutcomeUnknownError: it may have taken effect.
            KvorumError: it took no effect.
        """
        until_ms = None
        epoch = self._ground.ownership.epoch
        data: bytes | Reference = b""
        if value.nbytes <= INLINE_BYTES_MAX:
            data = bytes(value)
        else:
            number, share_s = name.entry.number, left_s * STAGE_SHARE
            data, until_ms = await stage_value(self._ground, number, name.name, value, share_s)
            left_s -= share_s
        entry = name.entry
        body = NamedPut(
            epoch, entry.number, entry.generation, name.slot, name.name, data, *when, ttl_ms
        ).encode()
        what = Kind.PUT_NAMED, body
        return _written(await submit(self._ground, what, name.slot, left_s, until_ms))

    async def delete(self, name: ValueName, if_version: int, left_s: float) -> WriteResult:
        """Delete a value, at a version unless that is 0.

        Raises:
            OutcomeUnknownError: it may have taken effect.
            KvorumError: it took no effect.
        """
        condition = Condition.IF_VERSION if if_version else Condition.OVERWRITE
        epoch = self._ground.ownership.epoch
        body = NamedDelete(
            epoch, name.entry.number, name.slot, name.name, condition, if_version
        ).encode()
        return _written(await submit(self._ground, (Kind.DELETE_NAMED, body), name.slot, left_s))

    def find(self, name: ValueName) -> NamedValue | None:
        """Return a value as this replica has it; right behind a barrier it is linearizable.

        Raises:
            NotOwnerError: another shard owns the slot.
            UnavailableError: the group does not know yet what it owns.
        """
        machine = self._ground.group.machine
        if not self._ground.territory.answers(name.slot):
            raise NotOwnerError("another shard owns the name's slot", field="ref.name")
        key = named_key(name.entry.number, name.name)
        return machine.named.find(key, machine.clock_ms)

    async def load(self, value: NamedValue, left_s: float) -> bytes:
        """Return the bytes of a value.

        Raises:
            KvorumError: no zone could hand them out, undamaged and in time.
        """
        return await load_value(self._source, value, left_s) if value.is_reference else value.data

    def page(
        self, entry: NamespaceEntry, prefix: str, after: str, count: int
    ) -> tuple[list[tuple[str, NamedValue]], int]:
        """Return a page of values with their names, and the revision that it is of."""
        machine = self._ground.group.machine
        found = machine.named.page(
            named_key(entry.number, prefix),
            named_key(entry.number, after) if after else b"",
            count,
            machine.clock_ms,
            machine.territory.answers,
        )
        return [(key[4:].decode(), value) for key, value in found], machine.revision

    async def watch(
        self, entry: NamespaceEntry, prefix: str, after: int
    ) -> AsyncIterator[WatchUpdate]:
        """Yield what happens after a revision, 0 for now, without an end; nothing each second."""
        start = named_key(entry.number, prefix)
        revision = after or self._ground.group.machine.revision
        pace = KeepaliveTimer()
        async for machine in self._changes.rounds():
            while True:
                changes = machine.feed.since(revision, CHANGES_MAX, start)
                if changes is None:
                    revision = machine.revision
                    yield WatchUpdate((), revision, missed=True)
                    break
                more = len(changes) >= CHANGES_MAX
                revision = changes[-1].revision if more else max(revision, machine.revision)
                named = [one for one in changes if one.kind == NAMED]
                if pace.is_due(has_news=bool(named)):
                    yield WatchUpdate(named, revision)
                if not more:
                    break


def size_of(value: NamedValue) -> int:
    """Return the bytes of a value."""
    reference = value.reference
    return len(value.data) if reference is None else reference.size_bytes


def changed(change: Change) -> tuple[str, NamedValue | None]:
    """Return the name of a change's value, and the value; None if it is gone."""
    value = named_of(change.value) if change.value else None
    return change.name[4:].decode(), value


def _written(result: Result) -> WriteResult:
    match result.outcome:
        case Outcome.OK:
            return WriteResult(applied=True, version=Reader(result.body).u64())
        case Outcome.CONDITION | Outcome.NOT_FOUND:
            return WriteResult(applied=False, version=Reader(result.body).u64())
        case Outcome.NOT_OWNER:
            raise NotOwnerError("another shard owns the name's slot", field="ref.name")
        case Outcome.STALE_GENERATION:
            raise UnavailableError(
                "the namespace was invalidated meanwhile", field="ref.namespace", retry_after_s=0.5
            )
        case Outcome.CAPACITY:
            raise OverloadedError("the shard has as many named values as it may", field="ref.name")
        case Outcome.FORBIDDEN:
            raise InternalError("a value was committed that too few zones hold")
        case other:
            raise batch_error(other)
