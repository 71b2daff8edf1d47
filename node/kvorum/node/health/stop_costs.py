"""Says what a restart of a node loses or sends between zones, although it may be safe. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.node.engine.events import NamespaceRecord
from kvorum.node.engine.status import EngineStatus

_HINT: Final = "a cold tier (cold_dir) avoids this"


def stop_costs(
    status: EngineStatus, records: Iterable[NamespaceRecord], *, has_peers: bool
) -> Iterator[str]:
    """Yield one sentence for each cost."""
    counters = status.counters
    if counters.get("cold_capacity_bytes"):
        if counters.get("cold_over_budget") and counters["cold_unwritten_blocks"]:
            blocks = counters["cold_unwritten_blocks"]
            yield f"the disk will not keep {blocks} blocks, because cold_daily_max is used up"
        return
    used = {one.id: one.used_bytes for one in status.namespaces}
    local = sum(used.get(one.id, 0) for one in records if one.policy.at_writer)
    shared = sum(used.values()) - local
    if not has_peers:
        if local + shared:
            yield f"{_size(local + shared)} will be lost; {_HINT}"
        return
    if local:
        yield (
            f"up to {_size(local)} that stay in this zone will be lost: other zones hold only what "
            f"fits in their free memory, which then crosses zones twice; {_HINT}"
        )
    if shared:
        yield f"{_size(shared)} will come back from other zones; {_HINT}"


def _size(size_bytes: int) -> str:
    if size_bytes >= 1 << 30:
        return f"{size_bytes / (1 << 30):.1f} GiB"
    return f"{max(size_bytes >> 20, 1)} MiB"
