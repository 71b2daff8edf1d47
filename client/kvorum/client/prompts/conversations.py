"""The index from users and conversations to their prompts, and the erasure of a user or a salt.

Each branch of a conversation has two entries. `u/<namespace>/<user>/<conversation>/<last key>`
holds its block keys. `p/<namespace>/<path>/<user>/<conversation>/<last key>` is empty; its path
abbreviates the keys, so that listing a prefix of the path finds the branches that share blocks.

With a cache salt, a third entry has `salt.<name>` in the user's place, and no path.

The branches of `record` are the only way to their blocks, so they stay beyond their TTL until the
table needs the room and the blocks are gone. An engine's *labels* expire: its blocks have owners.
"""

from __future__ import annotations

import random
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from kvorum.client.api.sync import Client
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.ops.calls import check_lease
from kvorum.client.ops.pins.registry import UNREACHABLE
from kvorum.client.ops.pins.tables import STORE_DEFAULT
from kvorum.client.prompts.erasure import Owner, Tally, erase_listed, erase_owned
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.records import Id, decode_record, hashed_name, short_name
from kvorum.client.prompts.salts import recorded_salt_names, salt_name
from kvorum.client.prompts.saves import SaveIndex, SaveRecord
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.prompts.users import delete_values
from kvorum.client.types.results import Deletion, Hit
from kvorum.core import limits
from kvorum.core.errors import (
    ArenaFullError,
    DrainingError,
    KvorumError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.extras import KeyExtras, check_extras
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.tokens import Tokens
from kvorum.core.validation import check_duration, check_range

QUOTA_BYTES: Final = 64 << 20
"""Size of the index on each shard."""
_ID_CHARS_MAX: Final = 256
_PATH_BLOCKS: Final = (*range(32), *(round(32 * 1.19**step) for step in range(32)))
"""The blocks that a path names: 64, up to about block 7,000."""
_STEP_CHARS: Final = 6
_NEIGHBORS_MAX: Final = 16
_PRUNED_MAX: Final = 64
"""Branches that one `record` examines if the table is full."""
_SALT: Final = "salt."


@dataclass(frozen=True, slots=True)
class Conversation:
    """A conversation's id, the tokens in its latest full blocks, and their Unix time."""

    id: str
    tokens: int
    updated_at: float


class _Branch(msgspec.Struct, frozen=True, omit_defaults=True):
    conversation: str  # empty while a replica has not confirmed its deletion
    keys: list[bytes]
    shared_blocks: int
    updated_at: float
    tokens: int = 0  # if the keys are not one per block of tokens
    is_label: bool = False  # an engine's, whose blocks carry their owner
    salt: str = ""
    listed_until: float = 0.0  # a Unix time; 0 if the entry itself expires

    @property
    def has_expired(self) -> bool:
        return 0 < self.listed_until <= time.time()


class ConversationIndex:
    """Indexes the conversations in the namespace of `pins`. It stores no tokens and is thread-safe.

    Args:
        pins: the namespace's pinned prefixes, which deletions preserve.
        ttl_s: seconds after which a conversation is no longer listed. It can still be deleted.
    """

    def __init__(self, pins: PinnedPrefixes, *, ttl_s: float | timedelta = 7 * 86_400) -> None:
        self._pins = pins
        self._store, self._chains = pins.store, pins.chains
        self._ttl_s = check_duration(ttl_s, "ttl_s")
        self._table = pins.store.table("conversations", quota_bytes=QUOTA_BYTES)
        namespace = hashed_name(self._chains.namespace, "namespace")
        self._branches, self._paths = f"u/{namespace}/", f"p/{namespace}/"

    @property
    def namespace(self) -> str:
        """Internal: the namespace of the blocks."""
        return self._chains.namespace

    def record(
        self,
        user: Id,
        conversation: Id,
        tokens: Tokens,
        *,
        shared_tokens: int = 0,
        extras: KeyExtras | str | bytes | None = None,
    ) -> bool:
        """Record a turn, and return False if the cluster failed or the index is full.

        Args:
            user: the user's id.
            conversation: the conversation's id, at most 256 characters.
            tokens: all token ids whose KV the engine stores, including generated ones.
            shared_tokens: leading tokens that this record does not make the user's data.
            extras: the key extras that the engine uses.
        """
        _owner(user, conversation)
        checked = check_extras(extras)
        salt = salt_name(checked.cache_salt) if checked and checked.cache_salt else ""
        check_range(shared_tokens, 0, limits.PROMPT_TOKENS_MAX, "shared_tokens")
        with self._store.best_effort():
            keys = self._chains.keys(tokens, extras)
            shared_blocks = shared_tokens // self._chains.block_tokens
            now = time.time()
            branch = _Branch(
                str(conversation),
                keys,
                shared_blocks,
                now,
                salt=salt,
                listed_until=now + self._ttl_s,
            )
            try:
                self._add(user, branch)
            except OverloadedError:
                self._prune()
                self._add(user, branch)
            return True
        return False

    def label(self, user: Id, conversation: Id, keys: list[bytes], tokens: int) -> None:
        """Internal: list a turn whose blocks have an owner; raises `KvorumError`."""
        self._add(user, _Branch(str(conversation), keys, 0, time.time(), tokens, is_label=True))

    def _add(self, user: Id, branch: _Branch) -> None:
        owner, keys = _owner(user, branch.conversation), branch.keys
        names = [owner + short_name(key) for key in (b"", *keys)]
        self._write(names[-1], branch)
        if not branch.is_label:
            self._table.put(self._path_entry(keys, names[-1]), b"")
        if branch.salt:
            self._write(_salted(branch.salt, names[-1]), replace(branch, conversation="", salt=""))
        existing = set(self._names(owner))
        for blocks, name in enumerate(names[:-1]):
            if name not in existing:
                continue
            # An earlier turn of this branch. A label must not take the place of one with blocks.
            earlier = self._branch(name) if branch.is_label else None
            if earlier is None or earlier.is_label:
                self._remove(name, replace(branch, keys=keys[:blocks]))

    def _remove(self, name: str, branch: _Branch) -> None:
        """The branch goes last, so that a repeated call finds it."""
        self._table.delete(self._path_entry(branch.keys, name))
        if branch.salt:
            self._table.delete(self._branches + _salted(branch.salt, name))
        self._table.delete(self._branches + name)

    def _prune(self) -> None:
        """Remove some expired branches, of any namespace, whose own blocks have left the cache."""
        names = [entry.name for entry in self._table.list("u/")]
        by_namespace = defaultdict[str, list[str]](list)
        for name in random.sample(names, min(len(names), _PRUNED_MAX)):
            _, hashed, rest = name.split("/", 2)
            by_namespace[hashed].append(rest)
        existing = (*self._store.namespaces(), self.namespace)
        namespaces = {hashed_name(name, "namespace"): name for name in existing}
        for hashed, branches in by_namespace.items():
            if hashed in namespaces:
                with _open_pins(self._store, self._pins.client, namespaces[hashed]) as pins:
                    ConversationIndex(pins).remove_unused(branches)
                continue
            for name in branches:  # their blocks were deleted with their namespace
                found = self._table.get(f"u/{hashed}/{name}")
                if found and (branch := decode_record(found.value, _Branch)).has_expired:
                    self._table.delete(f"p/{hashed}/{_path(branch.keys)}/{name}")
                    self._table.delete(f"u/{hashed}/{name}")

    def remove_unused(self, names: Sequence[str]) -> None:
        """Internal: remove those expired branches whose cached blocks are all in other ones."""
        for name in names:
            branch = self._branch(name)
            if branch is None or not branch.has_expired:
                continue
            in_use = 0 if name.startswith(_SALT) else self._blocks_in_use(branch, name)
            stats = self._chains.stat(branch.keys)[in_use:] if branch.keys else ()
            if {stat.reason for stat in stats}.isdisjoint({None, *UNREACHABLE}):
                self._remove(name, branch)

    def _listed(self, owner: str) -> list[_Branch]:
        """Return the branches that have not expired, latest first."""
        branches = self._read(owner).values()
        return [one for one in branches if one.conversation and not one.has_expired]

    def conversations(self, user: Id) -> list[Conversation]:
        """Return a user's conversations, latest first; none after a cluster failure."""
        owner, size = _owner(user), self._chains.block_tokens
        with self._store.best_effort():
            latest: dict[str, _Branch] = {}
            for branch in self._listed(owner):
                latest.setdefault(branch.conversation, branch)
            return [
                Conversation(name, branch.tokens or len(branch.keys) * size, branch.updated_at)
                for name, branch in latest.items()
            ]
        return []

    def prefetch(self, user: Id, conversation: Id, *, lease_s: float = 30.0) -> Hit:
        """Load a conversation's blocks into the nodes' memory and lease them; never raises.

        Returns:
            The stored prefix of its latest turn, which `Client.fetch` accepts.
        """
        owner, lease_s = _owner(user, conversation), check_lease(lease_s)
        with self._store.best_effort():
            latest = next(iter(self._listed(owner)), None)
            if latest is None or not latest.keys:
                return Hit(0, reason=MissReason.NEVER_STORED)
            return self._chains.prefetch(latest.keys, lease_s)
        return Hit(0, reason=MissReason.NODE_DOWN)

    def delete_user(self, user: Id) -> Deletion:
        """Do what `prompts.delete_user` does, also if this namespace is in another cluster."""
        owner = Owner(hashed_name(user, "user"))
        return _delete_everywhere(self._store, [owner], self._pins.client)

    def delete_conversation(self, user: Id, conversation: Id) -> Deletion:
        """Delete a conversation and the blocks that it has stored; raises like `delete_user`."""
        _owner(user, conversation)
        owner = Owner(hashed_name(user, "user"), hashed_name(conversation, "conversation"))
        client, tally, namespaces = self._pins.client, Tally(), self._store.namespaces()
        open_pins = partial(_open_pins, self._store, client)
        erase_owned(client, open_pins, owner, tally, self.namespace)
        # Engines label under the default name. Other stores have their own conversation ids.
        for name in {self._store.name} | {STORE_DEFAULT}.intersection(self._store.store_names()):
            with self._store.with_name(name) as store:
                _delete_listed(store, owner, namespaces, tally, client, only=self.namespace)
        return tally.result()

    def erase(self, owner: Owner, records: Sequence[SaveRecord], tally: Tally) -> set[bytes] | None:
        """Internal: `erase_listed` for an owner's branches and records in this namespace."""
        branches = self._read(_prefix(owner))
        owning = {name: branch for name, branch in branches.items() if not branch.is_label}
        # Paths go first, so that no branch keeps blocks for another one of the same owner.
        for name, branch in owning.items():
            self._table.delete(self._path_entry(branch.keys, name))
        blocks = {key: slot for record in records for key, slot in record.blocks().items()}
        shared = {key for record in records for key in record.shared_keys()}
        for name, branch in owning.items():
            blocks.update(zip(branch.keys, self._chains.slots(branch.keys), strict=True))
            in_use = self._blocks_in_use(branch, name) if owner.user else 0
            shared.update(branch.keys[: max(branch.shared_blocks, in_use)])
        kept = erase_listed(self._pins, blocks, shared, owner, tally) if blocks else set()
        for name, branch in branches.items():
            if kept is None and not branch.is_label:
                self._write(name, replace(branch, conversation="", updated_at=0.0))
                continue
            if branch.salt and (keys := [key for key in branch.keys if key in (kept or ())]):
                remainder = f"{_SALT}{branch.salt}/{short_name(keys[-1])}"
                self._write(remainder, _Branch("", keys, 0, 0.0, listed_until=time.time()))
            self._remove(name, branch)
        return kept

    def _write(self, name: str, branch: _Branch) -> None:
        ttl_s = self._ttl_s if branch.is_label else 0.0
        self._table.put(self._branches + name, msgspec.msgpack.encode(branch), ttl_s=ttl_s)

    def _blocks_in_use(self, branch: _Branch, name: str) -> int:
        """Return how many leading blocks of a branch belong to another one too."""
        path = _path(branch.keys)

        def neighbors(steps: int) -> list[str]:
            prefix = self._paths + path[: steps * _STEP_CHARS]
            entries = self._table.list(prefix, limit=_NEIGHBORS_MAX)
            names = (entry.name.removeprefix(self._paths).partition("/")[2] for entry in entries)
            return [other for other in names if other != name]

        depths = range(1, len(path) // _STEP_CHARS + 1)
        deepest = bisect_left(depths, True, key=lambda steps: not neighbors(steps))
        found = map(self._branch, neighbors(deepest) if deepest else ())
        return max((common_prefix(branch.keys, one.keys) for one in found if one), default=0)

    def _path_entry(self, keys: Sequence[bytes], name: str) -> str:
        return f"{self._paths}{_path(keys)}/{name}"

    def _names(self, owner: str) -> list[str]:
        entries = self._table.list(self._branches + owner)
        return [entry.name.removeprefix(self._branches) for entry in entries]

    def _branch(self, name: str) -> _Branch | None:
        found = self._table.get(self._branches + name)
        return None if found is None else decode_record(found.value, _Branch)

    def _read(self, owner: str) -> dict[str, _Branch]:
        """Return the branches of a user or conversation by name, latest first."""
        found = [(name, one) for name in self._names(owner) if (one := self._branch(name))]
        return dict(sorted(found, key=lambda item: -item[1].updated_at))


def delete_user(store: PromptStore, user: Id) -> Deletion:
    """Delete everything that was filed under a user, in all of the tenant's namespaces and stores.

    That is the user's conversations with the blocks that they have stored, tool results, semantic
    entries and image features. If nothing is filed, the result's `recorded` and `values` are 0.

    Raises:
        KvorumError: some data may remain; repeat the call.
    """
    return _delete_everywhere(store, [Owner(hashed_name(user, "user"))], None)


def delete_salt(store: PromptStore, cache_salt: str | bytes) -> Deletion:
    """Delete the KV that was filed under a cache salt, with its pins, in all namespaces and stores.

    Raises:
        KvorumError: some data may remain; repeat the call.
    """
    spellings = [Owner(salt=name) for name in recorded_salt_names(cache_salt)]
    return _delete_everywhere(store, spellings, None)


def _delete_everywhere(
    store: PromptStore, spellings: Sequence[Owner], known: Client | None
) -> Deletion:
    """Erase a user or a salt in the whole tenant, and in the namespace of `known`.

    Blocks carry the first of the `spellings`. The index of 0.8.0 may have the others.
    """
    owner, tally, errors = spellings[0], Tally(), list[KvorumError]()
    namespaces = store.namespaces()
    digest = None
    if namespaces:  # any client of the tenant reaches all members
        with _continuing(errors), store.temporary_client(namespaces[0]) as client:
            erase_owned(client, partial(_open_pins, store, None), owner, tally)
            digest = ChainOps(client).cluster_digest()
    with _continuing(errors):
        if known is not None and ChainOps(known).cluster_digest() != digest:
            erase_owned(known, partial(_open_pins, store, known), owner, tally, known.namespace)
    for name in store.store_names():
        with store.with_name(name) as named:
            if owner.user:
                with _continuing(errors):
                    tally.values += delete_values(named, owner.user, namespaces, tally.unconfirmed)
            for spelling in spellings:
                with _continuing(errors):
                    _delete_listed(named, spelling, namespaces, tally, known)
    if errors:
        raise errors[0]
    return tally.result()


def _delete_listed(  # the last is an option
    store: PromptStore,
    owner: Owner,
    namespaces: Sequence[str],
    tally: Tally,
    known: Client | None,
    *,
    only: str = "",
) -> None:
    """Erase what one store lists, in the namespace of `known` and in those of its cluster."""
    index = SaveIndex(store, namespaces)
    records = index.find(owner.salt or owner.user, owner.has)

    def has_branch(namespace: str) -> bool:
        if f"{store.name}.conversations" not in namespaces:
            return False
        table = store.table("conversations", quota_bytes=QUOTA_BYTES)
        prefix = f"u/{hashed_name(namespace, 'namespace')}/{_prefix(owner)}"
        return bool(table.list(prefix, limit=1))

    errors: list[KvorumError] = []
    changes: dict[SaveRecord, SaveRecord | None] = {}
    wanted = [only] if only else [*namespaces, *([known.namespace] if known else ())]
    for namespace in dict.fromkeys(wanted):
        filed = [record for record in records if record.namespace == namespace]
        if filed or has_branch(namespace):
            with _continuing(errors), _open_pins(store, known, namespace) as pins:
                if (kept := ConversationIndex(pins).erase(owner, filed, tally)) is not None:
                    changes |= {record: record.after_erasure(kept) for record in filed}
    index.replace(changes)
    if errors:
        raise errors[0]


@contextmanager
def _open_pins(
    store: PromptStore, known: Client | None, namespace: str
) -> Iterator[PinnedPrefixes]:
    if known is not None and namespace == known.namespace:
        yield PinnedPrefixes(store, known)
        return
    with store.temporary_client(namespace) as client:
        yield PinnedPrefixes(store, client)


@contextmanager
def _continuing(errors: list[KvorumError]) -> Iterator[None]:
    """Collect the error of a node that is down or full, so that the other data is still deleted."""
    try:
        yield
    except (UnavailableError, DrainingError, ArenaFullError) as error:
        errors.append(error)


def _owner(user: Id, *conversation: Id) -> str:
    names = [hashed_name(user, "user"), *(hashed_name(one, "conversation") for one in conversation)]
    for one in conversation:
        check_range(len(str(one)), 1, _ID_CHARS_MAX, "len(conversation)")
    return "/".join(names) + "/"


def _prefix(owner: Owner) -> str:
    """Return how the names of an owner's branches start."""
    if owner.salt:
        return f"{_SALT}{owner.salt}/"
    return f"{owner.user}/{owner.conversation}/" if owner.conversation else f"{owner.user}/"


def _salted(salt: str, name: str) -> str:
    """Return the name under which a branch is filed for its salt."""
    return f"{_SALT}{salt}/{hashed_name(name, 'branch')}"


def _path(keys: Sequence[bytes]) -> str:
    return "".join(short_name(keys[at], _STEP_CHARS) for at in _PATH_BLOCKS if at < len(keys))
