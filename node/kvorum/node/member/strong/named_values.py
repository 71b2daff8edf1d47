"""Strong-tier named values: small ones inline in the shard's log, large ones as payloads.

A large value follows the rules for blocks. It is durable in two zones before a `PUT_NAMED`
references it, the command's deadline is no later than the payload's, and it is collected when
`may_collect_named` allows.

A write that shrinks a value frees space, so a full disk takes it like a delete.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

from kvorum.consensus.machines.change_feed import Change
from kvorum.consensus.machines.command import Kind, Outcome, Result
from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.commands import Condition, NamedDelete, NamedPut
from kvorum.consensus.machines.shard.manifests import Manifest, manifest_of
from kvorum.consensus.machines.shard.named_values import (
    INLINE_BYTES_MAX,
    NAMED_BYTES_MAX,
    NAMED_MAX,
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
    ArenaFullError,
    InternalError,
    KvorumError,
    NotOwnerError,
    QuotaError,
    TooLargeError,
    UnavailableError,
)
from kvorum.node.control.cluster.group import ChangeNotifier, KeepaliveTimer
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.fanout import Fanout, PayloadChunk
from kvorum.node.member.strong.get import PayloadReader
from kvorum.node.member.strong.manifest_ops import batch_error, submit, write_of
from kvorum.node.member.strong.owned_blocks import new_write_id
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.put import STAGE_MS, is_refusal
from kvorum.node.member.strong.quotas import StrongQuotas

_FRAME_BYTES: Final = limits.FRAME_BYTES

CHANGES_MAX: Final = 256
"""Changes per watch update."""
STAGE_SHARE: Final = 0.6
"""Share of a write's timeout that staging may use."""
_FREEING_S: Final = 2.0
"""How long a write that shrinks a value waits for the space of the versions before it."""
_FREEING_POLL_S: Final = 0.1


class StagedValue(NamedTuple):
    """A durable value's reference, and the latest log time at which it may be committed."""

    reference: Reference
    until_ms: int


async def stage_value(
    context: StrongContext, namespace: int, name: str, value: memoryview, deadline_s: float
) -> StagedValue:
    """Make a value durable in a quorum of zones. It must not change until this returns.

    Raises:
        TooLargeError: the value is empty or larger than 64 MiB.
        KvorumError: too few zones accepted it in time; the write has no effect.
    """
    if not 1 <= value.nbytes <= NAMED_SIZE_MAX:
        raise TooLargeError(
            f"value size {value.nbytes} bytes is out of range",
            field="value",
            limit=f"1 to {NAMED_SIZE_MAX} bytes",
        )
    pieces = [value[at : at + _FRAME_BYTES] for at in range(0, value.nbytes, _FRAME_BYTES)]
    until_ms = context.group.now_ms + STAGE_MS
    payload = Payload(
        PayloadId(new_write_id(), 0),
        1,
        namespace,
        name.encode(),
        is_named=True,
        epoch=context.ownership.epoch,
        deadline_ms=until_ms,
        frame_sizes=tuple(piece.nbytes for piece in pieces),
        frame_crc32c=tuple(crc32c(piece) for piece in pieces),
    )
    fanout = Fanout(context, [payload], time.monotonic() + deadline_s)
    try:
        for number, piece in enumerate(pieces):
            bad = await fanout.write([PayloadChunk(0, number * _FRAME_BYTES, piece)])
            if bad:
                raise bad[0]
        await fanout.wait_quorum()
        zones = fanout.zones(0)
        if zones.bit_count() < context.zones_min:
            raise fanout.error(0)
    except KvorumError:
        context.discard_soon([payload.id])
        raise
    finally:
        fanout.close()
    reference = Reference(payload.id.write_id, fanout.digests[0], value.nbytes, zones)
    return StagedValue(reference, until_ms)


def as_manifest(value: NamedValue, reference: Reference) -> Manifest:
    """Return a manifest through which `PayloadReader` can read a value's payload."""
    return Manifest(
        value.version, reference.digest, reference.size_bytes, 1, reference.zones, value.slot,
        value.generation, 0, reference.write_id, 0,
    )  # fmt: skip


def named_payload(kind: int, record: bytes) -> Manifest | None:
    """Return the manifest for a `BLOCK` or `NAMED` record, or None if it has no payload."""
    if kind == BLOCK:
        manifest = manifest_of(record)
        return None if manifest.deleted else manifest
    value = named_of(record)
    reference = value.reference
    return None if reference is None else as_manifest(value, reference)


