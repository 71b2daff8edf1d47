"""Measures a node's resident memory, and flips bits in its arena."""

from __future__ import annotations

from bench.resident import resident_bytes
from kvorum.tools.chaos.faults.processes import flip_in_arena

__all__ = ("flip_in_arena", "resident_bytes")
