"""Online slot migration between shards. Executes the decisions of `kvorum.placement`.

Runs in a member's control process.
"""

from kvorum.node.migration.assembly import MigrationHost
from kvorum.node.migration.context import MigrationContext
from kvorum.node.migration.coordinator import MigrationCoordinator, TierMigrator

__all__ = ["MigrationContext", "MigrationCoordinator", "MigrationHost", "TierMigrator"]
