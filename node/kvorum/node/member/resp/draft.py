"""What the operations of a batch do to its keys, before any of that is stored.

Each operation sees the changes of the earlier ones. Only a key's last change has to be written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvorum.core.checksum import crc32c
from kvorum.node.engine.events.blocks import Snapshot
from kvorum.node.member.resp.operations import ABSENT, NO_EXPIRY, Action, Operation, Option, Result
from kvorum.node.member.resp.protocol import INTEGER_END, Chunks


class Entry(NamedTuple):
    """A key's value. With a `snapshot` it is the stored one, and its chunks are in the arena."""

    key: bytes
    expires_ms: int
    chunks: Sequence[bytes | memoryview]
    checksums: Sequence[int]
    snapshot: Snapshot | None = None

    @property
    def size(self) -> int:
        """The value's bytes."""
        return sum(map(len, self.chunks))

    @property
    def version(self) -> int:
        """The group of its block; 0 if it is not stored yet."""
        return 0 if self.snapshot is None else self.snapshot.block.group

    async def copy(self) -> Chunks | None:
        """Return the value, or None if it is corrupt."""
        chunks: list[bytes] = []
        for chunk, checksum in zip(self.chunks, self.checksums, strict=True):
            if chunks:
                await asyncio.sleep(0)
            chunks.append(bytes(chunk))
            if crc32c(chunks[-1]) != checksum:
                return None
        return chunks


def needs_entry(operation: Operation) -> bool:
    """Return whether an operation depends on what its key has."""
    return operation.action is not Action.SET or operation.options != 0


class Draft:
    """Applies operations to the entries of some keys.

    Attributes:
        changes: the new entry of each changed key; None deletes it.
        change_count: the changes so far, with those that later ones have replaced.
        used: the stored entries that were read, by key.
        corrupt: those of them that failed verification.

    Args:
        entries: those that are stored and have not expired, of every key that `needs_entry`.
        inline_bytes: the largest value that a result includes.
        unix_ms: the clock.
        now_ms: the time by which keys have expired.
        check_size: raises if a key and value of so many bytes can never be stored.
    """

    def __init__(
        self,
        entries: Mapping[bytes, Entry],
        inline_bytes: int,
        unix_ms: Callable[[], int],
        now_ms: int,
        check_size: Callable[[int], None],
    ) -> None:
        self.changes: dict[bytes, Entry | None] = {}
        self.change_count = 0
        self.used: dict[bytes, Snapshot] = {}
        self.corrupt: list[Snapshot] = []
        self._entries: dict[bytes, Entry | None] = dict(entries)
        self._inline_bytes = inline_bytes
        self._unix_ms = unix_ms
        self._now_ms = now_ms
        self._check_size = check_size

    async def apply(self, operation: Operation) -> Result:
        """Return an operation's result. If it raises a `KvorumError`, it has changed nothing."""
        action, entry = operation.action, self._entries.get(operation.key)
        if action is Action.SET and operation.reads_value:
            return await self._swap(operation, entry)
        if action is Action.SET:
            return await self._set(operation, entry)
        if action is Action.EXPIRE:
            return self._expire(operation, entry)
        if action is Action.DELETE:
            self._change(operation.key, None)  # also if absent: another replica may have it
            return Result(ok=entry is not None)
        return await self._read(entry, self._inline_bytes if action is Action.GET else -1)

    def _change(self, key: bytes, entry: Entry | None) -> None:
        self.changes[key] = self._entries[key] = entry
        self.change_count += 1

    async def _read(self, entry: Entry | None, limit: int) -> Result:
        if entry is None:
            return Result()
        if entry.snapshot is not None:
            self.used[entry.key] = entry.snapshot
        size, value = entry.size, None
        if size <= limit and (value := await entry.copy()) is None:
            self._entries[entry.key] = None
            if entry.snapshot is not None:
                self.corrupt.append(entry.snapshot)
            return Result()
        ttl_ms = entry.expires_ms
        if ttl_ms != NO_EXPIRY:
            ttl_ms = max(ttl_ms - self._unix_ms(), 0)
        return Result(ok=True, size=size, ttl_ms=ttl_ms, version=entry.version, value=value)

    def _expires_ms(self, operation: Operation) -> int:
        if operation.expires_ms is not None:
            return operation.expires_ms
        if operation.ttl_ms is None:
            return NO_EXPIRY
        return min(max(self._unix_ms() + operation.ttl_ms, 0), INTEGER_END - 1)

    async def _set(self, operation: Operation, old: Entry | None) -> Result:
        options = operation.options
        if options != 0 and (Option.XX if old is None else Option.NX) in options:
            return Result()
        expires_ms = self._expires_ms(operation)
        if old is not None and Option.KEEPTTL in options:
            expires_ms = old.expires_ms
        chunks, checksums = list(filter(None, operation.value)), list[int]()
        self._check_size(len(operation.key) + sum(map(len, chunks)))
        for chunk in chunks:
            if checksums:
                await asyncio.sleep(0)
            checksums.append(crc32c(chunk))
        self._change(operation.key, Entry(operation.key, expires_ms, chunks, checksums))
        if expires_ms != NO_EXPIRY and expires_ms < self._now_ms:
            self._entries[operation.key] = None
        return Result(ok=True)

    async def _swap(self, operation: Operation, old: Entry | None) -> Result:
        found = await self._read(old, self._inline_bytes)
        if not found.ok or found.value is not None:
            await self._set(operation, old if found.ok else None)
        return found if found.ok else Result(ttl_ms=ABSENT)

    def _expire(self, operation: Operation, old: Entry | None) -> Result:
        if old is None:
            return Result()
        expires_ms, has_expiry = self._expires_ms(operation), old.expires_ms != NO_EXPIRY
        holds = {
            Option.NX: not has_expiry,
            Option.XX: has_expiry,
            Option.GT: has_expiry and expires_ms > old.expires_ms,
            Option.LT: not has_expiry or expires_ms < old.expires_ms,
        }
        if not all(holds[option] for option in operation.options):
            return Result()
        # It keeps the old checksums, so that a corrupt value stays detectable.
        changed = old._replace(expires_ms=expires_ms, snapshot=None)
        self._change(old.key, None if operation.deletes else changed)
        return Result(ok=True)
