"""The node's current cluster map and credentials, and the slots that the node serves.

Each change from the control group is persisted before it is used, so a node that restarts without
reaching the control group uses the newest state it has seen. The epoch never decreases.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final, Protocol, TypeAlias

from kvorum.consensus.errors import UnknownCommandError, check_level
from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.state import ClusterState, contradiction, slot_difference
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import Credential
from kvorum.placement.moves import COPYING, SWITCHED, served
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member

_LOG: Final = logging.getLogger(__name__)

SlotsListener: TypeAlias = Callable[[SlotMap], Awaitable[None]]
"""Applies slot owners to the data process, before this process uses them."""


ALL_SLOTS: Final = tuple(range(limits.SLOTS))


class StateListener(Protocol):
    """Applies changes of the cluster's state to a node."""

    async def on_map(self, cluster_map: ClusterMap) -> None:
        """Apply a map before it is published."""

    async def on_credentials(self, changed: Sequence[Credential]) -> None:
        """Apply the credentials that have changed since bootstrap."""

    def on_removed(self, error: KvorumError | None) -> None:
        """Stop the node, because it was retired or because of `error`."""


class ClusterMapStore:
    """Holds and persists the newest cluster state.

    Attributes:
        state: as last received from the control group.
        map: `state.map` with this node's actual address. Read it again for each request.
        member: this node.
        moved: addresses that the cluster file or the settings changed, by member name.
        is_confirmed: whether the control group has ever listed this node as a member.

    Raises:
        InvalidArgumentError: `file` contradicts the stored state, or this node is not a member.
    """

    def __init__(self, file: ClusterFile, config: NodeConfig) -> None:
        self._directory = config.state_folder
        self.listeners: list[StateListener] = []
        self._changed = asyncio.Event()
        stored = ClusterState.load(self._directory)
        if stored is not None and stored.retired:
            raise _retired(config.name)
        self.is_confirmed = stored is not None
        self.state = (
            stored.with_file(file) if stored else ClusterState.initial(file, self._directory)
        )
        known = self.state.map.member(config.name)
        if (config.zone or known.zone, config.shard or known.shard) != (known.zone, known.shard):
            raise InvalidArgumentError(
                f"{known.name} is in zone {known.zone} and shard {known.shard}",
                field="zone" if config.zone not in ("", known.zone) else "shard",
                hint="a member cannot change its zone or shard",
            )
        self.moved = self.state.moved_addresses(file)
        address = config.address or self.moved.get(known.name, known.address)
        self.member = replace(known, address=address)
        self.map = self._with_own_address(self.state.map)

    @property
    def protocol_level(self) -> int:
        """The cluster's protocol level. It is stored, so it is known without a quorum."""
        return self.state.protocol_level

    async def adopt_level(self, level: int) -> None:
        """Switch to a higher protocol level, or stop the node if its release lacks that."""
        if level <= self.protocol_level:
            return
        try:
            check_level(level, "the cluster")
        except UnknownCommandError as error:
            for listener in self.listeners:
                listener.on_removed(error)
            raise
        state = replace(self.state, protocol_level=level)
        if self.is_confirmed:
            await self._persist(state)
        self.state = state
        _LOG.info("protocol level raised: level=%d", level)

    async def adopt(
        self, epoch: int, slots: SlotMap, members: Sequence[Member], incarnation: int = 0
    ) -> None:
        """Switch to a map from the control group, unless it is stale.

        Raises:
            KvorumError: the listener failed or this node must stop; the old map stays in use.
        """
        is_listed = any(one.name == self.member.name for one in members)
        if epoch <= self.map.epoch:
            self._check_bootstrap(epoch, slots)
            self.is_confirmed = self.is_confirmed or (is_listed and epoch == self.map.epoch)
            # A node that outlived its cluster must not report the old map as the new cluster's.
            is_same = is_listed and epoch == self.map.epoch and slots == self.map.slots
            if is_same and incarnation and not self.state.incarnation:
                state = replace(self.state, incarnation=incarnation)
                await self._persist(state)
                self.state = state
            return
        received = ClusterMap(self.map.cluster, epoch, tuple(members), slots)
        state = replace(self.state, map=received, incarnation=incarnation)
        if not is_listed:
            if self.is_confirmed:
                await self._persist(replace(state, retired=True))
                _LOG.info("node retired: name=%s", self.member.name)
                for listener in self.listeners:
                    listener.on_removed(None)
                raise _retired(self.member.name)
            return  # a member of the file that has not registered yet
        new_map = self._with_own_address(state.map)
        await self._persist(state)
        for listener in self.listeners:
            await listener.on_map(new_map)
        self.state, self.map, self.is_confirmed = state, new_map, True
        _LOG.info("cluster map changed: epoch=%d members=%d", epoch, len(members))
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def adopt_credentials(self, revision: int, changed: tuple[Credential, ...]) -> None:
        """Switch to the credentials of a control revision, unless they are stale."""
        known = self.state
        if revision <= known.revision or (known.revision and changed == known.credentials):
            return
        state = replace(known, credentials=changed, revision=revision)
        if self.is_confirmed:
            await self._persist(state)
        for listener in self.listeners:
            await listener.on_credentials(changed)
        self.state = state

    async def wait_newer(self, epoch: int) -> ClusterMap:
        """Wait for a map newer than `epoch`. The caller sets the timeout."""
        while self.map.epoch <= epoch:
            await self._changed.wait()
        return self.map

    def _check_bootstrap(self, epoch: int, slots: SlotMap) -> None:
        """Refuse a file that would override the control group, when no state was stored."""
        file = self.state.bootstrap.map
        if not self.is_confirmed and self.map.epoch == file.epoch and slots != file.slots:
            differences = [slot_difference(file.slots, slots)]
            if epoch != file.epoch:
                differences.append(f"the epoch is {epoch}, not {file.epoch}")
            error = contradiction(differences)
            for listener in self.listeners:
                listener.on_removed(error)
            raise error

    def _with_own_address(self, cluster_map: ClusterMap) -> ClusterMap:
        own = self.member
        members = tuple(own if one.name == own.name else one for one in cluster_map.members)
        return replace(cluster_map, members=members)

    async def _persist(self, state: ClusterState) -> None:
        try:
            await asyncio.to_thread(state.save, self._directory)
        except OSError as error:  # the state is still valid in memory
            _LOG.warning("failed to persist cluster state: epoch=%d: %s", state.map.epoch, error)


