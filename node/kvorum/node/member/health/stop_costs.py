"""Says what a restart of a node loses or sends between zones, although it may be safe. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvorum.node.engine.events.base import NamespaceRecord
from kvorum.node.engine.status import EngineStatus

_HINT: Final = "drives on this member (cold_dir) would avoid this"


def stop_costs(
    status: EngineStatus, records: Iterable[NamespaceRecord], peers: int
) -> Iterator[str]:
    """Yield one sentence for each cost. `peers` counts the other members of the node's shard."""
    if peers == 0:
        yield "its shard has no other member, and serves nothing until the node is back"
    elif peers == 1:
        yield "a shard of 2 has no majority, and so no strong tier, until the node is back"
    yield from _block_costs(status, list(records), has_peers=peers > 0)


def _block_costs(
    status: EngineStatus, records: list[NamespaceRecord], *, has_peers: bool
) -> Iterator[str]:
    counters = status.counters
    used = {one.id: one.used_bytes for one in status.namespaces}
    local = sum(used.get(one.id, 0) for one in records if one.policy.at_writer)
    single = sum(used.get(one.id, 0) for one in records if _is_single_copy(one))
    shared = sum(used.values()) - local - single
    if counters.get("cold_capacity_bytes"):
        if has_peers and (local or single):
            yield "blocks with one copy stay on the disk, and miss until the node is back"
        if counters.get("cold_over_budget") and counters["cold_unwritten_blocks"]:
            blocks = counters["cold_unwritten_blocks"]
            yield f"the disk will not keep {blocks} blocks, because cold_daily_max is used up"
        return
    if not has_peers:
        if total := max(sum(used.values()) - status.pinned_bytes, 0):
            yield f"{_size(total)} will be lost; {_HINT}"
        return
    if local:
        yield (
            f"up to {_size(local)} that stay in this zone will be lost: other zones hold only what "
            f"fits in their free memory, which then crosses zones twice; {_HINT}"
        )
    if single:
        yield (
            f"{_size(single)} with one copy will move to other zones and back, which evicts as "
            f"much from full arenas; {_HINT}"
        )
    if shared:
        yield f"{_size(shared)} will come back from other zones after a restart; {_HINT}"


def _is_single_copy(record: NamespaceRecord) -> bool:
    return record.policy.replicas == 1 and not record.policy.at_writer


def _size(size_bytes: int) -> str:
    if size_bytes >= 1 << 30:
        return f"{size_bytes / (1 << 30):.1f} GiB"
    return f"{max(size_bytes >> 20, 1)} MiB"
