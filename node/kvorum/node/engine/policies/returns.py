"""Learns how soon rows are used again, from a bounded sample of them.

A row is *at risk* from when it could be evicted until it is used, evicted or not: a row that was
dropped stays in the sample, so what eviction hides is seen all the same, when the block comes back.
For each state and each class of age this counts rows at risk and rows used, with late entry and
with rows whose end is not seen yet: what Kaplan and Meier's estimate needs (JASA 53/282, 1958).
Old observations fade. A request only notes times; they are sorted into classes many at once.
"""

from __future__ import annotations

from array import array
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvorum.node.engine.policies.ages import BINS, age_bins, shares_ahead

Floats = NDArray[np.float64]
Whole = NDArray[np.int64]
# In place of when a wait ended: it goes on, or the slot holds none.
_WAITING: Final = -(1 << 62)
_FREE: Final = _WAITING - 1
_SLOTS_STEP: Final = 2_048


class Returns:
    """Rows at risk and rows used, by state and class of age.

    The sample is chosen by the lowest bits of a row's key: the same rows always, and half of them
    whenever the sample is full. Each *wait* of a sampled row has a slot until it was counted.
    """

    def __init__(self, states: int, sample_max: int) -> None:
        self._states = states
        self._sample_max = sample_max
        self._mask = 0
        self._slots: dict[int, int] = {}
        self._free: list[int] = []
        self._state = array("I")
        self._since_ms = array("q")
        self._entered_ms = array("q")
        self._ended_ms = array("q")
        self._returned = bytearray()
        # Of waits that are over, by state and class of age: rows at risk, and rows used.
        self._counted = np.zeros((2, states, BINS))

    def __len__(self) -> int:
        return len(self._slots)

    def enter(self, key: int, state: int, since_ms: int, now_ms: int) -> None:
        """Note that a row, last used at `since_ms`, is at risk in a state from now on."""
        if not self._free:
            self._make_room(now_ms)
        if key & self._mask:
            return
        if key in self._slots:
            slot = self._slots[key]
            if self._state[slot] == state and self._since_ms[slot] == since_ms:
                return
            self._ended_ms[slot] = now_ms
        slot = self._slots[key] = self._free.pop()
        self._state[slot] = state
        self._since_ms[slot] = since_ms
        self._entered_ms[slot] = now_ms
        self._ended_ms[slot] = _WAITING

    def use(self, key: int, now_ms: int) -> None:
        """Note that a row was used, or came back."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = now_ms
            self._returned[slot] = True

    def cancel(self, key: int) -> None:
        """Discard the open observation of a row: it is no leaf, so its uses are not reported."""
        if key in self._slots:
            slot = self._slots.pop(key)
            self._ended_ms[slot] = self._entered_ms[slot]

    def counts(self, now_ms: int) -> tuple[Floats, Floats]:
        """Return rows at risk and rows used; both float64 [states, BINS].

        A row that was watched for a part of a class, and not used in it, counts as that part.
        """
        self._count_ended()
        waiting = np.flatnonzero(np.asarray(self._ended_ms) == _WAITING)
        exposed, used = self._counted
        # Sums and differences of parts may come out a little below nothing.
        return np.maximum(exposed + self._at_risk(waiting, now_ms), 0.0), used.copy()

    def fade(self, factor: float) -> None:
        """Make all that was counted to its end so far count less."""
        self._counted *= factor

    def reach(self, states: int) -> None:
        """Make room for so many states."""
        self._states = max(self._states, states)

    def _at_risk(self, slots: Whole, until_ms: Whole | int) -> Floats:
        """Count waits in the classes of age that they went through, float64 [states, BINS]."""
        states, since_ms = np.asarray(self._state)[slots], np.asarray(self._since_ms)[slots]
        entered_ms = np.asarray(self._entered_ms)[slots]
        return self._ahead(states, entered_ms - since_ms) - self._ahead(states, until_ms - since_ms)

    def _ahead(self, states: Whole, ages_ms: Whole) -> Floats:
        """Sum up how much of each class of age lies ahead of rows, float64 [states, BINS]."""
        ages = age_bins(ages_ms)
        here = self._tally(states, ages)
        return here.cumsum(axis=1) - here + self._tally(states, ages, shares_ahead(ages_ms, ages))

    def _tally(self, states: Whole, ages: Whole, weights: Floats | None = None) -> Floats:
        sums = np.bincount(states * BINS + ages, weights, self._states * BINS)
        return np.asarray(sums, np.float64).reshape(-1, BINS)

    def _count_ended(self) -> None:
        """Count the waits that are over, and free their slots."""
        if more := self._states - self._counted.shape[1]:
            self._counted = np.concatenate([self._counted, np.zeros((2, more, BINS))], axis=1)
        ended_ms, is_returned = np.asarray(self._ended_ms), np.asarray(self._returned)
        ended, returned = np.flatnonzero(ended_ms > _WAITING), np.flatnonzero(is_returned)
        states = np.asarray(self._state)[returned]
        ages_ms = ended_ms[returned] - np.asarray(self._since_ms)[returned]
        ages = age_bins(ages_ms)
        exposed, used = self._counted
        exposed += self._at_risk(ended, ended_ms[ended])
        exposed += self._tally(states, ages, shares_ahead(ages_ms, ages))
        used += self._tally(states, ages)
        ended_ms[ended], is_returned[returned] = _FREE, False
        self._free += ended.tolist()

    def _make_room(self, now_ms: int) -> None:
        """Find free slots for a while, but for no more rows than the sample may hold."""
        step = min(_SLOTS_STEP, self._sample_max // 2)
        while len(self._slots) > self._sample_max - step:
            self._mask = self._mask * 2 + 1
            for key in [key for key in self._slots if key & self._mask]:
                self._ended_ms[self._slots.pop(key)] = now_ms
        slots = len(self._state)
        if slots - len(self._slots) >= step:
            self._count_ended()
            return
        more = min(step, self._sample_max - slots)
        for column in (self._state, self._since_ms, self._entered_ms):
            column.frombytes(bytes(more * column.itemsize))
        self._returned += bytes(more)
        self._ended_ms += array("q", [_FREE]) * more
        self._free += range(slots, slots + more)
