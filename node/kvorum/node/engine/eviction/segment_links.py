"""Links between the segments of a prompt, so that eviction takes its tail first.

Placement spreads the segments of a prompt over many nodes. With segments 0, 2 and 3 on this node:

    [0]  <-- anchor --  [2]  <-- anchor --  [3]
     '--> successor 1    '--> successor 3    '--> successor 4

The *anchor* of a segment is the last block of the nearest earlier segment in this arena. It cannot
be evicted while the link exists, and the eviction policy sees both segments as one chain. The
*successors* of a segment are the first keys of the segments that continue it, on any node; they are
pruned when its last copy is evicted (`kvorum.node.member.cluster.prefix_pruner`).

Links come from `RETAIN` and `ANNOUNCE` lookups. They are hints: they never change what a read
returns, are not persisted, and the next lookup of a prompt restores them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.structures.columns import present
from kvorum.node.engine.eviction.policy import EvictionPolicy
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.table import HAS_COPY, LINKED, NO_ROW, REACHABLE, TRACKED, BlockTable

_LINK_BYTES: Final = 400
_SUCCESSOR_BYTES: Final = 240


@dataclass(frozen=True, slots=True)
class PromptPath:
    """The segments of one prompt that belong on this node, in prompt order.

    Attributes:
        namespace: the prompt's namespace.
        segments: the block keys of each segment; only the last can be incomplete.
        successors: the first key after each segment; the last segment may have none.
    """

    namespace: Namespace
    segments: Sequence[Sequence[bytes]]
    successors: Sequence[bytes]


class SegmentLinks:
    """Anchors and successors of the segments on this node.

    Attributes:
        anchors: the anchor of each linked segment, by the segment's first block.
        heads: the inverse of `anchors`.
        index_bytes: estimated memory of anchors and successors.
    """

    def __init__(
        self,
        rows: BlockTable,
        policy: EvictionPolicy,
        hold: Callable[[int], None],
        release: Callable[[int], None],
    ) -> None:
        self._rows = rows
        self.policy = policy
        self._hold = hold
        self._release = release
        self.anchors: dict[int, int] = {}
        self.heads: dict[int, set[int]] = {}
        self.index_bytes = 0
        self._successors: dict[int, tuple[bytes, ...]] = {}
        self._expected: dict[bytes, tuple[PromptPath, int]] = {}
        self._announced: deque[PromptPath] = deque()
        self._announced_blocks = 0

    def connect(self, path: PromptPath) -> None:
        """Link the segments of a prompt that are present."""
        find, anchor = path.namespace.rows.get, None
        for position, keys in enumerate(path.segments):
            self._link(find(keys[0]), anchor)
            if (end := find(keys[-1])) is not None:
                anchor = end
                self._add_successor(end, path, position)

    def announce(self, path: PromptPath) -> None:
        """Link the segments that are present, and the others when they arrive."""
        self.connect(path)
        present = path.namespace.rows
        absent = [at for at, keys in enumerate(path.segments) if keys[-1] not in present]
        if not absent:
            return
        start = max(absent[0] - 1, 0)
        path = PromptPath(path.namespace, path.segments[start:], path.successors[start:])
        for position, keys in enumerate(path.segments):
            self._expected.update(dict.fromkeys(keys, (path, position)))
            self._announced_blocks += len(keys)
        self._announced.append(path)
        while self._announced_blocks > limits.ANNOUNCED_BLOCKS_MAX:
            self._expire(self._announced.popleft())

    def ancestors(self, namespace: Namespace, key: bytes) -> list[int]:
        """Return the blocks to hold so that an announced block does not evict its own prefix.

        Segments arrive concurrently, from the client and from replicas, so any earlier segment may
        be incomplete and not linked yet. Holding a block after a gap would protect nothing.
        """
        path, position = self._expected.get(key, (None, 0))
        if path is None or path.namespace is not namespace:
            return []
        return self._ends(namespace, path.segments[: position + 1])

    def unwritten_descendants(self, namespace: Namespace, key: bytes) -> list[int]:
        """Like `ancestors`, for the later segments of the prompt that have no cold copy yet."""
        path, position = self._expected.get(key, (None, 0))
        if path is None or path.namespace is not namespace:
            return []
        ends = self._ends(namespace, path.segments[position + 1 :])
        return [row for row in ends if not self._rows.flags[row] & HAS_COPY]

    def _ends(self, namespace: Namespace, segments: Sequence[Sequence[bytes]]) -> list[int]:
        """Return the last reachable block of each segment that has one."""
        rows, found = namespace.rows, []
        for keys in segments:
            for key in present(rows, reversed(keys)):
                if self._rows.flags[rows[key]] & REACHABLE:
                    found.append(rows[key])
                    break
        return found

    def arrived(self, namespace: Namespace, rows: Iterable[int]) -> None:
        """Link blocks that were just added to the eviction policy."""
        table, find, size = self._rows, namespace.rows.get, namespace.blocks_per_segment
        for row in rows:
            index = table.index[row]
            if 0 < index % size < size - 1:
                continue
            if index and not index % size:
                self._link(row, find(table.parent[row]))
            path, at = self._expected.get(table.key[row], (None, 0))
            if path is not None and path.namespace is namespace:
                near = slice(max(at - 1, 0), at + 2)
                self.connect(PromptPath(namespace, path.segments[near], path.successors[near]))

    def exclusive_anchors(self, row: int) -> Iterator[int]:
        """Yield the anchors before `row` that were not used since and that no other prompt has."""
        table = self._rows
        while (anchor := self.anchors.get(table.root_of(row))) is not None:
            if len(self.heads[anchor]) > 1 or table.used_ms[anchor] > table.used_ms[row]:
                return
            yield anchor
            row = anchor

    def unlink(self, head: int) -> None:
        """Detach a segment from its anchor, if it has one."""
        if head in self.anchors:
            self.policy.link(head, NO_ROW)
            self._release_anchor(head)

    def drop(self, row: int) -> None:
        """Remove a block from the eviction policy, with the links that start or end at it."""
        for head in tuple(self.heads.get(row, ())):
            self.unlink(head)
        self.policy.drop(row)
        if row in self.anchors:
            self._release_anchor(row)

    def pop_successors(self, row: int) -> tuple[bytes, ...]:
        """Return and forget the successors of a block."""
        successors = self._successors.pop(row, ())
        self.index_bytes -= _SUCCESSOR_BYTES * len(successors)
        return successors

    def _link(self, head: int | None, anchor: int | None) -> None:
        if head is None or anchor is None:
            return
        table, current = self._rows, self.anchors.get(head)
        # Strictly increasing positions rule out cycles, whatever keys a client sends.
        after = -1 if current is None else table.index[current]
        if not after < table.index[anchor] < table.index[head] or table.parent_row[head] != NO_ROW:
            return
        # A pinned segment would keep its anchors in the arena beyond `pinned_bytes_max`.
        if not table.flags[head] & table.flags[anchor] & TRACKED or table.pins[head]:
            return
        self.unlink(head)
        self._hold(anchor)
        self.anchors[head] = anchor
        self.heads.setdefault(anchor, set()).add(head)
        self.index_bytes += _LINK_BYTES
        table.flags[head] |= LINKED
        table.flags[anchor] |= LINKED
        self.policy.link(head, anchor)

    def _release_anchor(self, head: int) -> None:
        anchor = self.anchors.pop(head)
        self.heads[anchor].remove(head)
        if not self.heads[anchor]:
            del self.heads[anchor]
        self.index_bytes -= _LINK_BYTES
        self._release(anchor)

    def _add_successor(self, end: int, path: PromptPath, position: int) -> None:
        known = self._successors.get(end, ())
        if position < len(path.successors) and (key := path.successors[position]) not in known:
            kept = self._successors[end] = (*known, key)[-limits.SEGMENT_SUCCESSORS_MAX :]
            self.index_bytes += _SUCCESSOR_BYTES * (len(kept) - len(known))
            self._rows.flags[end] |= LINKED

    def _expire(self, path: PromptPath) -> None:
        for keys in path.segments:
            self._announced_blocks -= len(keys)
            for key in keys:
                if key in self._expected and self._expected[key][0] is path:
                    del self._expected[key]
