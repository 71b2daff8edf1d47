"""Collects the parts of incomplete blocks, in one group per block, writer and condition.

Parts from different writers are never mixed. Committed parts wait a bounded time for the rest. The
extent of an open part stays reserved even if its group ends, because the writer may still write to
it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeAlias

from kvorum.node.engine.context import EngineContext
from kvorum.node.engine.events.base import Condition, WriteItem
from kvorum.node.engine.eviction.retention import Retention
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.memory.reservations import Reservations
from kvorum.node.engine.timers import TimerHeap

BlockName: TypeAlias = "tuple[Namespace, bytes]"
GroupName: TypeAlias = "tuple[str, Condition, int]"


@dataclass(slots=True, eq=False)
class StagedGroup:
    """One writer's parts of one block.

    Attributes:
        item: the first part's metadata; later parts must have the same parent and index.
        parts: runs of the committed parts.
        open: number of parts being written.
        held: rows of the blocks that it replaces or extends, protected from eviction.
    """

    namespace: Namespace
    item: WriteItem
    writer: str
    condition: Condition
    parts: dict[int, int] = field(default_factory=dict)
    open: int = 0
    held: tuple[int, ...] = ()

    @property
    def name(self) -> GroupName:
        """Identifies the group among those of its block."""
        return self.writer, self.condition, self.item.if_group

    @property
    def complete(self) -> bool:
        """Whether all parts are committed."""
        return len(self.parts) == self.item.parts

    def runs(self) -> list[int]:
        """Return the runs of the committed parts in order."""
        return [self.parts[part] for part in sorted(self.parts)]


class StagingArea:
    """All incomplete groups."""

    def __init__(
        self, context: EngineContext, reservations: Reservations, retention: Retention, ttl_ms: int
    ) -> None:
        self._parts = context.parts
        self._clock = context.clock
        self._counters = context.counters
        self._reservations = reservations
        self._retention = retention
        self._ttl_ms = ttl_ms
        self._blocks: dict[BlockName, dict[GroupName, StagedGroup]] = {}
        self._waiting: TimerHeap[StagedGroup] = TimerHeap()

    def __iter__(self) -> Iterator[StagedGroup]:
        for groups in self._blocks.values():
            yield from groups.values()

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def find(self, namespace: Namespace, key: bytes, name: GroupName) -> StagedGroup | None:
        """Return a writer's group of a block, or None."""
        return self._blocks.get((namespace, key), {}).get(name)

    def add(self, group: StagedGroup) -> None:
        """Start a group and hold the blocks that it extends or replaces."""
        groups = self._blocks.setdefault((group.namespace, group.item.key), {})
        groups[group.name] = group
        for row in group.held:
            self._retention.hold(row)
        self._extend_deadline(group)

    def open_part(self, group: StagedGroup) -> None:
        """Count a part as being written."""
        group.open += 1
        self._extend_deadline(group)

    def close_part(self, group: StagedGroup) -> None:
        """Count a part as committed or aborted."""
        group.open -= 1
        self._extend_deadline(group)

    def add_part(self, group: StagedGroup, part: int, run: int) -> bool:
        """Add a committed part; return whether the group was restarted.

        An identical duplicate is released. A duplicate with other checksums comes from another
        computation, so the earlier parts are discarded.
        """
        old = group.parts.get(part)
        if old is not None and self.is_same(old, run):
            self._reservations.release(group.namespace, (run,))
            return False
        if old is not None:
            self._release_parts(group)
        group.parts[part] = run
        return old is not None

    def is_same(self, run: int, other: int) -> bool:
        """Return whether two runs have the same frames, checksums and codec."""
        parts = self._parts
        codec = parts.runs.codec[other]
        return parts.is_same(run, parts.frame_sizes(other), parts.checksums(other), codec)

    def transfer_parts(self, group: StagedGroup) -> None:
        """Transfer a group's parts to the visible block."""
        self._reservations.unstage(group.namespace, group.parts.values())
        group.parts.clear()

    def end(self, group: StagedGroup) -> None:
        """Release a group's committed parts, and remove it unless a part is still open."""
        self._release_parts(group)
        if group.open:
            return
        groups = self._blocks[group.namespace, group.item.key]
        del groups[group.name]
        if not groups:
            del self._blocks[group.namespace, group.item.key]
        self._waiting.discard(group)
        held, group.held = group.held, ()
        for row in held:
            self._retention.release(row)

    def end_if_idle(self, group: StagedGroup) -> None:
        """Remove a group that has no committed or open part."""
        if not group.parts and not group.open:
            self.end(group)

    def end_if_absent_groups(self, namespace: Namespace, key: bytes) -> None:
        """End the `IF_ABSENT` groups of a block that now exists."""
        for group in tuple(self._blocks.get((namespace, key), {}).values()):
            if group.condition is Condition.IF_ABSENT:
                self.end(group)

    def end_namespace(self, namespace: Namespace) -> None:
        """End all groups of a namespace that was deleted."""
        for group in tuple(self):
            if group.namespace is namespace:
                self.end(group)

    def expire(self, count_max: int) -> int:
        """End at most `count_max` groups that waited too long for a part; return how many."""
        count = 0
        while count < count_max:
            group = self._waiting.pop_due(self._clock.now_ms)
            if group is None:
                break
            count += 1
            if group.open:
                self._extend_deadline(group)
            else:
                self._counters.staged_expired += 1
                self.end(group)
        return count

    def _release_parts(self, group: StagedGroup) -> None:
        self._reservations.release(group.namespace, group.parts.values())
        group.parts.clear()

    def _extend_deadline(self, group: StagedGroup) -> None:
        self._waiting.set(group, self._clock.now_ms + self._ttl_ms)
