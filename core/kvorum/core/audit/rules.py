"""Decides from the engines' reports which blocks are removed, and which engines stop.

Invariants, whatever one engine reports: no other engine stops, at most `DISPUTES_MAX` of its
findings are disputed at a time, and it removes at most `SOLE_REMOVALS_MAX` blocks in `EVIDENCE_MS`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from kvorum.core.audit.ledger import (
    ENGINES_MAX,
    FINDINGS_MAX,
    Comparison,
    EngineRecord,
    EngineState,
    Finding,
    FindingState,
    Ledger,
    Opinion,
    Report,
)
from kvorum.core.audit.stamps import EPOCH_MAX, UNKNOWN_ENGINE

DIFFERENCES_MAX: Final = 3
"""This many differing blocks pause or stop an engine."""
RECENT_AUDITS: Final = 10
"""A difference counts towards a pause until its reader has had this many matches."""
DISPUTES_MAX: Final = 8
SOLE_REMOVALS_MAX: Final = 8
"""Removals without the agreement of a second engine."""
EVIDENCE_MS: Final = 1_800_000
"""Older findings stop no engine, so that rare noise does not add up."""
OBJECTION_MS: Final = 30_000
"""Time for another engine to compute a disputed prompt. A prefix that many share needs less."""
WRITER_RESPONSE_MS: Final = 5_000
"""Time for a block's writer to show that it still runs."""
RECHECK_MS: Final = 20_000
"""Time until an engine audits a block again that it avoids. Its audit may have been at fault."""
RETENTION_MS: Final = 86_400_000

_PAUSE_MS: Final = 60_000
_PAUSE_MS_MAX: Final = 3_600_000
_VOTERS_MAX: Final = 8
_FAULTY: Final = (EngineState.FAULTY_READER, EngineState.FAULTY_WRITER)
_AGAINST_WRITER: Final = (FindingState.DISPUTED, FindingState.REMOVED)
_AGAINST_READER: Final = (FindingState.DISPUTED, FindingState.DISMISSED)


def apply(
    ledger: Ledger,
    report: Report,
    *,
    names: Mapping[int, str],
    active: Collection[int],
    now_ms: int,
) -> Ledger:
    """Return the ledger after a report.

    Args:
        ledger: the present one.
        report: without opinions, it still makes the changes that only needed time.
        names: of the namespace's engines, including those that have left.
        active: the engines that are running and whose opinions count.
        now_ms: the Unix time.
    """
    update = _Update(ledger, report, active, now_ms)
    for opinion in report.opinions:
        update.record(opinion)
    update.add_engines(names)
    update.stop_writers()
    update.decide_findings()
    update.decide_readers()
    return update.result()


def pause_ms(earlier_pauses: int) -> int:
    """Return the length of an engine's next pause."""
    return min(_PAUSE_MS << earlier_pauses, _PAUSE_MS_MAX)


def awaits_report(ledger: Ledger, engine: int) -> bool:
    """Return whether a report of an engine may change the ledger, even if it has no opinions."""
    if any(x.engine == engine and x.state is EngineState.PAUSED for x in ledger.engines):
        return True
    return any(x.state is FindingState.DISPUTED and engine in x.differing for x in ledger.findings)


def dissenters(finding: Finding) -> set[int]:
    """Return the engines whose latest audit of the block differed."""
    return {*finding.differing, *finding.after_load} - set(finding.matching)


def distrusted_writers(findings: Iterable[Finding], engine: int) -> set[int]:
    """Return the writers whose blocks an engine does not load, after repeated differences."""
    counts = Counter(
        finding.writer
        for finding in findings
        if finding.state in _AGAINST_WRITER and engine in dissenters(finding)
    )
    return {writer for writer, count in counts.items() if count >= DIFFERENCES_MAX} - {engine}


