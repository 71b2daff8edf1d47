"""The import path of `kvorum.cli.local.cluster` released in 0.1.0."""

from kvorum.cli.local.cluster import LocalCluster, LocalSettings

__all__ = ["LocalCluster", "LocalSettings"]