def _retired(name: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{name} was retired from the cluster",
        field="state_dir",
        hint="to join again, start with an empty state directory",
    )


class ServedSlots:
    """The slots that this node serves: those of its shard and those being migrated.

    Attributes:
        map: the cluster map.
        slots: effective slot owners on this node; see `placement.moves.served`.
        moves: migration batches from or to this shard, by number.
        forward_targets: for each outgoing slot, the shard to which writes are forwarded.
        mirrored: the hot slots of other shards of which this node holds copies.
        mirrored_until_s: the `time.monotonic` until which it may serve those.
    """

    def __init__(self, shard: int, cluster_map: ClusterMap, listener: SlotsListener) -> None:
        self.map = cluster_map
        self.moves: dict[int, MoveEntry] = {}
        self.forward_targets: dict[int, int] = {}
        self.mirrored: frozenset[int] = frozenset()
        self.mirrored_until_s = 0.0
        self._shard = shard
        self._listener = listener
        self._released: set[int] = set()
        self._lock = asyncio.Lock()
        self._set_slots(cluster_map.slots)

    def serves(self, slot: int) -> bool:
        """Return whether this node serves a slot."""
        return self.slots.owners[slot] == self._shard

    def serves_mirror(self, slot: int) -> bool:
        """Return whether a slot of another shard may be read here."""
        return slot in self.mirrored and time.monotonic() < self.mirrored_until_s

    def moving(self) -> set[int]:
        """Return the slots that are migrating from or to this shard."""
        return {slot for one in self.moves.values() if not one.is_over for slot in one.batch.slots}

    def unserved(self) -> tuple[int, ...]:
        """Return the slots that this node does not serve."""
        return self._unserved

    def _set_slots(self, slots: SlotMap) -> None:
        self.slots, shard = slots, self._shard
        self._unserved = tuple([slot for slot, owner in enumerate(slots.owners) if owner != shard])

    async def adopt(self, cluster_map: ClusterMap) -> None:
        """Switch to a new cluster map.

        Raises:
            KvorumError: the data process was not updated; the next change retries.
        """
        self.map = cluster_map
        await self._recompute()

    async def update_move(self, number: int, entry: MoveEntry | None) -> None:
        """Apply the new state of a migration batch; None removes the batch."""
        if entry is None:
            if self.moves.pop(number, None) is None:
                return
        elif self._shard in entry.batch[:2]:
            self.moves[number] = entry
        else:
            return
        if entry is None or entry.is_over:
            self._released.discard(number)
        await self._recompute()

    async def release(self, number: int) -> None:
        """Stop serving a batch's slots, except those that this shard owns."""
        self._released.add(number)
        await self._recompute()

    async def _recompute(self) -> None:
        async with self._lock:
            moving = {number: (one.batch, one.step) for number, one in self.moves.items()}
            staying = (one for number, one in moving.items() if number not in self._released)
            slots = served(self.map.slots, self._shard, staying)
            if slots != self.slots:
                await self._listener(slots)
                self._set_slots(slots)
            # Includes released batches: a store that began before the release may finish after it.
            self.forward_targets = {
                slot: batch.target
                for batch, step in moving.values()
                if batch.source == self._shard and step in COPYING | SWITCHED
                for slot in batch.slots
            }
