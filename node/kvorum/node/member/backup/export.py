"""Exports one page of a shard's strong blocks and named values.

A page is not a snapshot. Each entry is read as it is when its turn comes, so nothing is copied in
advance and no payload is kept from collection. A slot that leaves the shard meanwhile is reported,
and the caller exports it again from its new owner.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from typing import Final, NamedTuple

from kvorum.consensus.machines.shard import slot_export
from kvorum.consensus.machines.shard.commands import SLOT_BITS_BYTES, Ownership, slot_bits
from kvorum.consensus.machines.shard.manifests import PARTS, Manifest, split_key
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.core.validation import check_range
from kvorum.node.member.strong.named_values import as_manifest
from kvorum.node.member.strong.owned_blocks import owner_of
from kvorum.node.member.strong.payload import Payload
from kvorum.node.member.strong.tier import StrongTier
from kvorum.node.runtime.clock import Clock
from kvorum.v1.backup_pb2 import (
    Entry,
    EntryChunk,
    ExportCursor,
    ExportEnd,
    ExportEntriesRequest,
    ExportEntriesResponse,
)

PAGE_BYTES: Final = 16 << 20
"""Size after which a page of a backup ends, at the end of a block or named value."""

_ENTRY_BYTES: Final = 4 << 10
"""Added to each entry's size, which limits the number of entries in a page."""
_PAGE_SHARE: Final = 0.25
"""Share of the call's timeout after which a page ends."""
_SCAN_ENTRIES: Final = 4_096


class _Found(NamedTuple):
    """An entry's identity, and its inline value or the manifest of its payload."""

    entry: Entry
    source: bytes | Manifest


