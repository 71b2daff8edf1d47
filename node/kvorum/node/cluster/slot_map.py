"""Atlas: the cluster map that this node goes by, and the file that keeps it.

The cluster file founds a cluster: who its members are, and who owns which slot at first. From then
on the control group says who owns what. Its word is kept on disk before anybody here goes by it, so
that a node which is started again while it can hear nobody goes by the newest map that it ever
knew. It never goes back to an older one.

Standing: which slots this node serves by now: those of its shard, and those on their way.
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
"""Name of the file in the node's state folder."""
_MAGIC: Final = b"KVS1"
_DIGEST_BYTES: Final = 32

Tell: TypeAlias = Callable[[ClusterMap], Awaitable[None]]
"""Makes the other half of the node go by a map."""

SlotsListener: TypeAlias = Callable[[SlotMap], Awaitable[None]]
"""Makes the data process go by the owners of the slots, before anything in this process does."""


class ClusterMapStore:
    """The cluster map of one node.

    Args:
        cluster: what the cluster was founded with.
        folder: where the node keeps its state.
        tell: makes the data process go by a map, before anything in this process does.

    Attributes:
        map: members and slots at the newest epoch known. Look it up anew for each request.
    """

    def __init__(self, cluster: ClusterFile, folder: Path, tell: Tell) -> None:
        self.map = cluster.map
        self._digest = cluster.digest()
        self._path = folder / FILE
        self._tell = tell
        self._changed = asyncio.Event()
        self._recollect()

    async def adopt(self, epoch: int, slots: SlotMap) -> None:
        """Go by what the control group says, unless that is old.

        Raises:
            KvorumError: the data process was not told; this process goes by the old map still.
        """
        if epoch <= self.map.epoch:
            if epoch < self.map.epoch:
                _LOG.warning("an old map is not obeyed: epoch=%d known=%d", epoch, self.map.epoch)
            return
        fresh = self._successor(epoch, slots)
        if fresh is None:
            return
        try:
            await asyncio.to_thread(self._keep, fresh)
        except OSError as error:  # it is right even so, as long as this process lives
            _LOG.warning("the map is not kept on disk: epoch=%d: %s", epoch, error)
        await self._tell(fresh)
        self.map = fresh
        _LOG.info("map changed: epoch=%d", epoch)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def after(self, epoch: int) -> ClusterMap:
        """Return the map once it is newer than `epoch`; the caller bounds the wait."""
        while self.map.epoch <= epoch:
            await self._changed.wait()
        return self.map

    def _successor(self, epoch: int, slots: SlotMap) -> ClusterMap | None:
        """Return the founding members with other slots; None if they do not fit together."""
        try:
            return ClusterMap(self.map.cluster, epoch, self.map.members, slots)
        except InvalidArgumentError as error:
            _LOG.error(
                "a map does not fit the cluster file: epoch=%d: %s", epoch, error
            )  # no defect of this place
            return None

    def _recollect(self) -> None:
        """Go by what was kept, if it is of this cluster and newer than its founding."""
        try:
            data = read_checksummed(self._path, _MAGIC)
            if data is None or data[:_DIGEST_BYTES] != self._digest:
                return
            epoch, slots = decode_slots(data[_DIGEST_BYTES:])
        except (OSError, MalformedError) as error:
            _LOG.warning("the map of before is not known again: %s", error)
            return
        if epoch > self.map.epoch:
            self.map = self._successor(epoch, slots) or self.map

    def _keep(self, fresh: ClusterMap) -> None:
        body = self._digest + encode_slots(fresh.epoch, fresh.slots)
        write_checksummed(self._path, _MAGIC, body)


class ServedSlots:
    """What one node stands for.

    Args:
        shard: the node's.
        cluster_map: members, and who owns which slot at first.
        tell: see there.

    Attributes:
        map: the cluster's map.
        slots: owners as this node goes by them; see `placement.moves.served`.
        moves: batches from or to this node's shard as the control group has them, by number.
        onward: which shard has to be told of what is stored here, by slot.
    """

    def __init__(self, shard: int, cluster_map: ClusterMap, tell: SlotsListener) -> None:
        self.map = cluster_map
        self.slots = cluster_map.slots
        self.moves: dict[int, MoveEntry] = {}
        self.onward: dict[int, int] = {}
        self._shard = shard
        self._tell = tell
        self._left: set[int] = set()
        self._settling = asyncio.Lock()

    def serves(self, slot: int) -> bool:
        """Return whether this node serves a slot."""
        return self.slots.owners[slot] == self._shard

    async def adopt(self, cluster_map: ClusterMap) -> None:
        """Go by another map.

        Raises:
            KvorumError: the data process was not told; it is told with the next change.
        """
        self.map = cluster_map
        await self._settle()

    async def shift(self, number: int, entry: MoveEntry | None) -> None:
        """Go by what a batch is at; without an entry, it was forgotten.

        Raises:
            KvorumError: see `adopt`.
        """
        if entry is None:
            if self.moves.pop(number, None) is None:
                return
        elif self._shard in entry.batch[:2]:
            self.moves[number] = entry
        else:
            return
        if entry is None or entry.is_over:
            self._left.discard(number)
        await self._settle()

    async def leave(self, number: int) -> None:
        """Serve the slots of a batch no longer, but for those that this node's shard owns.

        Raises:
            KvorumError: see `adopt`.
        """
        self._left.add(number)
        await self._settle()

    async def _settle(self) -> None:
        async with self._settling:
            moving = {number: (one.batch, one.step) for number, one in self.moves.items()}
            staying = (one for number, one in moving.items() if number not in self._left)
            slots = served(self.map.slots, self._shard, staying)
            if slots != self.slots:
                await self._tell(slots)
                self.slots = slots
            # A store that began before this node left the slots may end after it.
            self.onward = {
                slot: batch.target
                for batch, step in moving.values()
                if batch.source == self._shard and step in COPYING | SWITCHED
                for slot in batch.slots
            }
