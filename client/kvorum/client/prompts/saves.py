"""Reads the index in which release 0.8.0 has recorded the blocks of each user and cache salt.

Those blocks have no owner, so only their records lead to them. Nothing here adds a record.

- The table `saves` has one record per value. A value's name ends with the record's *tags*.
- The table `saves-archive` has *segments*: `k/<id>` has their records, and `t/<id>` their tags.

Engines of that release may still merge records into segments, and move them to later ones. They
write a record's new place before they delete the old one, so a reader that goes forward finds it.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec
import numpy as np

from kvorum.client.lowlevel.chains import BlockSet
from kvorum.client.prompts.records import decode_record
from kvorum.client.prompts.store import PromptStore, Table
from kvorum.core import limits
from kvorum.core.errors import ArenaFullError

_SAVE_WINDOW_S: Final = 300.0
"""For this long after a record was written, its blocks may arrive."""
_TAG_BYTES: Final = 8
_READS_MAX: Final = 64


class SaveRecord(msgspec.Struct, frozen=True, gc=False):
    """The blocks that one request may have stored.

    Attributes:
        namespace: that of the blocks.
        written_at: the Unix time of its latest write.
        keys: the blocks' keys, concatenated, in the order of their `ends`.
        slots: their slots, as little-endian uint16.
        ends: the position after each one's last token, as little-endian uint32.
        parent: the key of the last block that the request has hit, if any.
        user: a `hashed_name`, like `conversation`; empty if the request has named none.
        salt: a `salt_name`; empty without a salt.
        shared_tokens: leading tokens that are not the user's data.
        prompt_tokens: the length of the request's prompt.
        status: what an erasure of 0.8.0 has done to it; 0 for nothing.
    """

    namespace: str
    written_at: float
    keys: bytes = b""
    slots: bytes = b""
    ends: bytes = b""
    parent: bytes = b""
    user: str = ""
    conversation: str = ""
    salt: str = ""
    shared_tokens: int = 0
    prompt_tokens: int = 0
    status: int = 0

    def blocks(self) -> BlockSet:
        """Return the slot of each key."""
        size = limits.KEY_BYTES
        keys = (self.keys[at : at + size] for at in range(0, len(self.keys), size))
        return dict(zip(keys, np.frombuffer(self.slots, "<u2").tolist(), strict=True))

    def shared_keys(self) -> list[bytes]:
        """Return the blocks within `shared_tokens`."""
        count = np.count_nonzero(np.frombuffer(self.ends, "<u4") <= self.shared_tokens)
        return list(self.blocks())[:count]

    def after_erasure(self, kept: Collection[bytes]) -> SaveRecord | None:
        """Return what must remain of it once all but the `kept` blocks are deleted."""
        if time.time() < self.written_at + _SAVE_WINDOW_S:
            return self
        if self.salt and any(key in kept for key in self.blocks()):
            return msgspec.structs.replace(self, user="", conversation="")
        return None

    def tags(self) -> bytes:
        """Return the tags of its user, its salt, its parent and its first block."""
        keys = (key[:_TAG_BYTES].ljust(_TAG_BYTES, b"\0") for key in (self.parent, self.keys))
        return b"".join([_name_tag(self.user), _name_tag(self.salt), *keys])


class SaveIndex:
    """The records of one store. All methods raise `KvorumError`.

    Args:
        store: the store.
        namespaces: those of the tenant, so that it creates no table.
    """

    def __init__(self, store: PromptStore, namespaces: Collection[str]) -> None:
        self._latest, self._archive = (
            store.table(kind, quota_bytes=0) if f"{store.name}.{kind}" in namespaces else None
            for kind in ("saves", "saves-archive")
        )
        self._found: list[tuple[Table, str]] = []

    def find(self, name: str, matches: Callable[[SaveRecord], bool]) -> list[SaveRecord]:
        """Return the matching records of a user or a salt. It holds one segment at a time."""
        records: list[SaveRecord] = []
        for table, value_name in self._values_with(_name_tag(name)):
            found = table.get(value_name)
            if found and (own := list(filter(matches, _decode(found.value)))):
                self._found.append((table, value_name))
                records += own
        return records

    def replace(self, changes: Mapping[SaveRecord, SaveRecord | None]) -> None:
        """Replace or remove records that `find` has returned. One that has moved since stays."""
        for table, name in self._found if changes else ():
            if (found := table.get(name)) is None:
                continue
            before = _decode(found.value)
            records = list(filter(None, (changes.get(record, record) for record in before)))
            if records != before:
                # A full disk refuses a value that does not shrink. The old one has all its blocks.
                with contextlib.suppress(ArenaFullError):
                    self._rewrite(table, name, found.version, records)

    def _values_with(self, tag: bytes) -> Iterator[tuple[Table, str]]:
        if self._latest is not None:
            for entry in self._latest.list():
                if tag in bytes.fromhex(entry.name.partition("/")[2]):
                    yield self._latest, entry.name
        seen: set[str] = set()
        while (archive := self._archive) is not None:
            names = [entry.name for entry in archive.list("t/") if entry.name not in seen]
            if not names:
                return
            seen.update(names)
            for first in range(0, len(names), _READS_MAX):
                for name, tags in archive.get_all(names[first : first + _READS_MAX]).items():
                    if tag in tags.value:
                        yield archive, "k/" + name.removeprefix("t/")

    def _rewrite(
        self, table: Table, name: str, version: int, records: Sequence[SaveRecord]
    ) -> None:
        if records:
            written = table.put(name, msgspec.msgpack.encode(records), if_version=version)
        else:
            written = table.delete(name, if_version=version)
        if written.applied and table is self._archive:
            tags_name = "t/" + name.removeprefix("k/")
            if records:
                table.put(tags_name, b"".join(record.tags() for record in records))
            else:
                table.delete(tags_name)


def _decode(value: bytes) -> list[SaveRecord]:
    return decode_record(value, list[SaveRecord])


def _name_tag(name: str) -> bytes:
    return hashlib.blake2b(name.encode(), digest_size=_TAG_BYTES).digest()
