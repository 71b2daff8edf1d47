"""Former import path of `kvorum.node.migration`."""

from kvorum.node.migration.assembly import MigrationHost
from kvorum.node.migration.context import MigrationContext
from kvorum.node.migration.coordinator import MigrationCoordinator, TierMigrator

__all__ = ["Carrier", "Ground", "Mover", "Moving"]

# Names released in 0.1.0.
Carrier = TierMigrator
Ground = MigrationContext
Mover = MigrationCoordinator
Moving = MigrationHost
