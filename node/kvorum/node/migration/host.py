"""Moving: all parts of one node that move slots, put together."""

from __future__ import annotations

import asyncio

from kvorum.node.migration.context import MigrationContext
from kvorum.node.migration.coordinator import MigrationCoordinator, Rebalancer
from kvorum.node.migration.eventual import EventualMigrator, MoveClient
from kvorum.node.migration.executor import (
    Backfill,
    MigrationExecutor,
    MigrationStreams,
    OrphanCleanup,
)
from kvorum.node.migration.strong import RemoteShards, StrongMigrator


class MigrationHost:
    """What one node does for moves.

    Args:
        ground: what its parts stand on.

    Attributes:
        bridges: carry to other shards what is stored here while slots go there.
        departing: carries out what the driver of moves asks of this node.
        rebalancing: for operators.
    """

    def __init__(self, ground: MigrationContext) -> None:
        self.bridges = MigrationStreams(ground)
        bringing = Backfill(ground, self.bridges)
        self.departing = MigrationExecutor(ground, bringing)
        self._tidying = OrphanCleanup(ground, bringing)
        self.rebalancing = Rebalancer(ground)
        eventual = EventualMigrator(ground, MoveClient(ground))
        strong = StrongMigrator(RemoteShards(ground), ground.groups)
        self._mover = MigrationCoordinator(ground.groups, ground.lifecycle, eventual, strong)

    async def run(self) -> None:
        """Do what this node does for moves by itself, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.bridges.run(), name="bridges")
            group.create_task(self._mover.run(), name="mover")
            group.create_task(self._tidying.run(), name="tidying")
