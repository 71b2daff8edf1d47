"""Decides which blocks of a faulty writer stay, and which are deleted.

Such an engine may have been right for most of its life, and stored the prefix of every
conversation. So its blocks are not deleted at once. They are *unverified*, and not loaded, until a
whole audit has matched them or found them wrong.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Collection, Sequence
from typing import Final

from kvorum.client.engines.shared.audit.evidence import Part, trim
from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.core.audit.ledger import Ledger

AUDITS_MAX: Final = 3
"""Audits of one hit that may leave it unverified. Its blocks then count as wrong."""
RETRY_S: Final = 5.0
"""Time after which an audit without a result, as of an aborted request, is repeated."""

_MATCHED_MAX: Final = 65_536
_PENDING_MAX: Final = 4_096


class Quarantine:
    """What one engine knows of the faulty writers' blocks. Reads no clock.

    Any thread may call it. `_lock` guards changes of the dicts, whose keys are the blocks' ids.
    """

    def __init__(self, engine: int) -> None:
        self._engine = engine
        self._lock = threading.Lock()
        self._matched: dict[int, bool] = {}
        """The blocks that whole audits have matched, and whether the members know that."""
        self._wrong: dict[int, None] = {}
        self._started_s: dict[int, float] = {}
        """By a hit's first suspect, which many prompts may share."""
        self._audits: dict[int, int] = {}
        """By a hit's last suspect, which belongs to the fewest prompts."""
        self._has_agreed = False

    def unverified(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        """Return the indices of the blocks that must not be loaded."""
        faulty = blocks.select(writers=ledger.faulty_writers())
        return [at for at in faulty if not self._has_matched(blocks, at)]

    def suspects(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        """Return the unverified blocks for which a hit needs an audit.

        An unverified window is no such block if the block that follows it has matched.
        """
        indices = self.unverified(blocks, ledger)
        return [
            at
            for at, successor in zip(indices, blocks.successors(indices), strict=True)
            if blocks.is_chained[at]
            or successor is None
            or not self._has_matched(blocks, successor)
        ]

    def wrong(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        """Return the indices of the faulty writers' blocks that are to be deleted."""
        faulty = ledger.faulty_writers()
        # No audit can verify a writer whose blocks were removed although whole audits matched.
        hidden = {x.writer for x in ledger.removals() if x.matching and not x.differing}
        indices = blocks.select(writers=faulty)
        return [
            at
            for at in indices
            if int(blocks.ids[at]) in self._wrong or int(blocks.writers[at]) in hidden
        ]

    def is_audited(self, suspects: Sequence[int], now_s: float) -> bool:
        """Return whether an audit of the first of these ids has started, and is not overdue."""
        return now_s < self._started_s.get(suspects[0], -math.inf) + RETRY_S

    def start_audit(self, suspects: Sequence[int], now_s: float) -> bool:
        """Return whether to audit a hit with these ids, and if so assume that it is audited."""
        if self.is_audited(suspects, now_s):
            return False
        with self._lock:
            self._started_s[suspects[0]] = now_s
            trim(self._started_s, _PENDING_MAX)
        return True

    def observe_agreement(self, writers: Collection[int], ledger: Ledger) -> None:
        """Record the writers of blocks that have matched in any audit."""
        if set(writers) - ledger.faulty_writers() - {self._engine}:
            self._has_agreed = True

    def observe_matches(self, ids: Collection[int], *, are_shared: bool = False) -> None:
        """Record blocks that a whole audit has matched, here or on another engine."""
        with self._lock:
            for block in ids:
                self._matched[block] = self._matched.pop(block, False) or are_shared
            trim(self._matched, _MATCHED_MAX)

    def end_audit(
        self, blocks: HitBlocks, ledger: Ledger, audited: Sequence[int], differing: Part | None
    ) -> int | None:
        """Return the index of the block that a whole audit shows to be wrong, if it has one.

        Args:
            blocks: those of the hit. `observe_matches` has those that have matched.
            ledger: the latest one.
            audited: the ids of the hit's suspects when the audit started.
            differing: its first part that differs.
        """
        suspects = self.suspects(blocks, ledger)
        candidates = [] if differing is None else self._causes(blocks, ledger, differing)
        with self._lock:
            if audited:
                self._started_s.pop(audited[0], None)
                count = self._audits[audited[-1]] = self._audits.get(audited[-1], 0) + 1
                trim(self._audits, _PENDING_MAX)
                if differing is None and count >= AUDITS_MAX:
                    candidates = suspects
            if not candidates:
                return None
            self._wrong[int(blocks.ids[candidates[0]])] = None
            trim(self._wrong, _PENDING_MAX)
        return candidates[0]

    def unknown(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        """Return the ids whose match on another engine would spare a hit its audit."""
        if not self.suspects(blocks, ledger):
            return []
        return [block for block in _evidence(blocks, ledger) if block not in self._matched]

    def take_unshared(self, blocks: HitBlocks, ledger: Ledger) -> list[int]:
        """Return the ids of a hit's matches that other engines need, and assume that they get them.

        This engine may have the same fault, such as the same wrong weights. So it must first have
        agreed with another engine, or have found a block of a faulty writer wrong.
        """
        faulty = ledger.faulty_writers()
        removals = (finding for finding in ledger.removals() if finding.writer in faulty)
        if not (self._has_agreed or any(self._engine in x.differing for x in removals)):
            return []
        ids = [block for block in _evidence(blocks, ledger) if self._matched.get(block) is False]
        self.observe_matches(ids, are_shared=True)
        return ids

    def _causes(self, blocks: HitBlocks, ledger: Ledger, differing: Part) -> list[int]:
        """Return the unverified blocks in a differing part, or else the suspects before its end."""
        end = blocks.index_at(differing.end)
        inside = [
            at
            for at in self.unverified(blocks, ledger)
            if blocks.index_at(differing.start) <= at < end
            and blocks.writers[at] == differing.writer
        ]
        return inside or [at for at in self.suspects(blocks, ledger) if at < end]

    def _has_matched(self, blocks: HitBlocks, index: int) -> bool:
        return int(blocks.ids[index]) in self._matched


def audit_extent(
    blocks: HitBlocks, ledger: Ledger, suspects: Sequence[int], end_max: int
) -> tuple[int, list[int]]:
    """Return where an audit of some ids ends, and the ends of the windows that it should compare.

    Those are the windows from which another engine has continued, or a hit would.
    """
    indices, faulty = blocks.select(suspects), ledger.faulty_writers()
    ends, window_ends = blocks.ends[indices].tolist(), set()
    for at, successor in zip(indices, blocks.successors(indices), strict=True):
        # Another engine's block shows that a window was right, and that this engine agrees.
        if successor is not None and blocks.ends[successor] <= end_max:
            ends.append(int(blocks.ends[successor]))
        if blocks.is_chained[at]:
            continue
        if successor is None or int(blocks.writers[successor]) not in faulty:
            window_ends.add(int(blocks.ends[at]))
    return max(ends), sorted(window_ends)


def _evidence(blocks: HitBlocks, ledger: Ledger) -> list[int]:
    """Return the ids of the faulty writers' blocks, and of the blocks that follow their windows."""
    faulty = blocks.select(writers=ledger.faulty_writers())
    windows = [at for at in faulty if not blocks.is_chained[at]]
    successors = {at for at in blocks.successors(windows) if at is not None}
    ids: list[int] = blocks.ids[sorted(successors.union(faulty))].tolist()
    return ids
