"""LastWriterValues: named values of the eventual tier, where the last writer wins.

A value is a block whose key is drawn from its name. So it is checked, evicted, kept on disk and
carried to other zones as blocks are, and of two writes at different zones the one with the later
hybrid time stays everywhere.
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
"""Before each value: a block has a byte at least, and a value need not."""


class TimestampedValue(NamedTuple):
    """A value, and the hybrid time of its write."""

    value: bytes
    version: int


class LastWriterValues:
    """The values of one node.

    Args:
        driver: the engine.
        standing: which slots this node serves.
    """

    def __init__(self, driver: AsyncDriver, standing: ServedSlots) -> None:
        self._driver = driver
        self._standing = standing

    async def put(self, record: NamespaceRecord, name: str, value: memoryview) -> int:
        """Write a value; return its version, 0 if a later write has taken its place already.

        Raises:
            KvorumError: there is no room, or the namespace takes no such blocks.
        """
        key = self._key(record, name)
        size, checksum = len(_MARK) + len(value), crc32c(value, crc32c(_MARK))
        item = WriteItem(key, _ROOT, 0, slot_of(key), 0, 1, (size,), (checksum,))
        # A writer of its own: the same bytes written again are another write, at another time.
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
            raise InternalError("the engine had no need of a value that nobody wrote before")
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
        """Return a value as this node has it; None if it has none.

        Args:
            record: the namespace.
            name: the value's name.
            reserve: is told how many bytes the value has, before they are copied.

        Raises:
            ChecksumError: its bytes are damaged; another zone may have them.
            KvorumError: the engine refuses.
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
        """Delete a value everywhere; return whether this node had it.

        Raises:
            KvorumError: the engine refuses.
        """
        key = self._key(record, name)
        event = Delete(record.id, record.fingerprint.digest(), (key,), (slot_of(key),))
        return any(await self._driver.tell(event))

    def _key(self, record: NamespaceRecord, name: str) -> bytes:
        """Return the key of a value's block, whose slot is the name's; see `core.keys.named_slot`.

        Raises:
            InvalidArgumentError: other zones would not hear of a write.
            NotOwnerError: another shard has it.
        """
        if record.policy.at_writer:
            raise InvalidArgumentError(
                f"blocks of {record.id.name!r} stay in the zone of their writer",
                field="ref.namespace",
                limit='a namespace with the locality "spread"',
            )
        key = hashlib.sha3_512(f"{record.id.name}\0{name}".encode()).digest()
        if not self._standing.serves(slot_of(key)):
            raise NotOwnerError(
                f"another shard has the value {name!r:.100}",
                field="ref.name",
                limit="a name whose slot this node's shard owns",
            )
        return key
