"""The invariants that are checked while a run is in progress.

The oracle is notified of each applied command, each term and leader, and each acknowledgement to a
client. It keeps its own log of the first command applied at each index; a replica that applies
another command there has diverged.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.sim.world import World

VIOLATIONS_MAX = 50


@dataclass(frozen=True)
class Violation:
    """A rule that was broken, when, and by whom."""

    kind: str
    when_s: float
    text: str


@dataclass
class Oracle:
    """The rules of consensus, checked as things happen."""

    world: World
    violations: list[Violation] = field(default_factory=list)
    leaders: dict[int, str] = field(default_factory=dict)
    log: dict[int, tuple[bytes, str]] = field(default_factory=dict)
    last_term: int | None = None
    """The term in which the run has to end, if that is known."""
    story: list[tuple[float, str, str]] = field(default_factory=list)
    """The events up to the first violation."""
    _results: dict[int, bytes] = field(default_factory=dict)
    _positions: dict[str, int] = field(default_factory=dict)
    _terms: dict[str, int] = field(default_factory=dict)
    _spoken: dict[str, int] = field(default_factory=dict)
    _promised: dict[str, int] = field(default_factory=dict)
    _votes: dict[tuple[str, int], str] = field(default_factory=dict)
    _commits: dict[str, int] = field(default_factory=dict)

    def broken(self, kind: str, text: str) -> None:
        """Note a violation."""
        self.world.note("oracle", f"VIOLATION {kind}: {text}")
        if not self.story:
            self.story = list(self.world.trace)
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(Violation(kind, self.world.now_s, text))

    def booted(self, name: str) -> None:
        """A new incarnation starts: volatile state is reset, but terms and votes still bind it."""
        self._terms.pop(name, None)
        self._promised[name] = max(self._promised.get(name, 0), self._spoken.get(name, 0))
        self._commits.pop(name, None)
        self._positions.pop(name, None)

    def wiped(self, name: str) -> None:
        """A host lost its disk: it may know nothing."""
        self.booted(name)
        self._spoken.pop(name, None)
        self._promised.pop(name, None)

    def term(self, name: str, term: int) -> None:
        """A replica is at `term`."""
        if term < self._terms.get(name, 0):
            self.broken("term-backwards", f"{name} went from term {self._terms[name]} to {term}")
        self._terms[name] = term
        if self.last_term is not None and term > self.last_term:
            self.broken("needless-election", f"{name} is in term {term}")
            self.last_term = None

    def spoke(self, name: str, term: int) -> None:
        """A replica sent a message in `term`: later incarnations must not use an older term.

        Within one incarnation, a message that waits for the disk may be sent after a later one.
        """
        if term < self._promised.get(name, 0):
            self.broken("term-backwards", f"{name} spoke in {self._promised[name]}, now in {term}")
        self._spoken[name] = max(term, self._spoken.get(name, 0))

    def voted(self, name: str, term: int, candidate: str) -> None:
        """A replica voted."""
        if self._votes.setdefault((name, term), candidate) != candidate:
            text = f"{name} in term {term}: {self._votes[name, term]} and {candidate}"
            self.broken("voted-twice", text)

    def leader(self, name: str, term: int) -> None:
        """A replica leads `term`."""
        if self.leaders.setdefault(term, name) != name:
            self.broken("two-leaders", f"term {term}: {self.leaders[term]} and {name}")

    def commit(self, name: str, index: int) -> None:
        """A replica's commit index is `index`."""
        if index < self._commits.get(name, 0):
            text = f"{name} went from commit index {self._commits[name]} to {index}"
            self.broken("commit-backwards", text)
        self._commits[name] = index

    def applied(self, name: str, index: int, command: bytes) -> None:
        """A replica applies `command` at `index`."""
        first = self.log.setdefault(index, (command, name))
        if first[0] != command:
            text = f"index {index}: {name} applies {command[:60]!r}, {first[1]} {first[0][:60]!r}"
            self.broken("divergence", text)
        position = self._positions.get(name)
        if position is not None and index <= position:
            self.broken("applied-again", f"{name} applies index {index} after {position}")
        self._positions[name] = index

    def answered(self, name: str, index: int, result: bytes) -> None:
        """Applying the command at `index` gave this result at a replica."""
        known = self._results.setdefault(index, result)
        if known != result:
            self.broken("results-differ", f"{name} at index {index}: {result!r}, not {known!r}")

    def restored(self, name: str, index: int) -> None:
        """A snapshot brought a replica to `index`."""
        self._positions[name] = index
