"""What a node's memory holds: how much of it is resident, and a bit flipped in its arena."""

from __future__ import annotations

from bench.resident import resident_bytes
from kvorum.cli.chaos.faults.processes import flip_in_arena

__all__ = ("flip_in_arena", "resident_bytes")
