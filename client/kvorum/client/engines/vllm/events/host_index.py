"""What an engine knows of its host node's KV, which of that to check, and what to publish. No I/O.

The engine cannot see what a router has received, or that it has restarted. So it publishes each
change at once, and repeats everything in *rounds*, the most recently used prompts first.

A node evicts a prompt from its tail, so the frequent checks cover the end of each prompt and of
each segment. If one of those is missing, the blocks before it are checked next. A slower sweep
over all blocks finds the holes within a prompt, and the blocks that have returned.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvorum.client.engines.vllm.events.page_tree import Owner, PageTree, Run, Span
from kvorum.client.engines.vllm.provenance.origins import PageHash
from kvorum.core.pacing.rate_limiter import RateLimiter

RUNS_MAX: Final = 65_536
"""8 million tokens in blocks of 128."""
_TOKENS_MAX: Final = 1 << 24
"""Limits the memory if blocks are larger."""
CHECKS_MAX: Final = 256
"""Blocks of each kind of check in one request, which the node answers between its other work."""
_SEGMENT_BLOCKS: Final = 16
_CHECK_INTERVAL_S: Final = 1.0
MISSING_S_MAX: Final = 600.0
"""How long a missing block is still checked, because a node may come back with its drives."""

STEP_TOKENS_MAX: Final = 32_768
"""Limits the work of one call. A removal counts as an eighth of a store, like its bytes."""
_REMOVAL_SHARE: Final = 8
CHANGE_TOKENS_PER_S: Final = 524_288
REPEAT_TOKENS_PER_S: Final = 32_768
"""About the rate of an engine's prefill, so a router gets at most that load again."""
ROUND_S_MIN: Final = 15.0
REMOVAL_REPEATS: Final = 16
_REMOVED_PAGES_MAX: Final = 131_072


class Chain(NamedTuple):
    """The leading blocks of one prompt, and a store event without pages."""

    owner: Owner
    spans: Sequence[Span]
    template: Any


@dataclass(slots=True)
class Update:
    """The events of one step: first one removal, which includes the stored pages, then the stores.

    A router that counts references thus never counts a page twice, whatever it has missed.

    Attributes:
        stored: each run follows its parent, if that is here too.
    """

    removed: list[PageHash] = field(default_factory=list)
    stored: dict[Run, None] = field(default_factory=dict)


class _Budget:
    """A rate of tokens, with bursts of one step's limit."""

    def __init__(self, tokens_per_s: int) -> None:
        self._limiter = RateLimiter(tokens_per_s, STEP_TOKENS_MAX / tokens_per_s)
        self._limiter.reserve(0, -math.inf)  # so that it starts with a burst
        self._ready_at_s = -math.inf

    def is_ready(self, now_s: float) -> bool:
        return now_s >= self._ready_at_s

    def spend(self, tokens: int, now_s: float) -> None:
        self._ready_at_s = now_s + self._limiter.reserve(tokens, now_s)


