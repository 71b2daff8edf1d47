"""The node's cluster map, its copy on disk, and the slots that the node currently serves.

The cluster file defines the members and the initial slot owners; after that the control group
decides ownership. Each map is persisted before it is used, so a node that restarts without reaching
the control group uses the newest map it has seen. The epoch never decreases.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

from kvorum.consensus.machines import MalformedError
from kvorum.consensus.machines.control.commands import decode_slots, encode_slots
from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.storage.files import read_checksummed, write_checksummed
from kvorum.placement import ClusterFile, ClusterMap, SlotMap
from kvorum.placement.moves import COPYING, SWITCHED, served

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "slots"
"""File name in the state directory."""
_MAGIC: Final = b"KVS1"
_DIGEST_BYTES: Final = 32

MapListener: TypeAlias = Callable[[ClusterMap], Awaitable[None]]
"""Applies a map to the data process."""

SlotsListener: TypeAlias = Callable[[SlotMap], Awaitable[None]]
"""Applies slot owners to the data process, before this process uses them."""


class ClusterMapStore:
    """Holds and persists the newest cluster map. `listener` gets each map before it is used.

    Attributes:
        map: the map with the newest known epoch. Read it again for each request.
    """

    def __init__(self, cluster: ClusterFile, folder: Path, listener: MapListener) -> None:
        self.map = cluster.map
        self._digest = cluster.digest()
        self._path = folder / FILE
        self._listener = listener
        self._changed = asyncio.Event()
        self._load()

    async def adopt(self, epoch: int, slots: SlotMap) -> None:
        """Switch to a map from the control group, unless it is stale.

        Raises:
            KvorumError: the listener failed; the old map stays in use.
        """
        if epoch <= self.map.epoch:
            if epoch < self.map.epoch:
                _LOG.warning("ignoring stale cluster map: epoch=%d known=%d", epoch, self.map.epoch)
            return
        new_map = self._with_slots(epoch, slots)
        if new_map is None:
            return
        try:
            await asyncio.to_thread(self._persist, new_map)
        except OSError as error:  # the map is still valid in memory
            _LOG.warning("failed to persist cluster map: epoch=%d: %s", epoch, error)
        await self._listener(new_map)
        self.map = new_map
        _LOG.info("cluster map changed: epoch=%d", epoch)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_newer(self, epoch: int) -> ClusterMap:
        """Wait for a map newer than `epoch`. The caller sets the timeout."""
        while self.map.epoch <= epoch:
            await self._changed.wait()
        return self.map

    def _with_slots(self, epoch: int, slots: SlotMap) -> ClusterMap | None:
        """Return a map with the same members and new slots, or None if that is invalid."""
        try:
            return ClusterMap(self.map.cluster, epoch, self.map.members, slots)
        except InvalidArgumentError as error:
            _LOG.error("cluster map does not match the cluster file: epoch=%d: %s", epoch, error)
            return None

    def _load(self) -> None:
        """Load the persisted map if it belongs to this cluster and is newer."""
        try:
            data = read_checksummed(self._path, _MAGIC)
            if data is None or data[:_DIGEST_BYTES] != self._digest:
                return
            epoch, slots = decode_slots(data[_DIGEST_BYTES:])
        except (OSError, MalformedError) as error:
            _LOG.warning("failed to load the persisted cluster map: %s", error)
            return
        if epoch > self.map.epoch:
            self.map = self._with_slots(epoch, slots) or self.map

    def _persist(self, new_map: ClusterMap) -> None:
        body = self._digest + encode_slots(new_map.epoch, new_map.slots)
        write_checksummed(self._path, _MAGIC, body)


class ServedSlots:
    """The slots that this node serves: those of its shard and those being migrated.

    Attributes:
        map: the cluster map.
        slots: effective slot owners on this node; see `placement.moves.served`.
        moves: migration batches from or to this shard, by number.
        forward_targets: for each outgoing slot, the shard to which writes are forwarded.
    """

    def __init__(self, shard: int, cluster_map: ClusterMap, listener: SlotsListener) -> None:
        self.map = cluster_map
        self.slots = cluster_map.slots
        self.moves: dict[int, MoveEntry] = {}
        self.forward_targets: dict[int, int] = {}
        self._shard = shard
        self._listener = listener
        self._released: set[int] = set()
        self._lock = asyncio.Lock()

    def serves(self, slot: int) -> bool:
        """Return whether this node serves a slot."""
        return self.slots.owners[slot] == self._shard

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
                self.slots = slots
            # Includes released batches: a store that began before the release may finish after it.
            self.forward_targets = {
                slot: batch.target
                for batch, step in moving.values()
                if batch.source == self._shard and step in COPYING | SWITCHED
                for slot in batch.slots
            }