class _Update:
    """A ledger while one report is applied. `_engines` is in the order of first mention."""

    def __init__(
        self, ledger: Ledger, report: Report, active: Collection[int], now_ms: int
    ) -> None:
        self._report = report
        self._active = active
        self._now_ms = now_ms
        self._epoch = ledger.epoch
        self._stopped_writers: set[int] = set()
        """Those that this report has shown to be faulty."""
        self._engines = {record.engine: record for record in ledger.engines}
        self._findings = {
            finding.block: finding
            for finding in ledger.findings
            if now_ms < finding.changed_ms + RETENTION_MS
        }

    def record(self, opinion: Opinion) -> None:
        """Add the reporter's vote to a block's finding."""
        engine = self._report.engine
        if self._state_of(engine) is not EngineState.SERVING:
            return
        finding = self._findings.get(opinion.block)
        if self._report.is_advisory:
            if finding is None and (opened := self._open(opinion, FindingState.REPORTED)):
                self._findings[opinion.block] = opened
            return
        if finding is None or finding.state is FindingState.REPORTED:
            finding = self._open(opinion, FindingState.DISPUTED)
        if finding is None or finding.state is FindingState.REMOVED:
            return
        if opinion.comparison is not Comparison.SUPERSEDED:
            self._findings[opinion.block] = _with_vote(finding, engine, opinion)
        elif set(finding.differing) <= {engine}:  # another engine's whole audit stands
            del self._findings[opinion.block]

    def add_engines(self, names: Mapping[int, str]) -> None:
        """Give each engine that a finding names a record."""
        for engine in self._named_engines():
            record = self._engines.get(engine) or EngineRecord(engine, "")
            name = self._report.name if engine == self._report.engine else names.get(engine, "")
            self._engines[engine] = replace(record, name=record.name or name)

    def stop_writers(self) -> None:
        """Find the faulty writers."""
        blocks: Counter[int] = Counter()
        witnesses: dict[int, set[int]] = {}
        dismissed = self._recent(FindingState.DISMISSED)
        outvoted = {engine for finding in dismissed for engine in dissenters(finding)}
        for finding in self._recent(*_AGAINST_WRITER):
            if finding.state is FindingState.DISPUTED and not finding.differing:
                continue  # another writer's prefix may be the cause
            against = self._counted([*finding.differing, *finding.after_load]) - outvoted
            if against := against - {finding.writer}:
                blocks[finding.writer] += 1
                witnesses.setdefault(finding.writer, set()).update(against)
        for writer, count in blocks.items():
            if writer == UNKNOWN_ENGINE or self._state_of(writer) is EngineState.FAULTY_WRITER:
                continue
            # An outvoted engine has shown its fault a second time, and may have stopped saving.
            is_repeated = count >= DIFFERENCES_MAX or any(writer in x.differing for x in dismissed)
            if is_repeated and self._agree(witnesses[writer]):
                self._set_state(writer, EngineState.FAULTY_WRITER)
                self._epoch = min(self._epoch + 1, EPOCH_MAX)
                self._stopped_writers.add(writer)

    def decide_findings(self) -> None:
        """Remove or dismiss the blocks for which there is enough evidence."""
        for finding in list(self._findings.values()):
            if finding.state not in _AGAINST_READER:
                continue
            if finding.writer in self._stopped_writers and not finding.differing:
                # Its removal would start at the writer's first block, which may be right.
                # Readers audit all blocks of that writer in any case.
                del self._findings[finding.block]
                continue
            state = self._verdict(finding)
            epoch = 0
            if state is FindingState.REMOVED and self._epoch == EPOCH_MAX:
                state = FindingState.DISPUTED
            elif state is FindingState.REMOVED:
                self._epoch += 1
                epoch = self._epoch
            if state is not finding.state:
                decided = replace(finding, state=state, epoch=epoch, changed_ms=self._now_ms)
                self._findings[finding.block] = decided
            elif state is FindingState.DISPUTED and finding.writer == self._report.engine:
                self._findings[finding.block] = replace(finding, is_writer_informed=True)

    def decide_readers(self) -> None:
        """Stop the engines that were outvoted, and pause or resume the reporter."""
        dismissed = self._recent(FindingState.DISMISSED)
        outvoted = Counter(engine for finding in dismissed for engine in finding.differing)
        for engine, count in outvoted.items():
            if count >= DIFFERENCES_MAX and self._state_of(engine) not in _FAULTY:
                self._set_state(engine, EngineState.FAULTY_READER)
        record = self._engines.get(self._report.engine)
        if record is None or record.state in _FAULTY:
            return
        if record.state is EngineState.PAUSED:
            is_explained = self._unexplained(since_ms=0) < DIFFERENCES_MAX and not self._outvoted()
            if is_explained or self._now_ms >= record.retry_ms:
                self._set_state(record.engine, EngineState.SERVING)
        elif (
            self._unexplained(since_ms=record.changed_ms) >= DIFFERENCES_MAX
            or self._differs_again()
        ):
            retry_ms = self._now_ms + pause_ms(record.pauses)
            paused = replace(record, retry_ms=retry_ms, pauses=record.pauses + 1)
            self._engines[record.engine] = paused
            self._set_state(record.engine, EngineState.PAUSED)

    def result(self) -> Ledger:
        """Return the ledger, without what has expired or exceeds its limits."""
        findings = sorted(self._findings.values(), key=lambda x: x.state in _AGAINST_WRITER)
        for finding in findings[:-FINDINGS_MAX]:
            del self._findings[finding.block]
        named = set(self._named_engines())
        records = [x for x in self._engines.values() if x.engine in named or x.state in _FAULTY]
        kept = set(sorted(records, key=lambda x: x.state is not EngineState.SERVING)[-ENGINES_MAX:])
        engines = tuple(record for record in records if record in kept)
        return Ledger(self._epoch, tuple(self._findings.values()), engines)

    def _open(self, opinion: Opinion, state: FindingState) -> Finding | None:
        """Return a new finding without votes, if the opinion and the reporter's quota allow one."""
        if opinion.comparison in (Comparison.MATCHES, Comparison.SUPERSEDED):
            return None
        engine = self._report.engine
        own = [x for x in self._findings.values() if x.reader == engine and x.state is state]
        if len(own) >= DISPUTES_MAX:
            oldest = own[0]
            if self._now_ms < oldest.found_ms + EVIDENCE_MS:
                return None
            del self._findings[oldest.block]
        return Finding(
            opinion.block,
            opinion.writer,
            opinion.key,
            opinion.first_token,
            opinion.tokens,
            reader=engine,
            reader_matches=self._report.matches,
            found_ms=self._now_ms,
            changed_ms=self._now_ms,
            state=state,
        )

    def _verdict(self, finding: Finding) -> FindingState:
        against = self._counted(dissenters(finding))
        matching = self._counted(finding.matching)
        if finding.writer in self._stopped_writers and against and not matching:
            return FindingState.REMOVED
        if matching and self._agree(self._counted(finding.after_load)):
            return FindingState.REMOVED
        if not against or self._is_confirmed(finding, len(against)):
            return FindingState.DISMISSED
        if self._counted(finding.differing) and self._agree(against):
            return FindingState.REMOVED
        if matching.isdisjoint(self._active) and self._may_remove_alone(finding):
            return FindingState.REMOVED
        return FindingState.DISPUTED

    def _is_confirmed(self, finding: Finding, against: int) -> bool:
        """Return whether more engines support a block than differ on it.

        Its writer counts only once it reports again. Until then, an engine that has matched may be
        that writer after a restart, with the same fault.
        """
        others = self._counted(finding.matching) - {finding.writer}
        has_writer = (
            finding.state is FindingState.DISMISSED or self._report.engine == finding.writer
        )
        if has_writer and self._state_of(finding.writer) is not EngineState.FAULTY_WRITER:
            return len(others) + 1 > against
        return len(others.intersection(self._active)) > against

    def _agree(self, engines: Collection[int]) -> bool:
        """Return whether there are two engines, of which the later is no restart of the earlier.

        That is certain once the earlier one reports again, which it does when the ledger changes.
        """
        in_order = [engine for engine in self._engines if engine in engines]
        return self._report.engine in in_order[:-1]

    def _may_remove_alone(self, finding: Finding) -> bool:
        engine = self._report.engine
        if engine not in self._counted(finding.differing):
            return False
        others = self._counted(self._active) - dissenters(finding)
        if not finding.is_writer_informed:
            others.discard(finding.writer)
        if self._now_ms < finding.found_ms + (OBJECTION_MS if others else WRITER_RESPONSE_MS):
            return False
        earlier = [x for x in self._recent(FindingState.REMOVED) if engine in x.differing]
        if len(earlier) >= SOLE_REMOVALS_MAX:
            return False
        if self._has_matched_since(finding):
            return True
        # If every prompt starts with the disputed block, nothing can match before its removal.
        return not others and all(map(self._has_matched_since, earlier))

    def _has_matched_since(self, finding: Finding) -> bool:
        is_reader = finding.reader == self._report.engine
        return self._report.matches > (finding.reader_matches if is_reader else 0)

    def _unexplained(self, since_ms: int) -> int:
        """Count the reporter's recent differences that no removal explains."""
        engine = self._report.engine
        earlier = [finding for finding in self._findings.values() if finding.found_ms < since_ms]
        not_loaded = distrusted_writers(earlier, engine)
        return sum(
            finding.reader == engine
            and finding.state in _AGAINST_READER
            and finding.found_ms >= since_ms
            and finding.writer not in not_loaded
            and self._report.matches < finding.reader_matches + RECENT_AUDITS
            for finding in self._findings.values()
        )

    def _outvoted(self) -> list[Finding]:
        """Return the findings on which the reporter was outvoted, if it has had no match since."""
        return [
            finding
            for finding in self._findings.values()
            if finding.state is FindingState.DISMISSED
            and self._report.engine in finding.differing
            and not self._has_matched_since(finding)
        ]

    def _differs_again(self) -> bool:
        """Return whether the reporter differs again on such a block.

        If every prompt starts with that block, the reporter cannot differ on any other.
        """
        blocks = {x.block for x in self._report.opinions if x.comparison is Comparison.DIFFERS}
        return any(
            finding.block in blocks and self._now_ms >= finding.found_ms + RECHECK_MS // 2
            for finding in self._outvoted()
        )

    def _recent(self, *states: FindingState) -> list[Finding]:
        return [
            finding
            for finding in self._findings.values()
            if finding.state in states and self._now_ms < finding.changed_ms + EVIDENCE_MS
        ]

    def _counted(self, engines: Iterable[int]) -> set[int]:
        return {engine for engine in engines if self._state_of(engine) not in _FAULTY}

    def _named_engines(self) -> list[int]:
        return [
            engine
            for finding in self._findings.values()
            for engine in (finding.writer, finding.reader, *finding.after_load, *finding.differing)
            if engine != UNKNOWN_ENGINE
        ]

    def _state_of(self, engine: int) -> EngineState:
        record = self._engines.get(engine)
        return record.state if record else EngineState.SERVING

    def _set_state(self, engine: int, state: EngineState) -> None:
        self._engines[engine] = replace(self._engines[engine], state=state, changed_ms=self._now_ms)


def _with_vote(finding: Finding, engine: int, opinion: Opinion) -> Finding:
    """Return a finding with an engine's vote."""
    if opinion.comparison is Comparison.DIFFERS_AFTER_LOAD:
        return replace(finding, after_load=_added(finding.after_load, engine))
    if opinion.comparison is Comparison.MATCHES:
        differing = tuple(voter for voter in finding.differing if voter != engine)
        return replace(finding, differing=differing, matching=_added(finding.matching, engine))
    if engine in finding.matching:  # a fault can cause a difference, but not a match
        return finding
    return replace(
        finding,
        key=opinion.key,
        first_token=opinion.first_token,
        tokens=opinion.tokens,
        differing=_added(finding.differing, engine),
    )


def _added(voters: tuple[int, ...], engine: int) -> tuple[int, ...]:
    return voters if engine in voters else (*voters, engine)[:_VOTERS_MAX]
