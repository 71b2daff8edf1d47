"""Assembles and runs the migration components of one node."""

from __future__ import annotations

import asyncio

from kvorum.node.reporting.monitor import Monitor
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
from kvorum.node.migration.throttle import MigrationThrottle


class MigrationHost:
    """Owns a node's migration components. Without a `monitor`, its throttle does not adapt."""

    def __init__(self, ground: MigrationContext, monitor: Monitor | None = None) -> None:
        self.streams = MigrationStreams(ground)
        self.throttle = MigrationThrottle(ground)
        self._monitor = monitor
        backfill = Backfill(ground, self.streams, self.throttle)
        self.executor = MigrationExecutor(ground, backfill)
        self._cleanup = OrphanCleanup(ground, backfill)
        self.rebalancer = Rebalancer(ground)
        eventual = EventualMigrator(ground, MoveClient(ground))
        strong = StrongMigrator(RemoteShards(ground), ground.groups)
        self._coordinator = MigrationCoordinator(ground.groups, ground.lifecycle, eventual, strong)

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.streams.run(), name="migration streams")
            if self._monitor is not None:
                group.create_task(self.throttle.run(self._monitor), name="migration throttle")
            group.create_task(self._coordinator.run(), name="migration coordinator")
            group.create_task(self._cleanup.run(), name="orphan cleanup")
