"""Counts the bytes that cross zones, and the bytes that clients restore.

A caller states its zone in the gRPC metadata, which also covers the bulk session that it opens. The
node that accepted a connection counts both directions, so a sum over all nodes has each byte once.
The counts are status counters named `zone_DIRECTION_bytes:ZONE`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

ZONE_HEADER: Final = "kvorum-zone"
UNKNOWN_ZONE: Final = "(unknown)"
"""Stands for callers that state no zone. Their bytes may or may not cross zones."""
OTHER_ZONE: Final = "(other)"
"""Stands for zones in which the cluster has no member."""

_COUNTER: Final = re.compile(r"zone_(sent|received)_bytes:(.+)")


def caller_zone(
    metadata: Iterable[tuple[str, str | bytes]] | None, own: str, zones: Collection[str]
) -> str:
    """Return the name under which a caller's bytes are counted; empty if it is in zone `own`."""
    for key, value in metadata or ():
        if key == ZONE_HEADER:
            return "" if value == own else str(value) if value in zones else OTHER_ZONE
    return UNKNOWN_ZONE


def counter_names(zone: str) -> tuple[str, str]:
    """Return the counters of the bytes sent to, and received from, callers in a zone."""
    return f"zone_sent_bytes:{zone}", f"zone_received_bytes:{zone}"


def traffic_of(counters: Mapping[str, int]) -> dict[tuple[str, ...], int]:
    """Return the bytes in a node's counters, by the callers' zone and by direction."""
    matches = filter(None, map(_COUNTER.fullmatch, counters))
    return {(match[2], match[1]): counters[match[0]] for match in matches}


def cross_zone_bytes(counters: Mapping[str, int]) -> int:
    """Return the bytes that a node exchanged with callers known to be in other zones."""
    return sum(size for (zone, _), size in traffic_of(counters).items() if zone != UNKNOWN_ZONE)


def restored_bytes(counters: Mapping[str, int]) -> int:
    """Return the payload that clients received from a node."""
    return counters.get("delivered_bytes", 0) + counters.get("bulk_delivered_bytes", 0)


def sent_bytes(counters: Mapping[str, int]) -> int:
    """Return all bytes that went to clients through the bulk plane, shared memory and gRPC."""
    names = ("bulk_bytes_out", "bulk_shared_bytes_out", "located_bytes", "grpc_sent_bytes")
    # A pull is counted before its bytes reach the socket, which those of an aborted one never do.
    to_nodes = min(counters.get("bulk_call_bytes_out", 0), counters.get("bulk_bytes_out", 0))
    return sum(counters.get(name, 0) for name in names) - to_nodes
