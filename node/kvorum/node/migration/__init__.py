"""Moving slots between shards while the cluster serves: what the decisions of `placement` cause."""

from kvorum.node.migration.context import MigrationContext
from kvorum.node.migration.coordinator import MigrationCoordinator, TierMigrator
from kvorum.node.migration.host import MigrationHost

__all__ = ["MigrationContext", "MigrationCoordinator", "MigrationHost", "TierMigrator"]
