"""The blocks of faulty writers that engines have matched; see docs/design/audit.md."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvorum.consensus.machines.control.audit import EngineEntry
from kvorum.core.structures.fair_record import FairRecord
from kvorum.node.engine.events.base import NamespaceId

KEPT_MATCHES_MAX: Final = 131_072
"""About 16 million tokens. A forgotten match costs another audit."""


class Matcher(NamedTuple):
    """When an engine started, in Unix time, and the faulty writers whose blocks it has matched."""

    started_ms: int
    writers: tuple[int, ...]

    def is_independent(self, engines: Mapping[int, EngineEntry]) -> bool:
        """Return whether it has run at the same time as those, and so is no restart of one."""
        entries = [engines.get(writer) for writer in self.writers]
        return bool(entries) and all(x and x.reported_ms > self.started_ms for x in entries)


class SharedMatches:
    """One member's matches, in memory. Those in use are dropped last."""

    def __init__(self) -> None:
        self._matchers = FairRecord[NamespaceId, int, Matcher](KEPT_MATCHES_MAX)

    def add(self, name: NamespaceId, blocks: Iterable[int], matcher: Matcher) -> None:
        """Record matches. Of two engines, the one that started earlier counts."""
        for block in blocks:
            self._matchers.put(
                name, block, min(matcher, self._matchers.get(name, block) or matcher)
            )

    def find(
        self, name: NamespaceId, blocks: Iterable[int], engines: Mapping[int, EngineEntry]
    ) -> list[int]:
        """Return the blocks that an independent engine has matched."""
        found = []
        for block in blocks:
            matcher = self._matchers.get(name, block)
            if matcher is not None and matcher.is_independent(engines):
                self._matchers.put(name, block, matcher)
                found.append(block)
        return found
