"""`NamedService`: small mutable values addressed by name.

On the strong tier they are versioned and stored by `NamedValueStore`. On the eventual tier a value
is a block whose key is derived from its name, so it is verified, evicted, tiered and replicated
like any block, and of two concurrent writes the one with the later hybrid timestamp wins.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.commands import Condition, slot_bits
from kvorum.consensus.machines.shard.named_values import NAME_BYTES_MAX, NAMED_SIZE_MAX
from kvorum.core import limits
from kvorum.core.checksum import crc32c, verify
from kvorum.core.errors import (
    ChecksumError,
    FingerprintError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
    TooLargeError,
    UnavailableError,
)
from kvorum.core.keys import named_block_key, named_slot, slot_of
from kvorum.core.validation import check_name, check_range
from kvorum.node.control.cluster.slot_map import ServedSlots
from kvorum.node.control.rpc.interceptor import Context, WatchStreams, remaining_s, send_update
from kvorum.node.control.rpc.proto_conversion import not_opened
from kvorum.node.engine.events.base import Condition as WriteCondition
from kvorum.node.engine.events.base import Miss, NamespaceId, NamespaceRecord, WriteItem
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    CorruptPart,
    Delete,
    EndRead,
    Touch,
    WriteSpan,
)
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.service.creations import CreationCheck
from kvorum.node.member.strong.named_values import (
    ValueName,
    WatchUpdate,
    WriteResult,
    decode_change,
)
from kvorum.node.member.strong.tier import StrongHost
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.tenancy import STRONG
from kvorum.v1 import common_pb2, named_pb2, named_pb2_grpc

_ROOT: Final = bytes(limits.KEY_BYTES)
_MARK: Final = b"\0"
"""Prefix of every value, because a value may be empty but a block may not."""
PAGE_MAX: Final = 1_000
BUFFERED_BYTES_MAX: Final = NAMED_SIZE_MAX
"""Total size of the values buffered by concurrent calls."""
WATCHES_MAX: Final = 1_024
_TTL_MS_MAX: Final = 2**62
_PIECE_BYTES: Final = limits.FRAME_BYTES
_ALL_SLOTS: Final = slot_bits(range(limits.SLOTS))


class TimestampedValue(NamedTuple):
    """A value and the hybrid timestamp of its write."""

    value: bytes
    version: int


class LastWriterValues:
    """Reads and writes eventual-tier named values on this node."""

    def __init__(self, driver: EngineClient, served_slots: ServedSlots) -> None:
        self._driver = driver
        self._served_slots = served_slots

    async def put(self, record: NamespaceRecord, name: str, value: memoryview) -> int:
        """Write a value and return its version, or 0 if it is already superseded.

        Raises:
            KvorumError: there is no room, or the namespace rejects the block.
        """
        key = self._key(record, name)
        size, checksum = len(_MARK) + len(value), crc32c(value, crc32c(_MARK))
        item = WriteItem(key, _ROOT, 0, slot_of(key), 0, 1, (size,), (checksum,))
        # A unique writer name makes rewriting the same bytes a new write with a new timestamp.
        event = BeginWriteBatch(
            record.id,
            record.fingerprint.digest(),
            secrets.token_hex(8),
            WriteCondition.OVERWRITE,
            [item],
        )
        grant_id, (span,) = await self._driver.apply(event)
        if isinstance(span, FingerprintError):
            raise FingerprintError(
                f"eventual namespace {record.id.name!r} cannot hold named values: {span.message}",
                field="ref.namespace",
                hint="use a strong namespace, or a fingerprint with layout 'opaque'",
            )
        if isinstance(span, KvorumError):
            raise span
        if not isinstance(span, WriteSpan):
            raise InternalError("the engine reported a new named value as already stored")
        try:
            target = self._driver.span(span.offset, span.size)
            target[: len(_MARK)], target[len(_MARK) :] = _MARK, value
        except BaseException:
            self._driver.post(AbortWriteBatch(grant_id))
            raise
        (reply,) = await self._driver.apply(CommitWriteBatch(grant_id, (0,)))
        if isinstance(reply, KvorumError):
            raise reply
        found = await self._driver.snapshot(record.id, key)
        if isinstance(found, Miss):
            return 0
        self._driver.post(EndRead(found.grant_id))
        return found.block.clock if found.block.group == reply.group else 0

    async def get(
        self, record: NamespaceRecord, name: str, reserve: Callable[[int], None]
    ) -> TimestampedValue | None:
        """Return the local copy of a value, or None.

        `reserve` is called with the value's size before it is copied.

        Raises:
            ChecksumError: the copy is corrupt; another zone may have an intact one.
            KvorumError: the engine rejected the read.
        """
        key = self._key(record, name)
        found = await self._driver.snapshot(record.id, key)
        if isinstance(found, Miss):
            return None
        try:
            (extent,) = found.extents
            reserve(extent.size - len(_MARK))
            data = self._driver.view(extent)
            try:
                verify(data, extent.frame_sizes, extent.frame_crc32c)
            except ChecksumError:
                block = found.block
                self._driver.post(CorruptPart(record.id, key, 0, block.group, extent.offset))
                raise
            self._driver.post(Touch(record.id, record.fingerprint.digest(), (key,), 0))
            return TimestampedValue(bytes(data[len(_MARK) :]), found.block.clock)
        finally:
            self._driver.post(EndRead(found.grant_id))

    async def delete(self, record: NamespaceRecord, name: str) -> bool:
        """Delete a value in all zones; return whether this node had it."""
        key = self._key(record, name)
        event = Delete(record.id, record.fingerprint.digest(), (key,), (slot_of(key),))
        return any(await self._driver.apply(event))

    def _key(self, record: NamespaceRecord, name: str) -> bytes:
        """Return the block key for a name, if this node can serve it."""
        if record.policy.at_writer:
            raise InvalidArgumentError(
                f"namespace {record.id.name!r} has locality 'writer' or 'local', which does not "
                "support named values",
                field="ref.namespace",
                hint="use a namespace with locality 'spread'",
            )
        key = named_block_key(record.id.name, name)
        if not self._served_slots.serves(slot_of(key)):
            raise NotOwnerError(
                f"named value {name!r:.100} belongs to another shard",
                field="ref.name",
                hint="refresh the cluster map",
            )
        return key


class NamedService(named_pb2_grpc.NamedServiceServicer):
    """Handlers of `NamedService`."""

    def __init__(self, node: ServiceContext, host: StrongHost) -> None:
        self._node = node
        self._host = host
        self._buffered_bytes = 0
        self._watches = WatchStreams("watches", WATCHES_MAX)
        self._eventual = LastWriterValues(node.driver, node.served_slots)
        self._creations = CreationCheck(node)

    def end(self) -> None:
        """Close all watch streams."""
        self._watches.close()

    async def PutNamed(
        self, requests: AsyncIterator[named_pb2.PutNamedRequest], context: Context
    ) -> named_pb2.PutNamedResponse:
        """Write a value, if its condition holds."""
        first = await anext(aiter(requests), None)
        if first is None or not first.HasField("open"):
            raise not_opened("a write")
        opening = first.open
        target = await self._target(opening.context, opening.ref, context)
        when = _condition(opening)
        check_range(opening.ttl_ms, 0, _TTL_MS_MAX, "open.ttl_ms")
        if opening.size_bytes > NAMED_SIZE_MAX:
            raise TooLargeError(
                f"value is too large: {opening.size_bytes} bytes",
                field="open.size_bytes",
                limit=f"{NAMED_SIZE_MAX} bytes",
            )
        self._node.lifecycle.require_serving()
        self._reserve(opening.size_bytes)
        try:
            if isinstance(target, NamespaceRecord):
                _check_eventual_options(opening)
            value = memoryview(await _receive_value(first.data, requests, opening))
            if isinstance(target, NamespaceRecord):
                version = await self._eventual.put(target, opening.ref.name, value)
                written = WriteResult(applied=True, version=version)
            else:
                written = await self._host.tier.named_values.put(
                    target._replace(write_id=opening.write_id),
                    value,
                    when,
                    opening.ttl_ms,
                    remaining_s(),
                )
        finally:
            self._buffered_bytes -= opening.size_bytes
        return named_pb2.PutNamedResponse(
            answerer=self._answerer(), applied=written.applied, version=written.version
        )

    async def GetNamed(  # type: ignore[override]  # uses context.write
        self, request: named_pb2.GetNamedRequest, context: Context
    ) -> None:
        """Read a value."""
        target = await self._target(request.context, request.ref, context)
        if isinstance(target, NamespaceRecord):
            await self._get_eventual(target, request.ref.name, context)
            return
        tier = self._host.tier
        slots = (target.slot,) if self._node.owns(target.slot) else ()
        staleness_ms = await tier.prepare_read(request.consistency, remaining_s(), slots)
        found = tier.named_values.find(target)
        answerer = self._answerer(staleness_ms)
        if found is None:
            if staleness_ms is None:
                await self._creations.confirm(target.entry)
            await context.write(named_pb2.GetNamedResponse(answerer=answerer))
            return
        size = found.size_bytes
        self._reserve(size)
        try:
            value = memoryview(await tier.named_values.load(found, remaining_s()))
            await _send(value, found.version, answerer, context)
        finally:
            self._buffered_bytes -= size

    async def _get_eventual(self, record: NamespaceRecord, name: str, context: Context) -> None:
        reserved = 0

        def reserve(size: int) -> None:
            nonlocal reserved
            self._reserve(size)
            reserved = size

        try:
            found = await self._eventual.get(record, name, reserve)
            if found is None:
                await context.write(named_pb2.GetNamedResponse(answerer=self._answerer()))
            else:
                await _send(memoryview(found.value), found.version, self._answerer(), context)
        finally:
            self._buffered_bytes -= reserved

    async def DeleteNamed(
        self, request: named_pb2.DeleteNamedRequest, context: Context
    ) -> named_pb2.DeleteNamedResponse:
        """Delete a value, if its condition holds."""
        target = await self._target(request.context, request.ref, context)
        if isinstance(target, NamespaceRecord):
            check_range(request.if_version, 0, 0, "if_version")  # conditions need the strong tier
            written = WriteResult(await self._eventual.delete(target, request.ref.name), 0)
        else:
            await self._creations.confirm(target.entry)
            written = await self._host.tier.named_values.delete(
                target._replace(write_id=request.write_id), request.if_version, remaining_s()
            )
            if not written.applied:  # after an effect, the error would be wrong
                await self._creations.confirm(target.entry)
        return named_pb2.DeleteNamedResponse(
            answerer=self._answerer(),
            applied=written.applied,
            version=0 if written.applied else written.version,
        )

    async def ListNamed(
        self, request: named_pb2.ListNamedRequest, context: Context
    ) -> named_pb2.ListNamedResponse:
        """Return a page of the values of this node's shard."""
        identity = await self._namespace(request.context, request.namespace, "namespace", context)
        check_range(request.count, 0, PAGE_MAX, "count")
        _check_text(request.prefix, "prefix")
        _check_text(request.after, "after")
        tier, entry = self._host.tier, self._entry(identity, "namespace")
        staleness_ms = await tier.prepare_read(request.consistency, remaining_s())
        if staleness_ms is None:
            await self._creations.confirm(entry)
        found, revision = tier.named_values.page(
            entry, request.prefix, request.after, request.count or PAGE_MAX
        )
        return named_pb2.ListNamedResponse(
            answerer=self._answerer(staleness_ms),
            entries=[
                named_pb2.NamedEntry(name=name, version=value.version, size_bytes=value.size_bytes)
                for name, value in found
            ],
            revision=revision,
            slots=self._readable_slots(),
        )

    def _readable_slots(self) -> bytes:
        """Return `ListNamedResponse.slots`."""
        ownership = self._node.groups.shard.machine.slot_ownership
        owned = ownership.ownership.slots
        if owned == _ALL_SLOTS:
            return b""
        moving = slot_bits(set(filter(ownership.serves_reads, self._node.served_slots.moving())))
        return (int.from_bytes(owned) | int.from_bytes(moving)).to_bytes(len(moving))

    async def WatchNamed(  # type: ignore[override]  # uses context.write
        self, request: named_pb2.WatchNamedRequest, context: Context
    ) -> None:
        """Stream changes to the values of this node's shard."""
        identity = await self._namespace(request.context, request.namespace, "namespace", context)
        _check_text(request.prefix, "prefix")
        tier, entry = self._host.tier, self._entry(identity, "namespace")
        await tier.prepare_read(common_pb2.READ_CONSISTENCY_UNSPECIFIED, remaining_s())
        answerer: common_pb2.Answerer | None = self._answerer()
        async with self._watches.register():
            async for update in tier.named_values.watch(
                entry, request.prefix, request.after_revision
            ):
                self._node.authorizer.tenant(request.context, context)  # tokens can be revoked
                await send_update(context, _watch_response(update, answerer))
                answerer = None

    # Shared by the handlers

    async def _namespace(
        self, request: common_pb2.RequestContext, name: str, field: str, context: Context
    ) -> NamespaceId:
        tenant = self._node.authorizer.tenant(request, context)
        identity = NamespaceId(tenant, check_name(name, field))
        await self._node.confirm_if_absent(identity)
        return identity

    def _entry(self, identity: NamespaceId, field: str) -> NamespaceEntry:
        entry = self._host.tier.namespace(identity)
        if entry is not None:
            return entry
        record = self._node.driver.record(identity)
        if record is None or record.deleted:
            raise NamespaceNotFoundError(f"namespace {identity.name!r} not found", field=field)
        if record.policy.tier != STRONG:
            raise InvalidArgumentError(
                f"namespace {identity.name!r} is on the eventual tier",
                field=field,
                hint="this operation requires the strong tier",
            )
        raise UnavailableError(
            f"namespace {identity.name!r} is not synced from the control group yet",
            field=field,
            retry_after_s=0.5,
        )

    async def _target(
        self, request: common_pb2.RequestContext, ref: named_pb2.NamedRef, context: Context
    ) -> ValueName | NamespaceRecord:
        """Resolve `ref` to a strong-tier value, or to its namespace on the eventual tier."""
        identity = await self._namespace(request, ref.namespace, "ref.namespace", context)
        if not ref.name:
            raise InvalidArgumentError(
                "the value's name is empty", field="ref.name", limit=f"1 to {NAME_BYTES_MAX} bytes"
            )
        _check_text(ref.name, "ref.name")
        record = self._node.driver.record(identity)
        if (
            record is not None
            and not record.deleted
            and record.policy.tier == common_pb2.TIER_EVENTUAL
        ):
            return record
        entry = self._entry(identity, "ref.namespace")
        return ValueName(entry, ref.name, named_slot(identity.name, ref.name))

    def _reserve(self, size_bytes: int) -> None:
        """Reserve buffer space, which the caller must release."""
        if self._buffered_bytes + size_bytes > BUFFERED_BYTES_MAX:
            raise OverloadedError(
                f"named value buffer is full: {self._buffered_bytes} bytes in use, {size_bytes} "
                "requested",
                field="value",
                limit=f"{BUFFERED_BYTES_MAX} bytes",
                retry_after_s=0.1,
            )
        self._buffered_bytes += size_bytes

    def _answerer(self, staleness_ms: int | None = None) -> common_pb2.Answerer:
        return self._node.lifecycle.answerer(staleness_ms or 0)


