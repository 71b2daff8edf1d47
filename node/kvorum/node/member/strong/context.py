"""Dependencies shared by the strong tier's components: the shard's group, store and peers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.commands import Ownership
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.consensus.machines.shard.slot_ownership import NOWHERE, SlotOwnership
from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.group import Group
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.strong.payload import PayloadId
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.store.payload_store import PayloadStore
from kvorum.placement.topology import Member

_REFUSED_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class StrongContext:
    """The strong tier's view of its node and shard.

    Attributes:
        members: the shard's members sorted by zone. Member i has bit i in a manifest's zones.
        own: this node's index in `members`.
        peers: clients for the other members.
        find: returns a namespace, even a deleted one; None if it never existed.
        namespaces: returns all live namespaces.
        remote_peers: returns another shard's members, nearest first; empty for an unknown shard.
        tenant_quotas: returns the bytes allowed per node, by tenant.
        refused: payloads whose write was refused, until `PayloadCollector` removes them.
        has_refused: wakes that collector.
        needs_scan: starts a scan of `PayloadRepair`, as when a local payload was lost.
    """

    group: Group[ShardMachine]
    store: PayloadStore
    members: Sequence[Member]
    own: int
    peers: Sequence[PeerClient]
    find: Callable[[NamespaceId], NamespaceEntry | None]
    namespaces: Callable[[], Iterable[NamespaceEntry]]
    remote_peers: Callable[[int], Sequence[PeerClient]] = lambda _: ()
    tenant_quotas: Callable[[], Mapping[str, int]] = dict
    refused: deque[PayloadId] = field(default_factory=lambda: deque(maxlen=_REFUSED_MAX))
    has_refused: asyncio.Event = field(default_factory=asyncio.Event)
    needs_scan: asyncio.Event = field(default_factory=asyncio.Event)

    def discard_soon(self, ids: Iterable[PayloadId]) -> None:
        """Have payloads that no later commit can reference removed in all zones."""
        self.refused.extend(ids)
        if self.refused:
            self.has_refused.set()

    async def remove_corrupt(self, payload_id: PayloadId) -> bool:
        """Remove a corrupt payload and have it fetched again; False if it was already gone."""
        if self.store.find(payload_id) is None:
            return False
        await self.store.remove_corrupt(payload_id)
        self.needs_scan.set()
        return True

    @property
    def own_bit(self) -> int:
        """This node's bit in a manifest's zones."""
        return 1 << self.own

    @property
    def slot_ownership(self) -> SlotOwnership:
        """The slots that the shard's group owns or is migrating."""
        slot_ownership = self.group.machine.slot_ownership
        if not slot_ownership.ownership.epoch:
            raise UnavailableError(
                "the shard's slot ownership is not initialized yet", retry_after_s=0.5
            )
        return slot_ownership

    @property
    def ownership(self) -> Ownership:
        """The shard's slot assignment. Raises like `slot_ownership`."""
        return self.slot_ownership.ownership

    @property
    def zones_min(self) -> int:
        """Zones that must hold a payload before its manifest commits. Raises like `ownership`."""
        return self.ownership.zones_min

    def serves_reads(self, slot: int, *, is_mapped: bool) -> bool:
        """Whether this shard serves reads of a slot. The group's state overrides the map.

        `is_mapped` is the cluster map's answer, used until the group has slots assigned.
        """
        slot_ownership = self.group.machine.slot_ownership
        return slot_ownership.serves_reads(slot) if slot_ownership.ownership.epoch else is_mapped

    def accepts_writes(self, slot: int, *, is_mapped: bool) -> bool:
        """Whether this shard accepts writes to a slot, now or once a migration completes."""
        awaited = self.group.machine.slot_ownership.blocks_writes(slot)
        return self.serves_reads(slot, is_mapped=is_mapped) or (is_mapped and awaited)

    def source_peers(self, slot: int) -> Sequence[PeerClient]:
        """Return the members of the shard that a slot migrated from, if any."""
        migration = self.group.machine.slot_ownership.migrations.find(slot)
        return (
            ()
            if migration is None or migration.origin == NOWHERE
            else self.remote_peers(migration.origin)
        )

    def zones_of(self, bits: int) -> list[str]:
        """Return the zone names for a manifest's zone bits."""
        return [member.zone for at, member in enumerate(self.members) if bits >> at & 1]


def payload_ids(manifest: Manifest) -> Iterator[PayloadId]:
    """Yield the payload IDs of all parts of a block."""
    for part in range(manifest.parts):
        yield PayloadId(manifest.write_id, part)


def named_records(machine: ShardMachine) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and record of every named value. Do not await while iterating."""
    view = machine.named.view(frozen=False)
    try:
        for part in view.parts():
            yield from part
    finally:
        view.close()
