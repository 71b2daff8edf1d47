"""Removes the KV of a user, a conversation or a cache salt, with the pins that hold it.

The nodes find the blocks that carry that owner. Others are *listed*: by `ConversationIndex.record`,
or in the index of 0.8.0. Either way a user's blocks stay if an operator has pinned them, and every
other pin that has an erased block ends. For a salt, nothing stays.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, TypeAlias

from kvorum.client.api.sync import Client
from kvorum.client.lowlevel.chains import BlockSet, ChainOps
from kvorum.client.ops.erasure import erase_on_hosts, erase_on_members
from kvorum.client.ops.pins.entries import Entry, is_automatic, is_named
from kvorum.client.prompts.pins import PinnedPrefixes
from kvorum.client.prompts.saves import SaveRecord
from kvorum.client.types.results import Deletion
from kvorum.core import owners

OpenPins: TypeAlias = Callable[[str], AbstractContextManager[PinnedPrefixes]]
"""Opens the pins of a namespace."""


class Owner(NamedTuple):
    """Whose data to erase, by hashed names. One of `user` and `salt` is set."""

    user: str = ""
    conversation: str = ""
    salt: str = ""

    @property
    def tag(self) -> int:
        """What the nodes know it by."""
        if self.salt:
            return owners.salt_tag(self.salt)
        return owners.user_tag(self.user, self.conversation)

    def has(self, record: SaveRecord) -> bool:
        """Return whether a record of 0.8.0 is this owner's."""
        if self.salt:
            return record.salt == self.salt
        return record.user == self.user and self.conversation in ("", record.conversation)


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


def erase_owned(
    client: Client, open_pins: OpenPins, owner: Owner, tally: Tally, namespace: str = ""
) -> None:
    """Erase the blocks that carry an owner in the client's cluster; raises `KvorumError`.

    The members come first. They hold the pins, which hosts would otherwise copy again.
    """
    chains = ChainOps(client)
    if not chains.members_keep_owners():
        return
    counts, kept, handled = Counter[str](), Counter[str](), set[tuple[str, bytes]]()
    while True:  # until the members have left nothing new
        erased = chains.run(partial(erase_on_members, owner.tag, namespace))
        counts.update({name: erased.count(name) for name in erased.blocks})
        is_repeated = False
        for name, remaining in erased.remaining.items():
            new = {key: slot for key, slot in remaining.items() if (name, key) not in handled}
            handled.update((name, key) for key in new)
            if new:
                with open_pins(name) as pins:
                    own = _release_remaining(pins, new, owner, tally)
                    counts[name] += len(own) if pins.chains.is_strong() else 0
                kept[name] += len(new) - len(own)
                is_repeated = True
        if not is_repeated:
            break
    tally.unconfirmed |= erased.unconfirmed
    try:
        erased = chains.run(partial(erase_on_hosts, owner.tag, namespace))
        tally.unconfirmed |= erased.unconfirmed
        # Hosts also drop their copies of the kept blocks, and have those of the members' too.
        counts |= Counter({name: erased.count(name) - kept[name] for name in erased.blocks})
    finally:
        tally.kept += kept.total()
        tally.blocks += counts.total()
        tally.recorded += counts.total()


def _release_remaining(
    pins: PinnedPrefixes, blocks: BlockSet, owner: Owner, tally: Tally
) -> BlockSet:
    """Unpin the blocks that must not stay, or delete them on the strong tier, and return them."""
    is_strong = pins.chains.is_strong()
    own = _end_pins(pins, blocks, owner, () if is_strong else blocks)
    if is_strong:
        pins.chains.delete_blocks(own, tally.unconfirmed)
    else:
        pins.chains.unpin_blocks(own)  # a salt's may have pins without an entry
    return own


def erase_listed(
    pins: PinnedPrefixes, blocks: BlockSet, shared: Collection[bytes], owner: Owner, tally: Tally
) -> set[bytes] | None:
    """Delete blocks of one namespace, except a user's `shared` ones; raises `KvorumError`.

    Returns:
        Those that stay; None if a node has not confirmed the deletion.
    """
    present = pins.chains.stat_blocks(blocks)
    unshared = {key: slot for key, slot in blocks.items() if owner.salt or key not in shared}
    own = _end_pins(pins, unshared, owner, [key for key, stat in present.items() if stat.pinned])
    failed: set[str] = set()
    pins.chains.delete_blocks(own, failed)
    tally.blocks += len(own.keys() & present.keys())
    tally.recorded += len(own)
    tally.kept += len(present.keys() - own.keys())
    tally.unconfirmed |= failed
    return None if failed else blocks.keys() - own.keys()


def _end_pins(
    pins: PinnedPrefixes, blocks: BlockSet, owner: Owner, pinned: Collection[bytes]
) -> BlockSet:
    """Return the blocks that no operator's pin protects, after ending all pins that have any."""
    registry = pins.entries()
    protected = set() if owner.salt else operators_blocks(registry, pinned)
    own = {key: slot for key, slot in blocks.items() if key not in protected}
    for store, name, pin in registry:
        if not own.keys().isdisjoint(pin.keys):
            pins.release(name, lambda _: True, store)
    return own


def operators_blocks(registry: Sequence[Entry], pinned: Collection[bytes]) -> set[bytes]:
    """Return the blocks that an operator has pinned. `pinned` are some that the nodes have."""
    found = set(pinned).difference(key for entry in registry for key in entry.pin.keys)
    for _, name, pin in registry:
        found.update(pin.keys[: pin.external])
        # A request without a user may be that user's next turn, unless it has named its pin.
        if not is_automatic(name, pin) or (pin.names_no_user and is_named(name)):
            found.update(pin.keys)
    return found
