"""Counters of the bulk plane."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, fields

from kvorum.core.errors import KvorumError


@dataclass(slots=True)
class Counters:
    """Bulk-plane counters; all but `connections` only increase.

    Attributes:
        connections: connections currently open.
        accepted: connections accepted.
        arena_shared: local connections that were allowed to map the arena.
        refused: connections rejected at the connection limit.
        cut_off: connections dropped for a stall or an authentication timeout.
        bytes_in: bytes received on connections that have closed.
        bytes_out: bytes sent on those.
        cpu_us: estimated CPU time of serving connections on the event loop, without busy polling.
        shared_bytes_in: payload stored through shared memory.
        shared_bytes_out: payload viewed in shared memory, or located there for a client that
            sends no tallies.
        delivered_bytes: payload sent to, viewed by or located for such clients.
        call_bytes_in: bytes of the CALL frames received.
        call_bytes_out: bytes of those sent, and of the responses to PULL.
        items_read: parts returned by GET or VIEW.
        items_stored: parts accepted.
        crc_failures: received parts that failed their checksum.
        reports: parts that clients reported as corrupt.
        reports_confirmed: reported parts that were corrupt in the arena.
        lease_expiries: views that expired.
        overloaded: requests rejected by a limit.
        errors: error responses by code name.
    """

    connections: int = 0
    accepted: int = 0
    arena_shared: int = 0
    refused: int = 0
    cut_off: int = 0
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    cpu_us: int = 0
    shared_bytes_in: int = 0
    shared_bytes_out: int = 0
    delivered_bytes: int = 0
    call_bytes_in: int = 0
    call_bytes_out: int = 0
    items_read: int = 0
    items_stored: int = 0
    crc_failures: int = 0
    reports: int = 0
    reports_confirmed: int = 0
    lease_expiries: int = 0
    overloaded: int = 0
    errors: Counter[str] = field(default_factory=Counter)

    def as_dict(self) -> dict[str, int | dict[str, int]]:
        """Return all counters by name."""
        values = {one.name: getattr(self, one.name) for one in fields(self)}
        return values | {"errors": dict(self.errors)}

    def failed(self, error: KvorumError) -> None:
        """Count an error response."""
        self.errors[error.code.name] += 1
