"""The index from users and conversations to their prompts, and the erasure of a user or a salt.

Each branch of a conversation has two entries. `u/<namespace>/<user>/<conversation>/<last key>`
holds its block keys. `p/<namespace>/<path>/<user>/<conversation>/<last key>` is empty; its path
abbreviates the keys, so that listing a prefix of the path finds the branches that share blocks.

Both expire, so the blocks are also filed in `saves`. Releases up to 0.7.0 wrote only branches.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import msgspec

from kvorum.client.ops.calls import check_lease
from kvorum.client.prompts.erasure import Erasure, Owner, Tally
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.records import Id, decode_record, hashed_name, short_name
from kvorum.client.prompts.salts import recorded_salt_names, salt_name
from kvorum.client.prompts.saves import SaveIndex, SaveRecord
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.prompts.users import delete_values
from kvorum.client.types.results import Deletion, Hit
from kvorum.core import limits
from kvorum.core.errors import DrainingError, KvorumError, UnavailableError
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
    is_label: bool = False  # an engine's, which has filed what it has stored, and so owns no block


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
            shared_tokens: leading tokens that are not the user's data and are never deleted.
            extras: the key extras that the engine uses.
        """
        _owner(user, conversation)
        checked = check_extras(extras)
        salt = salt_name(checked.cache_salt) if checked and checked.cache_salt else ""
        check_range(shared_tokens, 0, limits.PROMPT_TOKENS_MAX, "shared_tokens")
        with self._store.best_effort():
            keys = self._chains.keys(tokens, extras)
            branch = _Branch(
                str(conversation), keys, shared_tokens // self._chains.block_tokens, time.time()
            )
            names = hashed_name(user, "user"), hashed_name(conversation, "conversation")
            SaveIndex(self._store).add(self._record_of(branch, Owner(*names, salt)))
            self._add(user, branch)
            return True
        return False

    def label(self, user: Id, conversation: Id, keys: list[bytes], tokens: int) -> None:
        """Internal: list a turn whose blocks an engine has filed itself; raises `KvorumError`."""
        self._add(user, _Branch(str(conversation), keys, 0, time.time(), tokens, is_label=True))

    def _add(self, user: Id, branch: _Branch) -> None:
        owner, keys = _owner(user, branch.conversation), branch.keys
        names = [owner + short_name(key) for key in (b"", *keys)]
        self._write(names[-1], branch)
        if not branch.is_label:
            self._table.put(self._path_entry(keys, names[-1]), b"", ttl_s=self._ttl_s)
        existing = set(self._names(owner))
        for blocks, name in enumerate(names[:-1]):
            if name in existing:  # an earlier turn of this branch
                self._table.delete(self._path_entry(keys[:blocks], name))
                self._table.delete(self._branches + name)

    def conversations(self, user: Id) -> list[Conversation]:
        """Return a user's conversations, latest first; none after a cluster failure."""
        owner, size = _owner(user), self._chains.block_tokens
        with self._store.best_effort():
            latest: dict[str, _Branch] = {}
            for branch in self._read(owner).values():
                latest.setdefault(branch.conversation, branch)
            return [
                Conversation(name, branch.tokens or len(branch.keys) * size, branch.updated_at)
                for name, branch in latest.items()
                if name
            ]
        return []

    def prefetch(self, user: Id, conversation: Id, *, lease_s: float = 30.0) -> Hit:
        """Load a conversation's blocks into the nodes' memory and lease them; never raises.

        Returns:
            The stored prefix of its latest turn, which `Client.fetch` accepts.
        """
        owner, lease_s = _owner(user, conversation), check_lease(lease_s)
        with self._store.best_effort():
            latest = next(iter(self._read(owner).values()), None)
            if latest is None or not (latest.keys and latest.conversation):
                return Hit(0, reason=MissReason.NEVER_STORED)
            return self._chains.prefetch(latest.keys, lease_s)
        return Hit(0, reason=MissReason.NODE_DOWN)

    def delete_user(self, user: Id) -> Deletion:
        """Do what `prompts.delete_user` does, also if this namespace is in another cluster."""
        return _delete_user(self._store, user, self)

    def delete_conversation(self, user: Id, conversation: Id) -> Deletion:
        """Delete one conversation and the blocks that only it uses; raises like `delete_user`."""
        _owner(user, conversation)
        owner = Owner(hashed_name(user, "user"), hashed_name(conversation, "conversation"))
        tally = Tally()
        with _erasing(self._store, owner, tally) as erasure:
            self.erase(erasure, owner)
        return tally.result()

    def erase(self, erasure: Erasure, owner: Owner) -> None:
        """Internal: erase an owner's blocks and branches in this namespace."""
        branches = self._read(_prefix(owner)) if owner.user else {}
        owning = {name: branch for name, branch in branches.items() if not branch.is_label}
        # Paths go first, so that no branch keeps blocks for another one of the same owner.
        # A branch goes last, so that a repeated call finds it.
        for name, branch in owning.items():
            self._table.delete(self._path_entry(branch.keys, name))
            erasure.renew()
        in_use: list[bytes] = []
        for branch in owning.values():
            in_use += branch.keys[: self._blocks_in_use(branch.keys)][-1:]
            erasure.renew()
        records = [self._record_of(branch, owner) for branch in owning.values()]
        is_confirmed = erasure.erase(self._pins, records, in_use)
        for name, branch in branches.items():
            if is_confirmed or branch.is_label:
                self._table.delete(self._branches + name)
            else:
                self._write(name, msgspec.structs.replace(branch, conversation="", updated_at=0.0))
            erasure.renew()

    def _record_of(self, branch: _Branch, owner: Owner) -> SaveRecord:
        size = self._chains.block_tokens
        record = SaveRecord(
            self._chains.namespace,
            branch.updated_at,
            user=owner.user,
            conversation=owner.conversation,
            salt=owner.salt,
            shared_tokens=branch.shared_blocks * size,
            prompt_tokens=len(branch.keys) * size,
        )
        blocks = dict(zip(branch.keys, self._chains.slots(branch.keys), strict=True))
        return record.with_blocks(blocks, range(size, (len(blocks) + 1) * size, size))

    def _write(self, name: str, branch: _Branch) -> None:
        self._table.put(self._branches + name, msgspec.msgpack.encode(branch), ttl_s=self._ttl_s)

    def _blocks_in_use(self, keys: Sequence[bytes]) -> int:
        """Return how many leading blocks belong to another branch too."""
        path = _path(keys)

        def neighbors(steps: int) -> list[str]:
            prefix = self._paths + path[: steps * _STEP_CHARS]
            entries = self._table.list(prefix, limit=_NEIGHBORS_MAX)
            return [entry.name.removeprefix(self._paths).partition("/")[2] for entry in entries]

        depths = range(1, len(path) // _STEP_CHARS + 1)
        deepest = bisect_left(depths, True, key=lambda steps: not neighbors(steps))
        found = map(self._branch, neighbors(deepest) if deepest else ())
        return max((common_prefix(keys, one.keys) for one in found if one), default=0)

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
    """Delete everything that was filed under a user, in all of the tenant's namespaces.

    That is the user's conversations with the blocks that only they use, tool results, semantic
    entries and image features. If nothing is filed, the result's `recorded` and `values` are 0.

    Raises:
        KvorumError: some data may remain; repeat the call.
    """
    return _delete_user(store, user, None)


def delete_salt(store: PromptStore, cache_salt: str | bytes) -> Deletion:
    """Delete the KV that was filed under a cache salt, with its pins, in all namespaces.

    Raises:
        KvorumError: some data may remain; repeat the call.
    """
    names, tally = recorded_salt_names(cache_salt), Tally()
    namespaces, errors = store.namespaces(), list[KvorumError]()
    for name in names:
        with _continuing(errors):
            _delete_blocks(store, Owner(salt=name), namespaces, tally, None)
    if errors:
        raise errors[0]
    return tally.result()


def _delete_user(store: PromptStore, user: Id, known: ConversationIndex | None) -> Deletion:
    owner, tally = Owner(hashed_name(user, "user")), Tally()
    namespaces, errors = store.namespaces(), list[KvorumError]()
    with _continuing(errors):
        tally.values = delete_values(store, user, namespaces, tally.unconfirmed)
    _delete_blocks(store, owner, namespaces, tally, known)
    if errors:
        raise errors[0]
    return tally.result()


def _delete_blocks(
    store: PromptStore,
    owner: Owner,
    namespaces: Sequence[str],
    tally: Tally,
    known: ConversationIndex | None,
) -> None:
    """Erase an owner's KV in the namespace of `known`, and in those of the store's cluster."""
    has_branches = bool(owner.user) and f"{store.name}.conversations" in namespaces
    if not (has_branches or f"{store.name}.saves" in namespaces):
        return

    def has_branch(namespace: str) -> bool:
        table = store.table("conversations", quota_bytes=QUOTA_BYTES)
        prefix = f"u/{hashed_name(namespace, 'namespace')}/{_prefix(owner)}"
        return bool(table.list(prefix, limit=1))

    errors: list[KvorumError] = []
    with _erasing(store, owner, tally) as erasure:
        filed = erasure.namespaces()
        if known is not None:
            with _continuing(errors):
                known.erase(erasure, owner)
        for namespace in namespaces:
            erasure.renew()
            is_done = known is not None and namespace == known.namespace
            if not is_done and (namespace in filed or (has_branches and has_branch(namespace))):
                with _continuing(errors), store.temporary_client(namespace) as client:
                    ConversationIndex(PinnedPrefixes(store, client)).erase(erasure, owner)
    if errors:
        raise errors[0]


@contextmanager
def _erasing(store: PromptStore, owner: Owner, tally: Tally) -> Iterator[Erasure]:
    index = SaveIndex(store)
    with index.locked() as lock:
        erasure = Erasure(index, lock, owner, tally)
        yield erasure
        erasure.finish()


@contextmanager
def _continuing(errors: list[KvorumError]) -> Iterator[None]:
    """Collect the error of a node that is down, so that the data on the others is still deleted."""
    try:
        yield
    except (UnavailableError, DrainingError) as error:
        errors.append(error)


def _owner(user: Id, *conversation: Id) -> str:
    names = [hashed_name(user, "user"), *(hashed_name(one, "conversation") for one in conversation)]
    for one in conversation:
        check_range(len(str(one)), 1, _ID_CHARS_MAX, "len(conversation)")
    return "/".join(names) + "/"


def _prefix(owner: Owner) -> str:
    """Return how the names of a user's or a conversation's branches start."""
    return f"{owner.user}/{owner.conversation}/" if owner.conversation else f"{owner.user}/"


def _path(keys: Sequence[bytes]) -> str:
    return "".join(short_name(keys[at], _STEP_CHARS) for at in _PATH_BLOCKS if at < len(keys))
