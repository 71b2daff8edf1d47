"""The blocks of a hit with their stamps, and which of them the audit ledger has removed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self, TypeAlias

import numpy as np
import numpy.typing as npt

from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.audit.ledger import Finding, Ledger
from kvorum.core.audit.stamps import stamps_of

_EPOCHS_AHEAD_MAX: Final = 64
"""How far a writer's ledger may be ahead of a reader's."""

_Column: TypeAlias = npt.NDArray[np.uint64]
_Positions: TypeAlias = npt.NDArray[np.int64]
_Flags: TypeAlias = npt.NDArray[np.bool_]


class Placed(NamedTuple):
    """Blocks with their tokens, from `starts` to `ends`.

    Attributes:
        is_chained: False for a window or state. That may be stored after the blocks that follow
            it, and a longer hit does not need it.
    """

    blocks: Sequence[LocatedBlock]
    starts: npt.ArrayLike
    ends: npt.ArrayLike
    is_chained: npt.ArrayLike


@dataclass(frozen=True, slots=True, eq=False)
class HitBlocks:
    """Columns with an entry for each block, in the order of their starts. See also `Placed`.

    Attributes:
        short_keys: the values of `Opinion.key`.
        ids: the values of `Opinion.block`.
        writers: the engines that stored them.
        epochs: those of their stamps.
        epoch_max: the latest epoch that a stamp can have.
        hidden_keys: returns the keys of the shorter blocks that the block at a position hides
            from a lookup. They may have the same KV.
    """

    keys: Sequence[bytes]
    starts: _Positions
    ends: _Positions
    is_chained: _Flags
    short_keys: _Column
    ids: _Column
    writers: _Column
    epochs: _Column
    epoch_max: int
    hidden_keys: Callable[[int], Sequence[bytes]]

    @classmethod
    def of(
        cls,
        placed: Placed,
        epoch: int,
        hidden_keys: Callable[[int], Sequence[bytes]] = lambda _: (),
    ) -> Self:
        """List what a lookup has found, for a reader whose ledger has this epoch."""
        order = np.argsort(placed.starts, kind="stable")
        blocks = [placed.blocks[at] for at in order.tolist()]
        keys = [block.key for block in blocks]
        short_keys, groups = _short(keys), _groups(blocks)
        epoch_max = epoch + _EPOCHS_AHEAD_MAX
        return cls(
            keys,
            np.asarray(placed.starts, np.int64)[order],
            np.asarray(placed.ends, np.int64)[order],
            np.asarray(placed.is_chained, np.bool_)[order],
            short_keys,
            short_keys ^ groups,
            *stamps_of(groups, epoch_max),
            epoch_max,
            hidden_keys,
        )

    def without(self, indices: Collection[int]) -> Self:
        """Return the other blocks."""
        if not indices:
            return self
        kept = np.delete(np.arange(len(self.keys)), list(indices))
        names = ("starts", "ends", "is_chained", "short_keys", "ids", "writers", "epochs")
        columns = {name: getattr(self, name)[kept] for name in names}
        return replace(self, keys=[self.keys[at] for at in kept.tolist()], **columns)

    def writers_of(self, blocks: Sequence[LocatedBlock]) -> list[int]:
        """Return the writer of each of some blocks."""
        writers: list[int] = stamps_of(_groups(blocks), self.epoch_max)[0].tolist()
        return writers

    def index_at(self, token: int) -> int:
        """Return the first block that starts at a position or later."""
        return int(np.searchsorted(self.starts, token))

    def select(self, ids: Collection[int] = (), writers: Collection[int] = ()) -> list[int]:
        """Return the indices of the blocks that have one of these ids or writers."""
        if not (ids or writers):
            return []
        return _indices(_is_in(self.ids, ids) | _is_in(self.writers, writers))

    def anchor(self, index: int) -> tuple[int, int]:
        """Return the short key and the start of a block that all dependents of this one find."""
        chained = np.flatnonzero(self.is_chained[: index + 1])
        if len(chained):
            index = int(chained[-1])
        return int(self.short_keys[index]), int(self.starts[index])

    def successors(self, indices: Sequence[int]) -> list[int | None]:
        """Return, for each of some blocks, the first chained block that lies wholly after it."""
        chained = np.flatnonzero(self.is_chained)
        places = np.searchsorted(self.starts[chained], self.ends[indices])
        return [int(chained[at]) if at < len(chained) else None for at in places]

    def removed(self, ledger: Ledger, wrong: Iterable[int] = ()) -> list[int]:
        """Return the indices of the blocks that are removed, or depend on removed ones.

        A removed block of the chain takes all after it. An outdated window takes nothing, because
        the chain shows by its own stamps whether it was computed on that.

        Args:
            ledger: the reader's.
            wrong: blocks that the reader itself knows to be wrong.
        """
        findings = ledger.removals()
        required = np.maximum(self._removal_epochs(findings), self._replacement_epochs(ledger))
        is_removed = (self.epochs < required) | _is_in(self.ids, [x.block for x in findings])
        cuts = self.starts[is_removed & self.is_chained].tolist()
        cuts += [self.anchor(at)[1] for at in wrong]
        if cuts:
            is_removed |= self.starts >= min(cuts)
        return _indices(is_removed)

    def keys_to_delete(self, indices: Sequence[int]) -> list[bytes]:
        """Return the keys of some blocks, and those that a lookup would find in their place."""
        keys = [self.keys[at] for at in indices]
        first = next((at for at in indices if self.is_chained[at]), None)
        return keys if first is None else [*keys, *self.hidden_keys(int(self.starts[first]))]

    def _removal_epochs(self, findings: Sequence[Finding]) -> _Column:
        """Return, for each block, the latest removal of itself or of a block before it."""
        required = np.zeros_like(self.epochs)
        is_found = _is_in(np.array([x.key for x in findings], np.uint64), self.short_keys.tolist())
        for finding, has_key in zip(findings, is_found, strict=True):
            start = self._start_of(finding.key) if has_key else self._start_over(finding)
            if start is not None:
                later = required[self.index_at(start) :]
                np.maximum(later, finding.epoch, out=later)
        return required

    def _start_of(self, short_key: int) -> int:
        return int(self.starts[self.short_keys == short_key][0])

    def _start_over(self, finding: Finding) -> int | None:
        """Return the start of the block that hides a finding's, if the hit has one."""
        over = np.flatnonzero(self.is_chained & (self.ends > finding.first_token))
        if not len(over):
            return None
        start, end = int(self.starts[over[0]]), int(self.ends[over[0]])
        is_short = finding.tokens < max(end - start, limits.BLOCK_TOKENS_DEFAULT)
        is_hidden = is_short and finding.key in _short(self.hidden_keys(finding.first_token))
        return start if is_hidden else None

    def _replacement_epochs(self, ledger: Ledger) -> _Column:
        """Return, for each block, the latest removal that may have replaced a block before it.

        The ledger does not say which keys an unlisted removal has hit. A block that was stored
        after one may be a replacement, and older blocks after it may depend on its predecessor.
        """
        # Just after a namespace is created again, an engine may still stamp with its old epoch.
        stamped = np.where(self.is_chained, np.minimum(self.epochs, ledger.epoch), 0)
        epochs, inverse = np.unique(stamped, return_inverse=True)
        unlisted = np.array([ledger.last_unlisted(x) for x in epochs.tolist()], np.uint64)
        # By their ends, because a block does not depend on a longer one that includes its tokens.
        order = np.argsort(self.ends, kind="stable")
        latest = np.maximum.accumulate(unlisted[inverse][order])
        return latest[np.searchsorted(self.ends[order], self.ends, side="right") - 1]


def ids_of(blocks: Sequence[LocatedBlock]) -> list[int]:
    """Return the `HitBlocks.ids` of some blocks."""
    ids: list[int] = (_short([block.key for block in blocks]) ^ _groups(blocks)).tolist()
    return ids


def _short(keys: Sequence[bytes]) -> _Column:
    return np.frombuffer(b"".join([key[:8] for key in keys]), "<u8")


def _groups(blocks: Sequence[LocatedBlock]) -> _Column:
    return np.array([block.group for block in blocks], np.uint64)


def _is_in(column: _Column, values: Collection[int]) -> _Flags:
    """Like `np.isin`, which takes several times as long for a few values."""
    ordered = np.sort(np.fromiter(values, np.uint64, len(values)))
    return ordered.searchsorted(column, "left") < ordered.searchsorted(column, "right")


def _indices(flags: _Flags) -> list[int]:
    indices: list[int] = np.flatnonzero(flags).tolist()
    return indices