class PageExport:
    """One `ExportEntries` call, after its read barrier. `left_s` is its timeout."""

    def __init__(
        self, tier: StrongTier, clock: Clock, request: ExportEntriesRequest, left_s: float
    ) -> None:
        check_range(len(request.slots), SLOT_BITS_BYTES, SLOT_BITS_BYTES, "slots")
        self._tier = tier
        self._group = tier.context.group
        self._clock = clock
        self._request = request
        self._namespaces = {one.number: one for one in request.namespaces}
        self._slots = int.from_bytes(request.slots, "little")
        self._slot_set: frozenset[bytes] = frozenset()
        self._ownership: Ownership | None = None
        self._end = time.monotonic() + left_s
        self._page_end = time.monotonic() + left_s * _PAGE_SHARE

    async def run(self) -> AsyncIterator[ExportEntriesResponse]:
        """Yield the page's messages.

        Raises:
            KvorumError: a payload is unavailable now, but a retry may get it.
        """
        size, scanned, start = 0, 0, self._request.cursor
        for section in range(start.section, slot_export.SECTIONS):
            self._drop_moved_slots()
            _, rows = slot_export.read_section(self._group.machine, section, self._slot_set)
            after = start.after if section == start.section else b""
            for key in sorted(key for key, _ in rows if key > after):
                async for response in self._export(key, is_named=section >= PARTS):
                    size += len(response.chunk.data) + _ENTRY_BYTES
                    yield response
                if size >= PAGE_BYTES or time.monotonic() >= self._page_end:
                    yield self._page(ExportCursor(section=section, after=key))
                    return
            scanned += slot_export.section_size(self._group.machine, section)
            if scanned >= _SCAN_ENTRIES:
                scanned = 0
                await asyncio.sleep(0)
        yield self._page(None)

    def _page(self, cursor: ExportCursor | None) -> ExportEntriesResponse:
        self._drop_moved_slots()
        current_s = self._tier.current_s
        age_ms = 0 if current_s is None else round((time.monotonic() - current_s) * 1000)
        return ExportEntriesResponse(
            end=ExportEnd(
                cursor=cursor,
                slots=self._slots.to_bytes(SLOT_BITS_BYTES, "little"),
                revision=self._group.machine.revision,
                current_unix_ms=0 if current_s is None else self._clock.unix_ms() - age_ms,
            )
        )

    def _drop_moved_slots(self) -> None:
        """Keep only the slots that the shard serves. It stops only by a change of ownership."""
        slots = self._group.machine.slot_ownership
        if slots.ownership is not self._ownership:
            self._ownership = slots.ownership
            wanted = (slot for slot in range(limits.SLOTS) if self._slots >> slot & 1)
            served = set(filter(slots.serves_reads, wanted))
            self._slots = int.from_bytes(slot_bits(served), "little")
            self._slot_set = slot_export.encode_slot_set(served)

    async def _export(self, key: bytes, *, is_named: bool) -> AsyncIterator[ExportEntriesResponse]:
        found = self._find(key, is_named=is_named)
        if found is None:
            return
        entry, source = found
        try:
            for part in range(entry.parts):
                for chunk in _chunks(*await self._read(entry, source, part)):
                    yield ExportEntriesResponse(chunk=chunk)
        except KvorumError as error:
            if not self._request.local:
                await self._group.barrier(max(self._end - time.monotonic(), 0.001))
                now = self._find(key, is_named=is_named)
                if now is None or _version(now.source) != _version(source):
                    raise UnavailableError("an entry was replaced while it was read") from error
                if self._tier.context.peers and not isinstance(error, ChecksumError):
                    raise  # another zone may have it later
            yield ExportEntriesResponse(missing=entry)

    def _find(self, key: bytes, *, is_named: bool) -> _Found | None:
        """Return an entry if it is readable and wanted."""
        self._drop_moved_slots()
        machine, (number, name) = self._group.machine, split_key(key)
        wanted = self._namespaces.get(number)
        found = (
            machine.named.find(key, machine.clock_ms) if is_named else machine.manifests.find(key)
        )
        if wanted is None or found is None:
            return None
        if found.generation != wanted.generation or not self._slots >> found.slot & 1:
            return None
        entry = Entry(namespace=number, key=name, is_named=is_named, slot=found.slot, parts=1)
        source: bytes | Manifest
        if isinstance(found, Manifest):
            ttl_ms = wanted.namespace.policy.ttl_ms
            source, entry.parts, entry.owner = found, found.parts, owner_of(found)
            expires_ms = found.changed_ms + ttl_ms if ttl_ms else None
        else:
            source = found.data if found.reference is None else as_manifest(found, found.reference)
            expires_ms = found.expires_ms or None
        if expires_ms is not None:
            if expires_ms <= self._group.now_ms:
                return None
            entry.expires_unix_ms = self._clock.unix_ms() + expires_ms - self._group.now_ms
        return _Found(entry, source)

    async def _read(self, entry: Entry, source: bytes | Manifest, part: int) -> tuple[Entry, bytes]:
        """Return a part's complete header and its verified bytes."""
        head = Entry(part=part)
        head.MergeFrom(entry)
        pieces: list[bytes | memoryview] = []
        if isinstance(source, bytes):
            pieces.append(source)
        else:
            async with aclosing(self._tier.reader.read(source, part, self._end)) as stream:
                async for piece in stream:
                    if not isinstance(piece, Payload):
                        pieces.append(bytes(piece))
                    elif not entry.is_named:
                        head.frame_sizes.extend(piece.frame_sizes)
                        head.frame_crc32c.extend(piece.frame_crc32c)
                        head.codec = piece.codec
        data = b"".join(pieces)
        if entry.is_named:
            head.frame_sizes.append(len(data))
            head.frame_crc32c.append(crc32c(data))
        return head, data


def _version(source: bytes | Manifest) -> int:
    return source.version if isinstance(source, Manifest) else 0


def _chunks(entry: Entry, data: bytes) -> Iterator[EntryChunk]:
    for at in range(0, max(len(data), 1), limits.FRAME_BYTES):
        yield EntryChunk(entry=None if at else entry, data=data[at : at + limits.FRAME_BYTES])
