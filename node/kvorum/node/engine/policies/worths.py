"""What it is worth to keep a row, by its state and its age, learned in short steps.

States get numbers as they turn up: of all that could be, few hundreds do, so learning looks at
these alone. Between two requests at most one step of it is done.
"""

from __future__ import annotations

from array import array
from collections.abc import Generator, Iterator
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.policies.ages import AGES, BINS, refine
from kvorum.node.engine.policies.hazards import (
    Feature,
    estimate,
    gittins,
    gittins_of,
    hazards,
    plans,
)
from kvorum.node.engine.policies.returns import Returns
from kvorum.node.engine.policies.states import Levels

# How far apart one level of each feature sets two states: being passed over outweighs all else.
_DISTANCE: Final = np.array(Levels(passed=100, uses=2, pace=1, depth=1))
# Who is quick returns sooner within a turn; what pace says of longer waits must be seen there.
_TURN_MS: Final = 60_000
# Classes of age of states that one step works out at most, 0.2 to 0.4 ms of work. As how many of
# them count: beginning a piece of work, and counting samples; how many samples count as one of
# them; and as how many the fine ages of a state count.
_CELLS: Final = 8_000
_PIECE: Final = 500
_COUNTING: Final = 4_000
_SAMPLES_SHIFT: Final = 1
_REFINING: Final = 64
_ROWS: Final = 64


class Worths:
    """Worth by state and fine age, in returns per millisecond of keeping a block.

    Attributes:
        values: by `state * AGES + fine_age`; grows as states turn up.
    """

    def __init__(self, returns: Returns) -> None:
        self._returns = returns
        self._levels = array("q")
        self._learned = np.empty((0, len(_DISTANCE)), np.int64)
        blank = np.zeros((1, BINS))
        first = hazards(blank, blank, np.zeros(1, np.int64), ())
        self._unknown = array("d", refine(gittins(first)).tobytes())
        self.values = array("d")

    def add(self, levels: Levels) -> int:
        """Return the number of a new state; until it is learned, the nearest one stands in."""
        number, values = len(self.values) // AGES, self._unknown
        if len(self._learned):
            nearest = int((abs(self._learned - levels) @ _DISTANCE).argmin())
            values = self.values[nearest * AGES : (nearest + 1) * AGES]
        self.values.extend(values)
        self._levels.extend(levels)
        self._returns.reach(number + 1)
        return number

    def learn(self, now_ms: int) -> Iterator[bool]:
        """Work all out anew from what returned up to now, one step for each value asked for."""
        done = 0
        for cells in self._work(now_ms):
            if done and done + cells > _CELLS:
                yield True
                done = 0
            done += cells + _PIECE

    def _work(self, now_ms: int) -> Iterator[int]:
        """Do it in pieces; yield before each how large it is, in classes of age of states."""
        if not self._levels:
            return
        yield _COUNTING + (len(self._returns) >> _SAMPLES_SHIFT)
        exposed, used = self._returns.counts(now_ms)
        levels = np.array(self._levels).reshape(len(exposed), -1)
        passed, uses, pace, depth = levels.T
        features = (
            Feature(uses),
            Feature(pace, _TURN_MS, by_age=True),
            Feature(depth, by_age=True),
        )
        share = yield from estimate(exposed, used, passed, features)
        index = yield from _indices(share)
        values = np.empty((len(levels), AGES))
        for start in range(0, len(levels), _ROWS):
            yield _ROWS * _REFINING
            values[start : start + _ROWS] = refine(index[start : start + _ROWS])
        np.frombuffer(self.values)[: values.size] = values.ravel()
        self._learned = levels


def _indices(share: NDArray[np.float64]) -> Generator[int, None, NDArray[np.float64]]:
    """Return Gittins' index of each state and class of age, in pieces: see `Worths._work`."""
    index = np.empty_like(share)
    yield share.size
    ahead = plans(share)
    for start in range(BINS):
        rows = _CELLS // (BINS - start)
        for row in range(0, len(share), rows):
            some = ahead[:, :, row : row + rows]
            yield some[0, start + 1 :].size
            index[row : row + rows, start] = gittins_of(some, start)
    return index
