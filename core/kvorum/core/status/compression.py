"""What the nodes' compression saves, as `kvorum status` shows it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

_COUNTERS: Final = {
    "memory": ("used_bytes", "warm_arena_saved_bytes"),
    "disk": ("cold_file_bytes", "warm_disk_saved_bytes"),
}
SAVING_COUNTS: Final = tuple(saved for _, saved in _COUNTERS.values())
"""The figures that a host's report has for this."""


def compression_status(nodes: Iterable[Mapping[str, int]]) -> dict[str, Any] | None:
    """Add up the nodes' counters by tier; None if no node has a compressed block."""
    saving = [node for node in nodes if any(map(node.get, SAVING_COUNTS))]
    if not saving:
        return None
    tiers = {}
    for tier, names in _COUNTERS.items():
        used, saved = (sum(node.get(name, 0) for node in saving) for name in names)
        ratio = (used + saved) / used if used else None
        tiers[tier] = {"used_bytes": used, "saved_bytes": saved, "ratio": ratio}
    return {"nodes": len(saving), **tiers}
