"""The audit ledger of one namespace, and the reports from which `rules` derives it.

Engines are identified by the numbers in their stamps. Times are Unix times of the members.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

FINDINGS_MAX: Final = 128
ENGINES_MAX: Final = 256
"""Engines that a ledger has a record of."""
OPINIONS_MAX: Final = 32
"""Opinions in one report."""
MATCHES_MAX: Final = 4_096
"""Blocks in each list of one exchange of matches."""
HEARTBEAT_S: Final = 60.0
"""An engine reports at least this often."""
ACTIVE_S: Final = 150.0
"""An engine counts as running for this long after a report."""


class Comparison(StrEnum):
    """What an audit says about one block."""

    DIFFERS_AFTER_LOAD = "differs_after_load"
    """It differs from KV computed on a loaded prefix, so the prefix or the load may be at fault."""
    DIFFERS = "differs"
    """It is the first block that differs from a prompt computed whole."""
    MATCHES = "matches"
    """It and its prefix match a prompt computed whole."""
    SUPERSEDED = "superseded"
    """An earlier block of its prompt differs."""


@dataclass(frozen=True, slots=True)
class Opinion:
    """One engine's result for one block.

    Attributes:
        block: 64 bits that identify the block's key and bytes.
        writer: the engine that stored it; 0 if that is unknown.
        key: 64 bits of the key at which a removal would start.
        first_token: the position of that key's block.
        tokens: the stored tokens of the audited prompt from there on.
    """

    comparison: Comparison
    block: int
    writer: int
    key: int
    first_token: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Report:
    """What an engine sends after an audit, and as a heartbeat. It may be sent twice.

    Attributes:
        name: how an operator finds the engine, such as its pod and process.
        matches: its audits without a difference, since it started.
        deleted_blocks: the blocks that it has deleted, since it started.
        is_advisory: its opinions are shown, but decide nothing.
    """

    engine: int
    name: str
    opinions: tuple[Opinion, ...] = ()
    matches: int = 0
    deleted_blocks: int = 0
    is_advisory: bool = False


class FindingState(StrEnum):
    """What became of a difference."""

    REPORTED = "reported"
    """Only an advisory report has it. The block is still loaded."""
    DISPUTED = "disputed"
    """The block is not loaded. The next engine that hits it computes the prompt and compares."""
    DISMISSED = "dismissed"
    """The block has matched since, and is loaded again."""
    REMOVED = "removed"
    """The block and those that depend on it are deleted and computed again."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A block that has differed. See `Opinion` for the first five fields.

    Attributes:
        reader: the engine that reported it first.
        reader_matches: the `Report.matches` of that engine at the time.
        changed_ms: when it entered its state.
        after_load: the engines with the opinion `DIFFERS_AFTER_LOAD`.
        differing: those with `DIFFERS`.
        matching: those with `MATCHES`.
        epoch: the epoch that its removal began; 0 unless it is removed.
        is_writer_informed: whether the writer has reported while the block was disputed.
    """

    block: int
    writer: int
    key: int
    first_token: int
    tokens: int
    reader: int
    reader_matches: int
    found_ms: int
    changed_ms: int
    state: FindingState = FindingState.DISPUTED
    after_load: tuple[int, ...] = ()
    differing: tuple[int, ...] = ()
    matching: tuple[int, ...] = ()
    epoch: int = 0
    is_writer_informed: bool = False


class EngineState(StrEnum):
    """Whether an engine may use the cache. Only a serving one loads and saves."""

    SERVING = "serving"
    PAUSED = "paused"
    """Its audits differ, and it is unknown who is wrong. It tries again at `retry_ms`."""
    FAULTY_READER = "faulty_reader"
    """Its audits differ on blocks that other engines confirm. It is stopped until a restart."""
    FAULTY_WRITER = "faulty_writer"
    """Other engines agree that its KV is wrong. It is stopped, and its blocks need an audit."""


@dataclass(frozen=True, slots=True)
class EngineRecord:
    """An engine that a finding names, or that is not serving.

    Attributes:
        name: empty if it has never reported.
        changed_ms: when it entered its state.
        retry_ms: the end of its latest pause.
        pauses: how often it has been paused.
    """

    engine: int
    name: str
    state: EngineState = EngineState.SERVING
    changed_ms: int = 0
    retry_ms: int = 0
    pauses: int = 0


@dataclass(frozen=True, slots=True)
class Ledger:
    """The audit state of a namespace. It stays empty until an audit differs.

    Attributes:
        epoch: grows with each removal of a block, and with each faulty writer.
        findings: oldest first.
    """

    epoch: int = 0
    findings: tuple[Finding, ...] = ()
    engines: tuple[EngineRecord, ...] = ()

    def removals(self) -> list[Finding]:
        """Return the findings whose blocks are removed."""
        return [finding for finding in self.findings if finding.state is FindingState.REMOVED]

    def faulty_writers(self) -> set[int]:
        """Return the engines in the state `FAULTY_WRITER`."""
        return {x.engine for x in self.engines if x.state is EngineState.FAULTY_WRITER}

    def last_unlisted(self, epoch_max: int) -> int:
        """Return the latest epoch up to a limit whose removal names no key; 0 if there is none.

        It began with a faulty writer, or with a finding that has since been dropped.
        """
        listed = {finding.epoch for finding in self.removals()}
        epoch = epoch_max
        while epoch and epoch in listed:
            epoch -= 1
        return epoch
