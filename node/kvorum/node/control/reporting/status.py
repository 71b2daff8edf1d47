"""The parts of a node's status that several kinds of node have in common."""

from __future__ import annotations

import os
import resource
from pathlib import Path
from typing import Final

from kvorum.node.engine.status import NamespaceUsage
from kvorum.v1 import cluster_pb2

_STATM: Final = Path("/proc/self/statm")
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int:
    """Return the resident memory of this process, shared memory included."""
    if _STATM.exists():
        return int(_STATM.read_text().split()[1]) * _PAGE_BYTES
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024  # peak, not current


def namespace_status(
    use: NamespaceUsage, tenant: str | None, cross_zone_bytes: int
) -> cluster_pb2.NamespaceStatus:
    """Return a namespace's usage. Operators see all tenants, so the name gets a prefix."""
    return cluster_pb2.NamespaceStatus(
        name=use.id.name if tenant else f"{use.id.tenant}/{use.id.name}",
        blocks=use.blocks,
        used_bytes=use.used_bytes,
        lookup_hits=use.lookup_hits,
        lookup_misses=use.lookup_misses,
        cross_zone_bytes=cross_zone_bytes,
        disk_bytes=use.disk_bytes,
    )
