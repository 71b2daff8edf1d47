"""Online slot migration between shards. Executes the decisions of `kvorum.placement`.

Runs in the control process.
"""

from kvorum.node.migration.context import MigrationContext
from kvorum.node.migration.coordinator import MigrationCoordinator, TierMigrator
from kvorum.node.migration.host import MigrationHost

__all__ = ["MigrationContext", "MigrationCoordinator", "MigrationHost", "TierMigrator"]