class ValueName(NamedTuple):
    """Identifies a named value in the strong namespace `entry`, and optionally a write of it."""

    entry: NamespaceEntry
    name: str
    slot: int
    write_id: str = ""


class WriteResult(NamedTuple):
    """Whether a write was applied, and the current version."""

    applied: bool
    version: int


class WatchUpdate(NamedTuple):
    """The changes up to `revision`. `missed` means that earlier ones are no longer available."""

    changes: Sequence[Change]
    revision: int
    missed: bool = False


class NamedValueStore:
    """Reads, writes and watches the named values of this node's shard."""

    def __init__(self, context: StrongContext, reader: PayloadReader, quotas: StrongQuotas) -> None:
        self._context = context
        self._quotas = quotas
        self._reader = reader
        self._changes = ChangeNotifier(context.group)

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
            name: the value to write.
            value: at most 64 MiB; must not change until this returns.
            when: the condition, and the expected version if it needs one.
            ttl_ms: lifetime in log time; 0 for no expiry.
            left_s: the timeout.

        Raises:
            OutcomeUnknownError: it may have been applied.
            KvorumError: it was not applied.
        """
        end = time.monotonic() + left_s
        await self._quotas.refresh(name.entry, left_s * STAGE_SHARE)
        old = self._context.group.machine.value(name.entry.number, name.name)
        grown = value.nbytes + (len(name.name.encode()) if old is None else -old.size_bytes)
        if old is not None and when[0] is Condition.IF_ABSENT:
            grown = 0  # it will fail its condition instead
        is_inline = value.nbytes <= INLINE_BYTES_MAX
        adds_state = old is None or (is_inline and value.nbytes > len(old.data) and grown != 0)
        if adds_state and (full := self._quotas.state_error()):
            raise full
        with self._quotas.reserve(name.entry, grown):
            return await self._put(name, value, when, ttl_ms, end - time.monotonic())

    async def _put(
        self,
        name: ValueName,
        value: memoryview,
        when: tuple[Condition, int],
        ttl_ms: int,
        left_s: float,
    ) -> WriteResult:
        until_ms, write = None, write_of(name.entry, name.write_id)
        epoch = self._context.ownership.epoch
        old = self._context.group.machine.value(name.entry.number, name.name)
        shrinks = old is not None and value.nbytes < old.size_bytes
        data: bytes | Reference = b""
        if value.nbytes <= INLINE_BYTES_MAX:
            data = bytes(value)
        else:
            share_s = left_s * STAGE_SHARE
            data, until_ms = await self._stage(name, value, share_s, shrinks=shrinks)
            left_s -= share_s
        entry = name.entry
        body = NamedPut(
            epoch, entry.number, entry.generation, name.slot, name.name, data, *when, ttl_ms
        ).encode()
        command = Kind.PUT_NAMED, body
        refused = [PayloadId(data.write_id, 0)] if isinstance(data, Reference) else []
        try:
            result = await submit(self._context, command, name.slot, left_s, until_ms, write=write)
        except KvorumError as error:
            self._context.discard_soon(refused if is_refusal(error) else ())
            raise
        if result.outcome is not Outcome.OK:
            self._context.discard_soon(refused)
        written = _write_result(result)
        # A retry has the result of its first attempt, which may be older than `old`.
        if old is not None and shrinks and written.applied and written.version > old.version:
            self._free_replaced(old)
        return written

    async def _stage(
        self, name: ValueName, value: memoryview, left_s: float, *, shrinks: bool
    ) -> StagedValue:
        end = time.monotonic() + left_s
        retries_end = time.monotonic() + min(_FREEING_S, left_s * STAGE_SHARE)
        while True:
            try:
                left_s = end - time.monotonic()
                return await stage_value(self._context, name.entry.number, name.name, value, left_s)
            except ArenaFullError:
                if not shrinks or time.monotonic() >= retries_end:
                    raise
            await asyncio.sleep(_FREEING_POLL_S)

    def _free_replaced(self, old: NamedValue) -> None:
        """Remove a replaced payload before its deadline, if the next write needs its space."""
        reference = old.reference
        if reference is not None and self._context.store.is_short_of(reference.size_bytes):
            self._context.discard_soon([PayloadId(reference.write_id, 0)])

    def replaces_larger(self, payload: Payload) -> bool:
        """Return whether a payload is that of a write which shrinks a value."""
        if not payload.is_named:
            return False
        name = payload.key.decode(errors="replace")
        return self._context.group.machine.would_shrink(payload.namespace, name, payload.size_bytes)

    async def delete(self, name: ValueName, if_version: int, left_s: float) -> WriteResult:
        """Delete a value if it has `if_version`, or unconditionally if that is 0.

        Raises:
            OutcomeUnknownError: it may have been applied.
            KvorumError: it was not applied.
        """
        condition = Condition.IF_VERSION if if_version else Condition.OVERWRITE
        epoch = self._context.ownership.epoch
        body = NamedDelete(
            epoch, name.entry.number, name.slot, name.name, condition, if_version
        ).encode()
        command, write = (Kind.DELETE_NAMED, body), write_of(name.entry, name.write_id)
        return _write_result(await submit(self._context, command, name.slot, left_s, write=write))

    def find(self, name: ValueName) -> NamedValue | None:
        """Return this replica's value, which is linearizable right after a read barrier.

        Raises:
            NotOwnerError: another shard owns the slot.
            UnavailableError: the shard's slot ownership is not initialized.
        """
        machine = self._context.group.machine
        if not self._context.slot_ownership.serves_reads(name.slot):
            raise NotOwnerError("the name's slot belongs to another shard", field="ref.name")
        key = named_key(name.entry.number, name.name)
        return machine.named.find(key, machine.clock_ms)

    async def load(self, value: NamedValue, left_s: float) -> bytes:
        """Return a value's bytes.

        Raises:
            KvorumError: no zone provided an intact copy in time.
        """
        if (reference := value.reference) is None:
            return value.data
        end, data = time.monotonic() + left_s, bytearray()
        async with aclosing(self._reader.read(as_manifest(value, reference), 0, end)) as pieces:
            async for piece in pieces:
                if not isinstance(piece, Payload):
                    data += piece
        return bytes(data)

    def page(
        self, entry: NamespaceEntry, prefix: str, after: str, count: int
    ) -> tuple[list[tuple[str, NamedValue]], int]:
        """Return a page of (name, value) pairs and the revision at which it was read."""
        machine = self._context.group.machine
        found = machine.named.page(
            named_key(entry.number, prefix),
            named_key(entry.number, after) if after else b"",
            count,
            machine.clock_ms,
            machine.slot_ownership.serves_reads,
        )
        return [(key[4:].decode(), value) for key, value in found], machine.revision

    async def watch(
        self, entry: NamespaceEntry, prefix: str, after: int
    ) -> AsyncIterator[WatchUpdate]:
        """Yield the changes after a revision (0 for now), and an empty update when idle."""
        start = named_key(entry.number, prefix)
        revision = after or self._context.group.machine.revision
        keepalive = KeepaliveTimer()
        async for machine in self._changes.changes():
            while True:
                changes = machine.feed.since(revision, CHANGES_MAX, start)
                if changes is None:
                    revision = machine.revision
                    yield WatchUpdate((), revision, missed=True)
                    break
                more = len(changes) >= CHANGES_MAX
                revision = changes[-1].revision if more else max(revision, machine.revision)
                named = [one for one in changes if one.kind == NAMED]
                if keepalive.is_due(has_changes=bool(named)):
                    yield WatchUpdate(named, revision)
                if not more:
                    break


def decode_change(change: Change) -> tuple[str, NamedValue | None]:
    """Decode a change into the name and the new value, which is None for a delete."""
    value = named_of(change.value) if change.value else None
    return change.name[4:].decode(), value


def _write_result(result: Result) -> WriteResult:
    match result.outcome:
        case Outcome.OK:
            return WriteResult(applied=True, version=Reader(result.body).u64())
        case Outcome.CONDITION | Outcome.NOT_FOUND:
            return WriteResult(applied=False, version=Reader(result.body).u64())
        case Outcome.NOT_OWNER:
            raise NotOwnerError("the name's slot belongs to another shard", field="ref.name")
        case Outcome.STALE_GENERATION:
            raise UnavailableError(
                "the namespace was invalidated during the write",
                field="ref.namespace",
                retry_after_s=0.5,
            )
        case Outcome.CAPACITY:
            raise QuotaError(
                "the shard has reached its limit of named values",
                field="ref.name",
                limit=f"{NAMED_MAX} values of {NAMED_BYTES_MAX} bytes in total",
                hint="delete named values, or add a shard",
            )
        case Outcome.FORBIDDEN:
            raise InternalError("a named value was submitted before enough zones held it")
        case other:
            raise batch_error(other)
