"""The `kvorum` command: its flags, output, logging, signals and exit codes.

It also exports `LocalCluster`, which runs a cluster on this machine.
"""

from typing import TYPE_CHECKING

from kvorum.system.lazy_exports import lazy_exports

__all__ = ["LocalCluster", "LocalSettings"]

if TYPE_CHECKING:
    from kvorum.tools.local.cluster import LocalCluster, LocalSettings
else:
    __getattr__ = lazy_exports(
        __name__,
        {
            "LocalCluster": "kvorum.tools.local.cluster",
            "LocalSettings": "kvorum.tools.local.cluster",
        },
    )