class HostIndex:
    """The blocks that an engine's requests have used, and the events for them.

    Invariant: once `_changed` is empty, a page is announced if and only if its owner is visible,
    and the node was last seen with a block for it and for each page before it.

    Convergence: after a whole round without a lost event, a router has exactly the announced
    pages, whatever it had before. That holds whether or not it counts references, ignores a store
    with an unknown parent, or drops a page's descendants with it. The exception is a page of which
    it has missed the removal and all its repeats. A router that drops descendants, as neither
    Dynamo nor llm-d does for this tier, lacks those of a repeated page until the round has them.

    Args:
        page_tokens: the tokens of a page.
        span_tokens: the tokens of a block.
    """

    def __init__(self, page_tokens: int, span_tokens: int, runs_max: int = RUNS_MAX) -> None:
        self._page_tokens = page_tokens
        self._runs_max = min(runs_max, _TOKENS_MAX // span_tokens)
        self._trees: dict[Owner, PageTree] = {}
        self._runs: OrderedDict[Run, None] = OrderedDict()
        """Least recently used first. A run precedes its parent."""

        self._ends: OrderedDict[Run, None] = OrderedDict()
        """The blocks that are checked frequently, least recently checked first."""
        self._blocks: OrderedDict[Run, None] = OrderedDict()
        """All blocks, in the order of the sweep."""
        self._suspects: dict[Run, None] = {}
        self._check_at_s = -math.inf

        self._changed: OrderedDict[Run, None] = OrderedDict()
        """The runs whose `is_announced` may be outdated."""
        self._dropped: list[PageHash] = []
        """Announced pages that have left the index."""
        self._removed: dict[PageHash, int] = {}
        """How often each page's removal is still to be repeated, oldest first."""
        self._due: dict[Run, None] = {}
        """What this round has yet to repeat, next last. With a run, it has its descendants."""
        self._due_removals: list[PageHash] = []
        self._round_at_s = -math.inf
        self._change_budget = _Budget(CHANGE_TOKENS_PER_S)
        self._repeat_budget = _Budget(REPEAT_TOKENS_PER_S)

    def __len__(self) -> int:
        return len(self._runs)

    @property
    def is_settled(self) -> bool:
        """Whether every change has been published, and no round is in progress."""
        return not (self._changed or self._dropped or self._due or self._due_removals)

    def owners(self) -> list[Owner]:
        """Return the owners that have blocks."""
        return list(self._trees)

    def count_present(self, owner: Owner, last_hashes: Sequence[PageHash]) -> int:
        """Return how many leading blocks the node has. Another thread may call this for a hint."""
        blocks = tree.blocks if (tree := self._trees.get(owner)) else {}
        runs = map(blocks.get, last_hashes)
        return sum(1 for _ in itertools.takewhile(lambda run: run and run.holders, runs))

    def add(self, chain: Chain, now_s: float) -> None:
        """Record that a request has used a prompt."""
        spans = chain.spans[: self._runs_max]
        if not spans:
            return
        if (tree := self._trees.get(chain.owner)) is None:
            tree = self._trees[chain.owner] = PageTree()
            self._changed[tree.root] = None
        block = tree.root
        for count, span in enumerate(spans, 1):
            block = tree.blocks.get(span.hashes[-1]) or self._insert(block, span, chain, now_s)
            if span.is_present and not block.holders:
                self._count_holder(block, 1)
                if count % _SEGMENT_BLOCKS == 0 or count == len(spans):
                    self._ends[block] = None
        while block.parent:  # so that a tail is dropped before its prefix, and repeated after it
            self._runs.move_to_end(block)
            if block in self._due:
                self._due[block] = self._due.pop(block)
            block = block.parent
        while len(self._runs) > self._runs_max:
            self._drop(next(iter(self._runs)))

    def set_visible(self, owner: Owner, *, is_visible: bool) -> None:
        """Withdraw an owner's pages for now, or announce them again."""
        root = self._trees[owner].root
        if not root.children:
            del self._trees[owner]
        elif root.holders != is_visible:
            root.holders = int(is_visible)
            self._changed[root] = None

    def retire(self, owner: Owner) -> None:
        """Withdraw and forget an owner's pages, before any page that is added later is stored."""
        tree = self._trees.pop(owner)
        tree.is_retired = True
        tree.root.holders = 0
        self._changed[tree.root] = None

    def _insert(self, parent: Run, span: Span, chain: Chain, now_s: float) -> Run:
        block = parent.tree.insert(parent, span, chain.template)
        block.missing_since_s = now_s
        self._blocks[block] = None
        for run in block.block_runs():
            if run not in self._runs:
                self._runs[run] = self._changed[run] = None
                # The first child of a new shared run is the run that it was split from.
                if run.parent in self._due or next(iter(run.children.values()), None) in self._due:
                    self._due[run] = None
        return block

    def _count_holder(self, block: Run, change: int) -> None:
        for run in block.block_runs():
            run.holders += change
            self._changed[run] = None

    def _drop(self, run: Run) -> None:
        """Forget a run without children, and the shared runs that only it has continued."""
        runs = [run] if run.tree.is_retired else run.block_runs()
        if run.holders and not run.tree.is_retired:
            self._count_holder(run, -1)
            self._check_previous(run)
        for unused in reversed(runs):
            if unused.children:
                break
            if unused.is_announced:
                self._dropped += unused.hashes
            self._forget(unused)

    def _forget(self, run: Run) -> None:
        run.tree.remove(run)
        run.is_announced = False
        for runs in self._runs, self._ends, self._blocks, self._suspects, self._changed, self._due:
            runs.pop(run, None)

    # The checks.

    def take_checks(self, now_s: float) -> list[Run]:
        """Return the blocks that are due for a check. `observe` takes the results."""
        checks = list(itertools.islice(self._suspects, CHECKS_MAX))
        for block in checks:
            del self._suspects[block]
        if now_s >= self._check_at_s:
            self._check_at_s = now_s + _CHECK_INTERVAL_S
            checks += _rotate(self._ends) + _rotate(self._blocks)
        return list(dict.fromkeys(checks))

    def observe(self, results: Sequence[tuple[Run, bool]], now_s: float) -> None:
        """Record whether the node has some blocks."""
        changes, expired = 0, []
        for block, is_present in results:
            if block not in self._runs or block.tree.is_retired:
                continue
            if is_present != bool(block.holders):
                changes += 1
                self._observe_change(block, now_s)
            elif not is_present and now_s > block.missing_since_s + MISSING_S_MAX:
                expired.append(block)
        for block in reversed(expired):  # the sweep has a prompt's blocks from first to last
            if not block.children:
                self._drop(block)
        for block, _ in results:
            self._suspects.pop(block, None)
        if 2 * changes > CHECKS_MAX:  # as after a restart of the node
            self._check_at_s = -math.inf

    def _observe_change(self, block: Run, now_s: float) -> None:
        if not block.holders:
            self._count_holder(block, 1)
            if not block.children:
                self._ends[block] = None
            return
        self._count_holder(block, -1)
        block.missing_since_s = now_s
        self._ends.pop(block, None)
        self._check_previous(block)
        for earlier in itertools.islice(block.earlier_blocks(), _SEGMENT_BLOCKS):
            if not earlier.holders:
                break
            self._suspects[earlier] = None

    def _check_previous(self, block: Run) -> None:
        previous = next(block.earlier_blocks(), None)
        if previous and previous.holders:
            self._ends[previous] = None

    # The events.

    def start_round(self) -> None:
        """Start to repeat everything now, because the router has forgotten it."""
        self._due.clear()
        self._due_removals.clear()
        self._round_at_s = -math.inf

    def take_update(self, now_s: float) -> Update:
        """Return what to publish now."""
        update = Update(self._dropped)
        self._remember_removal(self._dropped)
        self._dropped = []
        if self._changed:
            if self._change_budget.is_ready(now_s):
                self._change_budget.spend(self._publish_changes(update), now_s)
        elif self._repeat_budget.is_ready(now_s):
            if not (self._due or self._due_removals) and now_s >= self._round_at_s:
                self._round_at_s = now_s + ROUND_S_MIN
                self._due = dict.fromkeys(self._runs)
                self._due_removals = list(self._removed)
            self._repeat_budget.spend(self._repeat(update), now_s)
        if (excess := len(self._removed) - _REMOVED_PAGES_MAX) > 0:
            for page in list(itertools.islice(self._removed, excess)):
                del self._removed[page]
        return update

    def _publish_changes(self, update: Update) -> int:
        """Return the cost. A run's descendants precede all later changes."""
        tokens = 0
        while self._changed and tokens < STEP_TOKENS_MAX:
            run, _ = self._changed.popitem(last=False)
            is_wanted = run.holders > 0 and (run.parent is None or run.parent.is_announced)
            is_wanted = is_wanted and not run.tree.is_retired
            if is_wanted == run.is_announced and not run.tree.is_retired:
                tokens += self._removal_cost(len(run.hashes))
                continue
            for child in run.children.values():
                self._changed[child] = None
                self._changed.move_to_end(child, last=False)
            if is_wanted:
                tokens += self._store(run, update)
            else:
                tokens += self._remove(run, update)
        return tokens

    def _store(self, run: Run, update: Update) -> int:
        run.is_announced = True
        if run.hashes:
            update.removed += run.hashes
            update.stored[run] = None
        for page in run.hashes:
            self._removed.pop(page, None)
        return len(run.hashes) * self._page_tokens

    def _remove(self, run: Run, update: Update) -> int:
        if run.is_announced:
            run.is_announced = False
            update.removed += run.hashes
            update.stored.pop(run, None)
            self._remember_removal(run.hashes)
        if run.tree.is_retired and run.parent:
            self._forget(run)
        return self._removal_cost(len(run.hashes))

    def _remember_removal(self, pages: Sequence[PageHash]) -> None:
        self._removed.update(dict.fromkeys(pages, REMOVAL_REPEATS))

    def _removal_cost(self, pages: int) -> int:
        return math.ceil(pages * self._page_tokens / _REMOVAL_SHARE)

    def _repeat(self, update: Update) -> int:
        """Continue the round, and return the cost."""
        tokens = 0
        while self._due and tokens < STEP_TOKENS_MAX:
            run, _ = self._due.popitem()
            if run.is_announced:
                tokens += self._store(run, update)
            else:
                tokens += self._removal_cost(len(run.hashes))
        cost = self._removal_cost(1)
        while self._due_removals and tokens < STEP_TOKENS_MAX:
            tokens += cost
            page = self._due_removals.pop()
            if (repeats := self._removed.get(page)) is None:
                continue
            update.removed.append(page)
            if repeats > 1:
                self._removed[page] = repeats - 1
            else:
                del self._removed[page]
        return tokens


def _rotate(blocks: OrderedDict[Run, None]) -> list[Run]:
    first = list(itertools.islice(blocks, CHECKS_MAX))
    for block in first:
        blocks.move_to_end(block)
    return first
