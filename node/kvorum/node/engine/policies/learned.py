"""The default policy: keep what, by all that was learned, returns soonest for the room it takes.

A candidate's *state* is what it did so far: how often it was used (a Markov chain over the turns
of a conversation, in octaves), how long it paused of late, how long its chain is, and whether its
conversation has passed it over. `Returns` learns for each state how likely a row of each age is to
be used next, `hazards` turns that into Gittins' index, and the row of the least index goes first.
Nothing is tuned to any traffic: before anything was learned the order is that of LRU.

Four things matter most. A *branch that was passed over*, because its conversation went on another
way, hardly ever returns: the context was compacted or edited. A block that is not full serves no
longer prompt and is not kept. A row that comes back after it was dropped goes on in the state that
it had: a bounded memory of dropped rows sees to it. And the rows used last, a thirty-second of all
candidates, go after all others: what was just stored is there a moment later.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.node.engine.policies.base import NOTHING
from kvorum.node.engine.policies.conversations import Conversations
from kvorum.node.engine.policies.lineage import USES_MAX, Lineage
from kvorum.node.engine.policies.pool import Pool
from kvorum.node.engine.policies.returns import Returns
from kvorum.node.engine.policies.states import NO_PACE, States, paced
from kvorum.node.engine.policies.worths import Worths

# Requests between learnings double up to 1,024, and are a quarter of all so far once that is more.
_LEARN_FIRST: Final = 32
_LEARN_EVERY: Final = 1_024
_LEARN_EVERY_MAX: Final = 4_096
_HALF_LIFE_REQUESTS: Final = 32_768
_SAMPLE_MAX: Final = 16_384
_MEMORY_MAX: Final = 16_384
# The rows used last are safe, up to a thirty-second of all blocks; one alone, up to an eighth.
_FRESH_SHIFT: Final = 5
_FIRST_SHIFT: Final = 3
_FRESH_MAX: Final = 1_024


class Learned:
    """See above."""

    def __init__(self) -> None:
        self._lineage = Lineage()
        self._conversations = Conversations()
        self._returns = Returns(0, _SAMPLE_MAX)
        self._worths = Worths(self._returns)
        self._states = States(self._worths.add)
        self._key = array("Q")
        self._passed = bytearray()
        self._pace = array("H")
        self._depth = array("I")
        # Of dropped rows by key: when they were used, how often, and at which pace.
        self._memory: dict[int, tuple[int, int, int]] = {}
        self._faded: dict[int, tuple[int, int, int]] = {}
        self._fresh: OrderedDict[int, int] = OrderedDict()
        self._fresh_blocks = 0
        self._blocks = 0
        self._pool = Pool(self._lineage, self._worths.values)
        self._learn_at = _LEARN_FIRST
        self._learning: Iterator[bool] | None = None

    def __len__(self) -> int:
        return len(self._fresh) + len(self._pool)

    def __contains__(self, row: int) -> bool:
        return row in self._fresh or row in self._pool

    def admits(self, blocks: int, *, is_partial: bool) -> bool:  # noqa: ARG002  # any number
        """Keep full blocks."""
        return not is_partial

    def store(
        self, now_ms: int, space: int, above: int, rows: Sequence[int], keys: Sequence[int]
    ) -> None:
        """Note new rows: a new conversation, more of one, or one that comes back."""
        lineage, pace = self._lineage, NO_PACE
        if above != NOTHING and lineage.heir[above] == NOTHING:
            pace = self._pace[above]
            self._returns.cancel(self._key[above])
        lineage.store(now_ms, space, above, rows)
        if len(self._key) < len(lineage.above):
            self._grow(len(lineage.above) - len(self._key))
        if above == NOTHING and lineage.now >= self._learn_at:
            self._learn(now_ms)
        over = self._conversations.store(above, rows)
        if over != NOTHING:
            self._pass_over(over)
        for at, row in enumerate(rows):
            key = self._key[row] = keys[at]
            self._returns.use(key, now_ms)
            if remembered := self._memory.pop(key, None) or self._faded.pop(key, None):
                used_ms, uses, pace = remembered
                pace = paced(pace, now_ms - used_ms)
                lineage.uses[row] = lineage.known[row] = uses + 1 if uses < USES_MAX else uses
            self._pace[row] = pace
            self._passed[row] = False

    def link(self, row: int, above: int) -> None:
        """Attach a segment, which joins the conversation before it, or detach it."""
        lineage = self._lineage
        chain = lineage.chain(row)
        if above != NOTHING and lineage.heir[above] == NOTHING:
            self._returns.cancel(self._key[above])
            for one in chain:
                self._pace[one] = self._pace[above] or self._pace[one]
        lineage.link(row, above)
        over = self._conversations.store(above, chain)
        if over != NOTHING:
            self._pass_over(over)
        if chain[-1] in self._pool:
            self._returns.cancel(self._key[chain[-1]])
            self._pool.take(chain[-1])
            self._shelve(chain[-1])

    def use(self, now_ms: int, row: int, *, is_end: bool) -> None:
        """Note a use; what its conversation used before was passed over if it is another row."""
        lineage = self._lineage
        self._returns.use(self._key[row], now_ms)
        is_tip = lineage.heir[row] == NOTHING
        if is_tip:
            self._pace[row] = paced(self._pace[row], now_ms - lineage.used_ms[row])
        lineage.use(now_ms, row)
        if lineage.now >= self._learn_at:
            self._learn(now_ms)
        self._passed[row] = False
        if is_end or is_tip:
            over = self._conversations.use(row)
            if over != NOTHING:
                self._pass_over(over)

    def insert(self, row: int, depth: int) -> None:
        """Take a candidate in: for a while as one of those used last, if it is."""
        lineage = self._lineage
        self._depth[row] = depth
        self._blocks += depth
        if lineage.stamp[row] != lineage.now:
            self._shelve(row)
            return
        fresh = self._fresh
        fresh[row] = depth
        self._fresh_blocks += depth
        while self._fresh_blocks << _FRESH_SHIFT > self._blocks or len(fresh) > _FRESH_MAX:
            if len(fresh) == 1 and self._fresh_blocks << _FIRST_SHIFT <= self._blocks:
                break
            oldest, blocks = fresh.popitem(last=False)
            self._fresh_blocks -= blocks
            self._shelve(oldest)

    def remove(self, row: int) -> None:
        """Take a candidate out."""
        self._blocks -= self._depth[row]
        if row in self._fresh:
            self._fresh_blocks -= self._fresh.pop(row)
        else:
            self._pool.take(row)

    def drop(self, row: int) -> None:
        """Remember `row`, and let the row before it inherit."""
        lineage = self._lineage
        self._memory[self._key[row]] = lineage.used_ms[row], lineage.uses[row], self._pace[row]
        if len(self._memory) >= _MEMORY_MAX:
            self._faded, self._memory = self._memory, {}
        above = lineage.above[row]
        if self._conversations.drop(row, above) and lineage.stamp[row] >= lineage.stamp[above]:
            self._pace[above] = self._pace[row] or self._pace[above]
            self._passed[above] = self._passed[row]
        lineage.drop(row)

    def victims(self, now_ms: int, space: int | None = None) -> Iterator[int]:
        """Yield the candidate of the least index, again and again; those used last in the end."""
        self._lineage.now_ms = now_ms
        while True:
            row = self._pool.least(space, now_ms)
            if row is None and (row := self._oldest_fresh(space)) is None:
                return
            yield row

    def _oldest_fresh(self, space: int | None) -> int | None:
        spaces = self._lineage.space
        return next((row for row in self._fresh if space is None or spaces[row] == space), None)

    def _shelve(self, row: int) -> None:
        lineage = self._lineage
        state = self._states.of(
            self._passed[row], lineage.uses[row], self._pace[row], self._depth[row]
        )
        self._returns.enter(self._key[row], state, lineage.used_ms[row], lineage.now_ms)
        self._pool.put(row, state, lineage.now_ms)

    def _pass_over(self, row: int) -> None:
        if self._passed[row]:
            return
        self._passed[row] = True
        if row in self._pool:
            self._pool.take(row)
            self._shelve(row)

    def _learn(self, now_ms: int) -> None:
        """Do one step of learning; after the last one, say when to begin again."""
        if self._learning is None:
            self._learning = self._worths.learn(now_ms)
        if not next(self._learning, False):
            self._learning = None
            requests = min(self._learn_at, max(_LEARN_EVERY, self._learn_at // 4), _LEARN_EVERY_MAX)
            self._learn_at += requests
            self._returns.fade(0.5 ** (requests / _HALF_LIFE_REQUESTS))
            self._pool.reconsider()

    def _grow(self, more: int) -> None:
        self._pool.grow(more)
        self._passed.extend(bytes(more))
        for column in (self._key, self._pace, self._depth):
            column.frombytes(bytes(more * column.itemsize))