def _check_text(text: str, field: str) -> None:
    size = len(text.encode())
    if size > NAME_BYTES_MAX or "\0" in text:
        raise InvalidArgumentError(
            f"{field} is too long ({size} bytes) or contains a zero byte",
            field=field,
            limit=f"at most {NAME_BYTES_MAX} bytes of UTF-8 without zero bytes",
        )


def _condition(opening: named_pb2.PutNamedOpen) -> tuple[Condition, int]:
    try:
        condition = Condition(int(opening.condition))
    except ValueError:
        raise InvalidArgumentError(
            f"unknown condition {opening.condition}", field="open.condition"
        ) from None
    if (condition is Condition.IF_VERSION) != bool(opening.if_version):
        raise InvalidArgumentError(
            f"if_version {opening.if_version} does not match condition {condition.name}",
            field="open.if_version",
            limit="above 0 with IF_VERSION, else 0",
        )
    return condition, opening.if_version


def _check_eventual_options(opening: named_pb2.PutNamedOpen) -> None:
    """Reject options that need consensus, and so are unavailable on the eventual tier."""
    for field in ("condition", "ttl_ms"):
        if getattr(opening, field):
            raise InvalidArgumentError(
                f"{field} is not supported on the eventual tier",
                field=f"open.{field}",
                hint="use a namespace on the strong tier",
            )


