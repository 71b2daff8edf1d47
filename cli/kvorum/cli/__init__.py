"""The `kvorum` command, and `LocalCluster`, which runs a cluster on this machine.

The command owns flags, logging, signals and exit codes.
Exports are imported lazily to keep every command's startup fast.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvorum.cli.local.cluster import LocalCluster, LocalSettings

__all__ = ["LocalCluster", "LocalSettings"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("kvorum.cli.local.cluster"), name)
