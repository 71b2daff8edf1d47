"""Ground: what the strong tier of one node stands on: its shard's group, its store, its peers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from kvorum.consensus.machines import NamespaceEntry, ShardMachine
from kvorum.consensus.machines.shard.commands import Ownership
from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.consensus.machines.shard.slot_ownership import NOWHERE, SlotOwnership
from kvorum.core.errors import UnavailableError
from kvorum.node.engine.events import NamespaceId
from kvorum.node.groups.group import Group
from kvorum.node.strong.payload import PayloadId
from kvorum.node.strong.peer_client import PeerClient
from kvorum.node.strong.store.payload_store import PayloadStore
from kvorum.placement import Member


@dataclass(frozen=True, slots=True)
class StrongContext:
    """What the strong tier of one node stands on.

    Attributes:
        group: the shard's group.
        store: this node's payloads.
        members: the members of the shard by zone; bit i of a manifest's zones is member i's.
        own: which of them this node is.
        peers: the others.
        find: returns a namespace, deleted or not; None if there never was one.
        namespaces: returns all that exist.
        far: returns the members of another shard, nearest first; none if there is no such shard.
    """

    group: Group[ShardMachine]
    store: PayloadStore
    members: Sequence[Member]
    own: int
    peers: Sequence[PeerClient]
    find: Callable[[NamespaceId], NamespaceEntry | None]
    namespaces: Callable[[], Iterable[NamespaceEntry]]
    far: Callable[[int], Sequence[PeerClient]] = lambda _: ()

    @property
    def own_bit(self) -> int:
        """This node's bit in a manifest's zones."""
        return 1 << self.own

    @property
    def territory(self) -> SlotOwnership:
        """What the shard's group owns, and which slots come or go.

        Raises:
            UnavailableError: it was born just now, and has not learned it yet.
        """
        territory = self.group.machine.territory
        if not territory.ownership.epoch:
            raise UnavailableError("the shard does not know yet what it owns", retry_after_s=0.5)
        return territory

    @property
    def ownership(self) -> Ownership:
        """What the shard's group owns; raises as `territory` does."""
        return self.territory.ownership

    @property
    def zones_min(self) -> int:
        """Zones that must hold a payload before a manifest may name it.

        Raises:
            UnavailableError: as `ownership`.
        """
        return self.ownership.zones_min

    def reads(self, slot: int, *, is_mapped: bool) -> bool:
        """Whether a slot is read here: its shard's group knows best, whatever the map says.

        Args:
            slot: which.
            is_mapped: what this node's map says, for a group that has not learned what it owns.
        """
        territory = self.group.machine.territory
        return territory.answers(slot) if territory.ownership.epoch else is_mapped

    def writes(self, slot: int, *, is_mapped: bool) -> bool:
        """Whether a write of a slot may take effect here, by and by; see `reads`."""
        awaited = self.group.machine.territory.is_awaited(slot)
        return self.reads(slot, is_mapped=is_mapped) or (is_mapped and awaited)

    def former(self, slot: int) -> Sequence[PeerClient]:
        """Return the members of the shard that a slot came from; none if it always was here."""
        passage = self.group.machine.territory.passages.find(slot)
        return () if passage is None or passage.origin == NOWHERE else self.far(passage.origin)

    def zones_of(self, bits: int) -> list[str]:
        """Return the names of the zones of a manifest."""
        return [member.zone for at, member in enumerate(self.members) if bits >> at & 1]


def payload_ids(manifest: Manifest) -> Iterator[PayloadId]:
    """Yield the names of all parts of a block's payload."""
    for part in range(manifest.parts):
        yield PayloadId(manifest.write_id, part)


def named_records(machine: ShardMachine) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and the record of every named value, in one go."""
    view = machine.named.view(frozen=False)
    try:
        for part in view.parts():
            yield from part
    finally:
        view.close()
