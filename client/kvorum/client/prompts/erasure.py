"""Deletes the KV that the users' index has for a user, a conversation or a cache salt.

A user's blocks stay only if something shows that they are not that user's alone:

- the record of another user, whose request has hit or stored them too;
- the `shared_tokens` of the user's own request;
- an operator's pin.

What stays for another user is filed under that user, so that it goes with the last one. A request
that names no user shows nothing, because it may be the same user's. For a salt, nothing stays.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvorum.client.lowlevel.chains import BlockSet
from kvorum.client.ops.pins.entries import Entry, is_automatic, is_named
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.saves import (
    Lock,
    Part,
    SaveIndex,
    SaveRecord,
    Status,
    key_tag,
    name_tag,
    split_tags,
)
from kvorum.client.types.results import BlockStat, Deletion
from kvorum.core.errors import ArenaFullError

_WITNESSES_MAX: Final = 16
"""Records of other users that are read for one block."""
_PROMPT_END_TOKENS: Final = 256
"""The end of a prompt, of which the next turn has a whole block even if its last tokens differ."""
_REWRITES_MAX: Final = 64
"""Parts that are rewritten between two renewals of the lock."""


class Owner(NamedTuple):
    """Whose records to erase, by the names that they have. One of `user` and `salt` is set."""

    user: str = ""
    conversation: str = ""
    salt: str = ""

    def has(self, record: SaveRecord) -> bool:
        """Return whether a record is this owner's."""
        if self.salt:
            return record.salt == self.salt
        return record.user == self.user and self.conversation in ("", record.conversation)


_NO_HEIR: Final = Owner()


@dataclass(slots=True)
class Tally:
    """The fields of a `Deletion`, while it is running."""

    blocks: int = 0
    values: int = 0
    recorded: int = 0
    kept: int = 0
    unconfirmed: set[str] = field(default_factory=set)

    def result(self) -> Deletion:
        """Return the sums."""
        return Deletion(self.blocks, self.values, self.unconfirmed, self.recorded, self.kept)


class Erasure:
    """Erases one owner's records, while it holds the index's lock. It raises `KvorumError`."""

    def __init__(self, index: SaveIndex, lock: Lock, owner: Owner, tally: Tally) -> None:
        self._index = index
        self._lock = lock
        self._owner = owner
        self._tally = tally
        self._tags = index.tags()
        self._parts: dict[str, Part] = {}
        """Those that have records of the owner."""
        tag = name_tag(owner.salt or owner.user)
        for part in index.read(name for name, tags in self._tags.items() if tag in tags):
            self._parts[part.name] = part
            lock.renew()
        self._left: dict[int, list[SaveRecord]] = {}
        """By the `id` of each erased record, what remains of it."""

    def namespaces(self) -> set[str]:
        """Return those in which the owner has records."""
        return {record.namespace for record in self._records()}

    def renew(self) -> None:
        """Keep the lock during the caller's own steps."""
        self._lock.renew()

    def erase(
        self, pins: PinnedPrefixes, branches: Sequence[SaveRecord], in_use: Iterable[bytes]
    ) -> bool:
        """Delete the blocks of one namespace, and return whether all nodes have confirmed that.

        Args:
            pins: those of the namespace.
            branches: further blocks of the owner, from the conversation index.
            in_use: blocks that other users' branches have.
        """
        chains = pins.chains
        filed = [record for record in self._records() if record.namespace == chains.namespace]
        records = [*filed, *branches]
        blocks: BlockSet = {key: slot for x in records for key, slot in x.blocks().items()}
        present, registry = chains.stat_blocks(blocks, self._lock.renew), pins.entries()
        kept: dict[bytes, Owner] = {}
        if not self._owner.salt:
            needed = self._used_by_others(chains.namespace, blocks)
            for key in (*in_use, *_pinned(registry, present, records)):
                needed.setdefault(key, _NO_HEIR)
            kept = kept_blocks(records, needed)
        own = {key: slot for key, slot in blocks.items() if key not in kept}
        for store, name, pin in registry:
            if not own.keys().isdisjoint(pin.keys):
                pins.release(name, lambda _: True, store)
                self._lock.renew()
        failed: set[str] = set()
        chains.delete_blocks(own, failed, self._lock.renew)
        for record in filed:
            self._settle(record, kept, is_confirmed=not failed)
        unerased = {key for x in records if x.status != Status.ERASED for key in x.key_list()}
        self._tally.blocks += len(own.keys() & present.keys())
        self._tally.recorded += len(own.keys() & (unerased | present.keys()))
        self._tally.kept += len(kept)
        self._tally.unconfirmed |= failed
        return not failed

    def finish(self) -> None:
        """Remove the records of the erased blocks. They go last, so that a repeat finds them."""
        changed = []
        for part in self._parts.values():
            records = [left for x in part.records for left in self._left.get(id(x), [x])]
            if records != part.records:
                changed.append(part._replace(records=records))
        for first in range(0, len(changed), _REWRITES_MAX):
            # A full disk refuses a record that does not shrink. The old one has all its blocks.
            with contextlib.suppress(ArenaFullError):
                self._index.rewrite(changed[first : first + _REWRITES_MAX])
            self._lock.renew()
        self._lock.renew()  # without it, a merge might have hidden a record

    def _records(self) -> list[SaveRecord]:
        return [x for part in self._parts.values() for x in part.records if self._owner.has(x)]

    def _used_by_others(self, namespace: str, keys: Collection[bytes]) -> dict[bytes, Owner]:
        """Return blocks at which another user's hit has ended, or that one has stored too."""
        wanted = {key_tag(key) for key in keys}
        witnesses, used = Counter[bytes](), dict[bytes, Owner]()
        for part in self._parts_with(wanted, witnesses):
            for record in part.records:
                is_other = record.user and record.status == Status.LIVE
                if not is_other or record.namespace != namespace or self._owner.has(record):
                    continue
                if found := wanted & {key_tag(record.parent), key_tag(record.keys)}:
                    witnesses.update(found)
                    heir = Owner(record.user, record.conversation)
                    used.update({x: heir for x in (record.parent, *record.key_list()) if x in keys})
        return used

    def _parts_with(self, wanted: set[bytes], witnesses: Counter[bytes]) -> Iterator[Part]:
        """Yield the parts that have a wanted tag, while that has too few `witnesses`."""
        yield from self._parts.values()
        batch: list[str] = []
        for name, tags in self._tags.items():
            found = () if name in self._parts else wanted.intersection(split_tags(tags))
            if any(witnesses[tag] < _WITNESSES_MAX for tag in found):
                batch.append(name)
            if len(batch) == _WITNESSES_MAX:
                yield from self._index.read(batch)
                batch = []
            self._lock.renew()
        yield from self._index.read(batch)

    def _settle(
        self, record: SaveRecord, kept: Mapping[bytes, Owner], *, is_confirmed: bool
    ) -> None:
        """File the blocks that stay under their heir, and decide what remains of their record."""
        keys = record.key_list()
        if inherited := [key for key in keys if key in kept]:
            user, conversation, _ = kept[inherited[-1]]
            if user or record.salt:
                heirs = replace(record, user=user, conversation=conversation, status=Status.LIVE)
                self._index.write(heirs.only(kept))
        rest = record.only(set(keys).difference(inherited))
        if rest.keys and not is_confirmed:
            self._left[id(record)] = [replace(rest, status=Status.UNCONFIRMED)]
        elif rest.keys and record.may_be_storing():
            self._left[id(record)] = [replace(rest, status=Status.ERASED)]
        else:
            self._left[id(record)] = []


