"""The blocks of a hit with their stamps, and which of them the audit ledger has removed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from kvorum.client.results import LocatedBlock
from kvorum.core.audit.ledger import EngineState, FindingState, Ledger
from kvorum.core.audit.stamps import stamps_of

_EPOCHS_AHEAD_MAX: Final = 64
"""How far a writer's ledger may be ahead of a reader's."""


class HitBlocks:
    """Columns with an entry for each block, in the order of their positions.

    Args:
        blocks: what a lookup has found.
        starts: the first token of each.
        is_chained: False for a window or state, which may be stored after the blocks that follow.
        epoch: of the reader's ledger.

    Attributes:
        ids: the values of `Opinion.block`.
        writers: the engines that stored them.
    """

    def __init__(
        self,
        blocks: Sequence[LocatedBlock],
        starts: npt.ArrayLike,
        is_chained: npt.ArrayLike,
        epoch: int,
    ) -> None:
        order = np.argsort(starts, kind="stable")
        self.starts = np.asarray(starts, np.int64)[order]
        self.keys = [blocks[at].key for at in order.tolist()]
        self._is_chained = np.asarray(is_chained, np.bool_)[order]
        self._short_keys = np.frombuffer(b"".join([key[:8] for key in self.keys]), "<u8")
        groups = np.array([block.group for block in blocks], np.uint64)[order]
        self.ids = self._short_keys ^ groups
        self._epoch_max = epoch + _EPOCHS_AHEAD_MAX
        self.writers, self._epochs = stamps_of(groups, self._epoch_max)

    def writers_of(self, blocks: Sequence[LocatedBlock]) -> list[int]:
        """Return the writer of each of some blocks."""
        groups = np.array([block.group for block in blocks], np.uint64)
        writers: list[int] = stamps_of(groups, self._epoch_max)[0].tolist()
        return writers

    def index_at(self, token: int) -> int:
        """Return the first block that starts at a position or later."""
        return int(np.searchsorted(self.starts, token))

    def select(self, ids: Collection[int] = (), writers: Collection[int] = ()) -> list[int]:
        """Return the indices of the blocks that have one of these ids or writers."""
        is_selected = _is_in(self.ids, ids) | _is_in(self.writers, writers)
        indices: list[int] = np.flatnonzero(is_selected).tolist()
        return indices

    def anchor(self, index: int) -> tuple[int, int]:
        """Return the short key and the start of a block that all dependents of this one find."""
        chained = np.flatnonzero(self._is_chained[: index + 1])
        if len(chained):
            index = chained[-1]
        return int(self._short_keys[index]), int(self.starts[index])

    def first_removed(self, ledger: Ledger) -> int | None:
        """Return the position from which the blocks are removed, or depend on removed ones."""
        findings = [x for x in ledger.findings if x.state is FindingState.REMOVED]
        removals = {x.key: x.epoch for x in sorted(findings, key=lambda x: x.epoch)}
        # Just after a namespace is created again, an engine may still stamp with its old epoch.
        required = np.where(self._is_chained, np.minimum(self._epochs, ledger.epoch), 0)
        for at in np.flatnonzero(_is_in(self._short_keys, removals)):
            required[at] = max(required[at], removals[int(self._short_keys[at])])
        outdated = np.flatnonzero(self._epochs < np.maximum.accumulate(required))
        faulty = [x.engine for x in ledger.engines if x.state is EngineState.FAULTY_WRITER]
        wrong = self.select([finding.block for finding in findings], faulty)
        firsts = [*outdated[:1], *wrong[:1]]
        return int(self.starts[min(firsts)]) if firsts else None


def _is_in(column: npt.NDArray[np.uint64], values: Collection[int]) -> npt.NDArray[np.bool_]:
    return np.isin(column, np.fromiter(values, np.uint64, len(values)))
