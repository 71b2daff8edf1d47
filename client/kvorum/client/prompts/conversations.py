"""The index from users and conversations to the KV blocks of their prompts.

Each branch of a conversation has two entries. `u/<namespace>/<user>/<conversation>/<last key>`
holds its block keys. `p/<namespace>/<path>/<user>/<conversation>/<last key>` is empty; its path
abbreviates the keys, so that listing a prefix of the path finds the branches that share blocks.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import msgspec

from kvorum.client.ops.calls import check_lease
from kvorum.client.prompts.pins import PinnedPrefixes, is_automatic
from kvorum.client.prompts.records import Id, decode_record, hashed_name, short_name
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.prompts.users import delete_values
from kvorum.client.types.results import Deletion, Hit
from kvorum.core import limits
from kvorum.core.errors import DrainingError, KvorumError, UnavailableError
from kvorum.core.extras import KeyExtras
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


class ConversationIndex:
    """Indexes the conversations in the namespace of `pins`. It stores no tokens and is thread-safe.

    Args:
        pins: the namespace's pinned prefixes, which deletions preserve.
        ttl_s: seconds after which an entry expires. Its blocks can then no longer be deleted by
            user, so the namespace's TTL should not be longer.
    """

    def __init__(self, pins: PinnedPrefixes, *, ttl_s: float | timedelta = 7 * 86_400) -> None:
        self._pins = pins
        self._store, self._chains = pins.store, pins.chains
        self._ttl_s = check_duration(ttl_s, "ttl_s")
        self._table = pins.store.table("conversations", quota_bytes=QUOTA_BYTES)
        namespace = hashed_name(self._chains.namespace, "namespace")
        self._branches, self._paths = f"u/{namespace}/", f"p/{namespace}/"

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
        check_range(shared_tokens, 0, limits.PROMPT_TOKENS_MAX, "shared_tokens")
        with self._store.best_effort():
            keys = self._chains.keys(tokens, extras)
            self.record_keys(user, conversation, keys, shared_tokens // self._chains.block_tokens)
            return True
        return False

    def record_keys(
        self, user: Id, conversation: Id, keys: list[bytes], shared_blocks: int, tokens: int = 0
    ) -> None:
        """Internal: record a turn by its block keys; raises `KvorumError`."""
        owner = _owner(user, conversation)
        branch = _Branch(str(conversation), keys, shared_blocks, time.time(), tokens)
        names = [owner + short_name(key) for key in (b"", *keys)]
        self._write(names[-1], branch)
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
        """Delete a user's conversations here, and then all that `prompts.delete_user` does."""
        unconfirmed: set[str] = set()  # this namespace may be in another cluster than the store
        owner, blocks, errors = _owner(user), 0, list[KvorumError]()
        with _continuing(errors):
            blocks = self.delete_branches(owner, unconfirmed)
        rest = delete_user(self._store, user)
        if errors:
            raise errors[0]
        return Deletion(blocks + rest, rest.values, unconfirmed.union(rest.unconfirmed))

    def delete_conversation(self, user: Id, conversation: Id) -> Deletion:
        """Delete one conversation and the blocks that only it uses; raises like `delete_user`."""
        unconfirmed: set[str] = set()
        blocks = self.delete_branches(_owner(user, conversation), unconfirmed)
        return Deletion(blocks, 0, unconfirmed)

    def delete_branches(self, owner: str, unconfirmed: set[str]) -> int:
        """Internal: delete the branches whose names start with `owner`; see `BlockOps.delete`."""
        branches, deleted, failed = self._read(owner), 0, set[str]()
        # Paths go first, so that two concurrent deletions do not each keep blocks for the other.
        # A branch goes last, so that a repeated call finds it.
        for name, branch in branches.items():
            self._table.delete(self._path_entry(branch.keys, name))
        errors: list[KvorumError] = []
        for branch in branches.values():
            with _continuing(errors):
                deleted += self._delete_blocks(branch, branches.values(), failed)
        if errors:
            raise errors[0]
        for name, branch in branches.items():
            if failed:
                self._write(name, msgspec.structs.replace(branch, conversation="", updated_at=0.0))
            else:
                self._table.delete(self._branches + name)
        unconfirmed |= failed
        return deleted

    def _delete_blocks(self, branch: _Branch, branches: Iterable[_Branch], failed: set[str]) -> int:
        """Delete the blocks that only the owner of `branches` uses."""
        kept = max(
            self._pins.permanent_blocks(branch.keys),
            self._blocks_in_use(branch.keys),
            *(common_prefix(branch.keys, x.keys[: x.shared_blocks]) for x in branches),
        )
        own = set(branch.keys[kept:])
        for name, pin in self._pins.read().items():
            if is_automatic(name, pin) and not own.isdisjoint(pin.keys):
                self._pins.unpin(name)
        return self._chains.delete(branch.keys, kept, failed)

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
    entries and image features.

    Raises:
        KvorumError: some data may remain; repeat the call.
    """
    owner, blocks, unconfirmed = _owner(user), 0, set[str]()
    namespaces = store.namespaces()
    values, errors = 0, list[KvorumError]()
    with _continuing(errors):
        values = delete_values(store, user, namespaces, unconfirmed)
    if f"{store.name}.conversations" in namespaces:
        table = store.table("conversations", quota_bytes=QUOTA_BYTES)
        for namespace in namespaces:
            if table.list(f"u/{hashed_name(namespace, 'namespace')}/{owner}", limit=1):
                with _continuing(errors), store.temporary_client(namespace) as client:
                    index = ConversationIndex(PinnedPrefixes(store, client))
                    blocks += index.delete_branches(owner, unconfirmed)
    if errors:
        raise errors[0]
    return Deletion(blocks, values, unconfirmed)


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


def _path(keys: Sequence[bytes]) -> str:
    return "".join(short_name(keys[at], _STEP_CHARS) for at in _PATH_BLOCKS if at < len(keys))