async def _send(
    value: memoryview, version: int, answerer: common_pb2.Answerer, context: Context
) -> None:
    """Send a value in chunks."""
    first = named_pb2.GetNamedResponse(
        answerer=answerer,
        version=version,
        size_bytes=len(value),
        crc32c=crc32c(value),
        data=bytes(value[:_PIECE_BYTES]),
    )
    await context.write(first)
    for at in range(_PIECE_BYTES, len(value), _PIECE_BYTES):
        piece = bytes(value[at : at + _PIECE_BYTES])
        await context.write(named_pb2.GetNamedResponse(data=piece))


async def _receive_value(
    data: bytes, requests: AsyncIterator[named_pb2.PutNamedRequest], opening: named_pb2.PutNamedOpen
) -> bytearray:
    """Receive the whole value."""
    value = bytearray(data)
    async for request in requests:
        value += request.data
        if len(value) > opening.size_bytes:
            break
    if len(value) != opening.size_bytes:
        raise InvalidArgumentError(
            f"value size mismatch: expected {opening.size_bytes} bytes, got {len(value)}",
            field="open.size_bytes",
            limit=f"{opening.size_bytes} bytes",
        )
    if crc32c(value) != opening.crc32c:
        raise ChecksumError(
            f"value CRC-32C mismatch: expected {opening.crc32c:#010x}, got {crc32c(value):#010x}",
            field="data",
        )
    return value


def _watch_response(
    update: WatchUpdate, answerer: common_pb2.Answerer | None
) -> named_pb2.WatchNamedResponse:
    changes = []
    for one in update.changes:
        name, value = decode_change(one)
        changes.append(
            named_pb2.NamedChange(
                name=name,
                version=value.version if value is not None else 0,
                size_bytes=value.size_bytes if value is not None else 0,
                revision=one.revision,
            )
        )
    return named_pb2.WatchNamedResponse(
        answerer=answerer, changes=changes, revision=update.revision, missed=update.missed
    )