def kept_blocks(records: Sequence[SaveRecord], needed: Mapping[bytes, Owner]) -> dict[bytes, Owner]:
    """Return the blocks of a user's records that stay, each with the owner that inherits it.

    They are the `needed` ones, the shared ones, and all that a hit on either passes.
    """
    keys = [record.key_list() for record in records]
    ends = [record.end_list() for record in records]
    places = defaultdict[bytes, list[tuple[int, int]]](list)
    pending = list(needed.items())
    for number, record in enumerate(records):
        for key, end in zip(keys[number], ends[number], strict=True):
            places[key].append((number, end))
            if end <= record.shared_tokens:
                pending.append((key, _NO_HEIR))
    kept: dict[bytes, Owner] = {}
    kept_ends = [0] * len(records)
    while pending:
        key, heir = pending.pop()
        for number, end in places.get(key, ()):
            if end <= kept_ends[number]:
                continue
            for earlier, earlier_end in zip(keys[number], ends[number], strict=True):
                if kept_ends[number] < earlier_end <= end and earlier not in kept:
                    kept[earlier] = needed.get(earlier, heir)
                    pending.append((earlier, heir))
            kept_ends[number] = end
            # A request that stores a part of its hit again has a parent after that part.
            parent = records[number].parent
            if any(parent_end <= end for _, parent_end in places.get(parent, ())):
                pending.append((parent, heir))
    return kept


def _pinned(
    registry: Sequence[Entry], present: Mapping[bytes, BlockStat], records: Sequence[SaveRecord]
) -> set[bytes]:
    """Return the blocks that an operator has pinned."""
    registered = {key for entry in registry for key in entry.pin.keys}
    pinned = {key for key, stat in present.items() if stat.pinned and key not in registered}
    last_keys = {
        key
        for record in records
        for key, end in zip(record.key_list(), record.end_list(), strict=True)
        if end > record.prompt_tokens - _PROMPT_END_TOKENS
    }
    for _, name, pin in registry:
        pinned.update(pin.keys[: pin.external])
        # A mark that includes the end of a user's prompt may be on that conversation's next turn.
        is_operators = pin.names_no_user and (is_named(name) or last_keys.isdisjoint(pin.keys))
        if is_operators or not is_automatic(name, pin):
            pinned.update(pin.keys)
    return pinned
