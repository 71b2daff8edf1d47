"""Tracks the namespaces that a step of anti-entropy can skip. Pure.

A namespace is *settled* once a whole pass over it has found nothing to do, and until its version
changes. A pass can take several rounds, because audits and pins are sent in pages.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord

RECHECK_ROUNDS: Final = 60
"""Rounds after which a settled namespace is compared again. That covers what no version shows, such
as a corrected clock, or room on a peer for a block that was too large."""

Versions: TypeAlias = Mapping[NamespaceId, Hashable]
"""For each namespace with blocks or pins here, all that the step depends on; None if unknown."""


class _Settled(NamedTuple):
    version: Hashable
    until_round: int


class SettledNamespaces:
    """The state of one step with one peer.

    Args:
        is_midway: whether the step's pass over a namespace will continue in the next round.
    """

    def __init__(self, is_midway: Callable[[NamespaceId], bool] = lambda _: False) -> None:
        self._is_midway = is_midway
        self._round = 0
        self._settled: dict[NamespaceId, _Settled] = {}
        # Passes that have found nothing so far, with the version at which they began.
        self._paused: dict[NamespaceId, Hashable] = {}
        self._running: dict[NamespaceId, Hashable] = {}

    def due(
        self, records: Iterable[NamespaceRecord], versions: Versions
    ) -> Iterator[NamespaceRecord]:
        """Start a round, and yield the namespaces that it must visit."""
        self._round += 1
        self._settled = {
            name: settled
            for name, settled in self._settled.items()
            if versions.get(name) == settled.version and self._round < settled.until_round
        }
        paused, self._paused, self._running = self._paused, {}, {}
        for record in records:
            name = record.id
            if name not in versions or name in self._settled:
                continue
            version = versions[name]
            if version is not None and (not self._is_midway(name) or paused.get(name) == version):
                self._running[name] = version
            yield record

    def found_nothing(self, name: NamespaceId) -> None:
        """Record that this round's visit has ended, and had nothing to do."""
        version = self._running.pop(name, None)
        if version is None:
            return
        if self._is_midway(name):
            self._paused[name] = version
        else:
            self._settled[name] = _Settled(version, self._round + RECHECK_ROUNDS)
