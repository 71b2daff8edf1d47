"""Assembles and runs the migration components of one node."""

from __future__ import annotations

import asyncio

from kvorum.node.member.migration.context import MigrationContext
from kvorum.node.member.migration.coordinator import MigrationCoordinator, Rebalancer
from kvorum.node.member.migration.eventual import EventualMigrator, MoveClient
from kvorum.node.member.migration.executor import (
    MigrationExecutor,
    MigrationStreams,
    OrphanCleanup,
    ShardCopier,
)
from kvorum.node.member.migration.strong import RemoteShards, StrongMigrator
from kvorum.node.member.replication.throttle import NodeThrottle
from kvorum.node.member.reporting.monitor import Monitor


class MigrationHost:
    """Owns a node's migration components, and runs the node's `throttle`."""

    def __init__(self, context: MigrationContext, monitor: Monitor, throttle: NodeThrottle) -> None:
        self.streams = MigrationStreams(context)
        self.throttle = throttle
        self._monitor = monitor
        copier = ShardCopier(context, self.streams, self.throttle)
        self._cleanup = OrphanCleanup(context, copier)
        self.executor = MigrationExecutor(context, copier, self._cleanup)
        self.rebalancer = Rebalancer(context)
        eventual = EventualMigrator(context, MoveClient(context))
        strong = StrongMigrator(RemoteShards(context), context.groups)
        self._coordinator = MigrationCoordinator(
            context.groups, context.lifecycle, eventual, strong
        )

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.streams.run(), name="migration streams")
            adapting = self.throttle.run(self._monitor.delays, self._monitor.client_load)
            group.create_task(adapting, name="throttle")
            group.create_task(self._coordinator.run(), name="migration coordinator")
            group.create_task(self._cleanup.run(), name="orphan cleanup")
