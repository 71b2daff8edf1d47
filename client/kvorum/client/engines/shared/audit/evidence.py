"""What one engine has learned from its audits: its opinions, and the hits that it does not load."""

from __future__ import annotations

import itertools
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.core.audit.ledger import Comparison, FindingState, Ledger, Opinion
from kvorum.core.audit.rules import RECHECK_MS, dissenters, distrusted_writers

_CHECKS_PER_SUSPICION: Final = 2
"""Other prompts of a suspected writer that are audited whole. It is one while only
another engine has differed."""
_MATCHED_MAX: Final = 65_536
_DISPUTES_MAX: Final = 1_024


class Part(NamedTuple):
    """What one comparison covers: the blocks of one writer that start in a range of tokens."""

    start: int
    end: int
    writer: int


class Evidence:
    """Combines an engine's own results with the ledger. Reads no clock.

    Blocks are named by their ids. The dicts without values are sets in the order of insertion.
    """

    def __init__(self, engine: int) -> None:
        self.ledger = Ledger()
        self._engine = engine
        self._differing: dict[int, None] = {}
        self._doubted: dict[int, None] = {}
        """Blocks that wait for a whole audit, although none has differed on them."""
        self._cleared: dict[int, None] = {}
        """Disputed blocks that have matched here."""
        self._matched_whole: dict[int, None] = {}
        self._matched_last: dict[int, None] = {}
        self._checked_s: dict[int, float] = {}
        self._distrusted: set[int] = set()
        self._checks: dict[tuple[int, int], int] = {}
        """For each suspected writer and the cause of that, the audits that it should get."""
        self._checks_done: dict[tuple[int, int], int] = {}

    def follow(self, ledger: Ledger) -> None:
        """Use a newer ledger."""
        self.ledger = ledger
        self._distrusted = distrusted_writers(ledger.findings, self._engine)
        checks = {}
        for finding in ledger.findings:
            if finding.state is FindingState.REMOVED:
                self._differing.pop(finding.block, None)
                checks[finding.writer, finding.block] = _CHECKS_PER_SUSPICION
            elif finding.state is FindingState.DISPUTED:
                is_own = self._engine in dissenters(finding)
                checks[finding.writer, finding.block] = _CHECKS_PER_SUSPICION if is_own else 1
            elif finding.state is FindingState.DISMISSED:
                # An engine that was outvoted may compute wrongly, and so write wrongly too.
                checks.update({(engine, finding.block): 1 for engine in dissenters(finding)})
        exempt = ledger.faulty_writers() | {self._engine}
        self._distrusted -= exempt
        self._checks = {key: count for key, count in checks.items() if key[0] not in exempt}
        self._checks_done = {key: self._checks_done.get(key, 0) for key in self._checks}

    @property
    def has_doubts(self) -> bool:
        """Whether `is_disputed` or `start_check` can be true of any hit."""
        return bool(self._disputed_ids() or self._distrusted or self._suspects())

    def doubt(self, blocks: HitBlocks, first_token: int) -> None:
        """Load a hit from a position on only after a whole audit, unless it has passed one."""
        ids = blocks.ids[blocks.index_at(first_token) :].tolist()
        unmatched = [block for block in ids if block not in self._matched_whole]
        _add(self._doubted, unmatched[:1], _DISPUTES_MAX)

    def is_disputed(self, blocks: HitBlocks) -> bool:
        """Return whether a hit must not be loaded."""
        return bool(self._disputed(blocks))

    def start_check(self, blocks: HitBlocks, now_s: float) -> bool:
        """Return whether a hit should be audited whole, and if so assume that it is."""
        if disputed := self._disputed(blocks):
            checked_s = self._checked_s.get(disputed[0])
            if checked_s is not None and now_s < checked_s + RECHECK_MS / 1_000:
                return False
            self._checked_s[disputed[0]] = now_s
            trim(self._checked_s, _DISPUTES_MAX)
            return True
        writers = {int(blocks.writers[at]) for at in self._unmatched(blocks, self._suspects())}
        for key in self._checks:
            if key[0] in writers:
                self._checks_done[key] += 1
        return bool(writers)

    def is_new(self, blocks: HitBlocks, *, is_whole: bool) -> bool:
        """Return whether an audit would compare a block that has not matched in that way."""
        if is_whole:
            return not self._matched_whole.keys() >= set(blocks.ids.tolist())
        return int(blocks.ids[-1]) not in self._matched_last

    def is_repeated(self, blocks: HitBlocks, differing: Part) -> bool:
        """Return whether a difference is in a block that this engine already does not load."""
        block = int(blocks.ids[_first_of(blocks, differing)])
        return block in self._differing or differing.writer in self._distrusted

    def record_short(self, blocks: HitBlocks, differing: Part | None) -> list[Opinion]:
        """Record an audit that continued a loaded prefix, and return what to report."""
        if differing is None:
            _add(self._matched_last, blocks.ids[-1:].tolist(), _MATCHED_MAX)
            return []
        index = _first_of(blocks, differing)
        first = index
        while first and blocks.writers[first - 1] == differing.writer:
            first -= 1
        _add(self._differing, [int(blocks.ids[index])], _DISPUTES_MAX)
        return [_opinion(Comparison.DIFFERS_AFTER_LOAD, blocks, index, first, differing.end)]

    def record_whole(
        self, blocks: HitBlocks, compared: Collection[Part], differing: Part | None
    ) -> list[Opinion]:
        """Record a whole audit with its first differing part, and return what to report."""
        end = max(part.end for part in compared)
        first_wrong = len(blocks.ids) if differing is None else _first_of(blocks, differing)
        for at in blocks.select(self._doubted):
            self._doubted.pop(int(blocks.ids[at]), None)
        comparisons = {}
        for at in blocks.select(self._disputed_ids()):
            start, writer = blocks.starts[at], blocks.writers[at]
            if at > first_wrong:
                comparisons[at] = Comparison.SUPERSEDED
            elif any(x.start <= start < x.end and x.writer == writer for x in compared):
                comparisons[at] = Comparison.MATCHES
        if differing is not None:
            comparisons[first_wrong] = Comparison.DIFFERS
        opinions = [_opinion(result, blocks, at, at, end) for at, result in comparisons.items()]
        for opinion in opinions:
            self._differing.pop(opinion.block, None)
            if opinion.comparison is Comparison.DIFFERS:
                _add(self._differing, [opinion.block], _DISPUTES_MAX)
            elif opinion.comparison is Comparison.MATCHES:
                _add(self._cleared, [opinion.block], _DISPUTES_MAX)
        matched = blocks.ids[: min(first_wrong, blocks.index_at(end))]
        _add(self._matched_whole, matched.tolist(), _MATCHED_MAX)
        return opinions

    def _disputed_ids(self) -> set[int]:
        listed = {x.block for x in self.ledger.findings if x.state is FindingState.DISPUTED}
        return listed.difference(self._cleared).union(self._differing, self._doubted)

    def _disputed(self, blocks: HitBlocks) -> list[int]:
        indices = blocks.select(self._disputed_ids()) + self._unmatched(blocks, self._distrusted)
        return [int(blocks.ids[at]) for at in sorted(indices)]

    def _suspects(self) -> set[int]:
        return {key[0] for key, count in self._checks.items() if self._checks_done[key] < count}

    def _unmatched(self, blocks: HitBlocks, writers: Collection[int]) -> list[int]:
        indices = blocks.select(writers=writers)
        return [at for at in indices if int(blocks.ids[at]) not in self._matched_whole]


def _first_of(blocks: HitBlocks, part: Part) -> int:
    indices = range(blocks.index_at(part.start), blocks.index_at(part.end))
    return next(at for at in indices if blocks.writers[at] == part.writer)


def _opinion(result: Comparison, blocks: HitBlocks, index: int, first: int, end: int) -> Opinion:
    """Return an opinion on the block `index`, whose removal would start at the block `first`."""
    key, start = blocks.anchor(first)
    block, writer = int(blocks.ids[index]), int(blocks.writers[index])
    return Opinion(result, block, writer, key, start, max(0, end - start))


def _add(entries: dict[int, None], ids: list[int], count_max: int) -> None:
    entries.update(dict.fromkeys(ids))
    trim(entries, count_max)


def trim(entries: dict[int, Any], count_max: int) -> None:
    """Drop the oldest entries beyond a limit."""
    for key in list(itertools.islice(entries, max(0, len(entries) - count_max))):
        del entries[key]
