"""Last-writer-wins named values on the eventual tier.

A value is stored as a block whose key is derived from its name, so it is verified, evicted, tiered
and replicated like any block. Of two concurrent writes, the one with the later hybrid timestamp
wins everywhere.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.checksum import crc32c, verify
from kvorum.core.errors import (
    ChecksumError,
    InternalError,
    InvalidArgumentError,
    KvorumError,
    NotOwnerError,
)
from kvorum.core.keys import slot_of
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import (
    AbortWriteBatch,
    BeginWriteBatch,
    CommitWriteBatch,
    Condition,
    CorruptPart,
    Delete,
    EndRead,
    Miss,
    NamespaceRecord,
    Touch,
    WriteItem,
    WriteSpan,
)

_ROOT: Final = bytes(limits.KEY_BYTES)
_MARK: Final = b"\0"
"""Prefix of every value, because a value may be empty but a block may not."""


class TimestampedValue(NamedTuple):
    """A value and the hybrid timestamp of its write."""

    value: bytes
    version: int


class LastWriterValues:
    """Reads and writes eventual-tier named values on this node."""

    def __init__(self, driver: AsyncDriver, served_slots: ServedSlots) -> None:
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
            Condition.OVERWRITE,
            [item],
        )
        grant_id, (span,) = await self._driver.tell(event)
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
        (reply,) = await self._driver.tell(CommitWriteBatch(grant_id, (0,)))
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
        return any(await self._driver.tell(event))

    def _key(self, record: NamespaceRecord, name: str) -> bytes:
        """Return the block key for a name. Its slot matches `core.keys.named_slot`.

        Raises:
            InvalidArgumentError: the namespace is not replicated across zones.
            NotOwnerError: another shard owns the slot.
        """
        if record.policy.at_writer:
            raise InvalidArgumentError(
                f"namespace {record.id.name!r} has locality 'writer', which does not support "
                "named values",
                field="ref.namespace",
                hint="use a namespace with locality 'spread'",
            )
        key = hashlib.sha3_512(f"{record.id.name}\0{name}".encode()).digest()
        if not self._served_slots.serves(slot_of(key)):
            raise NotOwnerError(
                f"named value {name!r:.100} belongs to another shard",
                field="ref.name",
                hint="refresh the cluster map",
            )
        return key
