"""Computes the hits of an unbounded prefix cache, and of LRU caches of every size at once."""

from __future__ import annotations

from array import array
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvorum.client.prompts.analysis.tokens import TOKEN_BYTES


class Replay(NamedTuple):
    """The result of replaying a trace.

    Attributes:
        hits: per request, the leading blocks that an earlier request had.
        hits_by_size: at index n, the hits of an LRU cache of n blocks. The last has all of them.
    """

    hits: list[int]
    hits_by_size: NDArray[np.int64]


class BlockTrace:
    """The whole blocks of a sequence of prompts, each as a 64-bit hash of its prefix."""

    def __init__(self, block_tokens: int) -> None:
        self._block_bytes = block_tokens * TOKEN_BYTES
        self._blocks = array("q")
        self._counts: list[int] = []

    def add(self, scope: int, tokens: bytes) -> None:
        """Append a prompt."""
        size, chain = self._block_bytes, scope
        for end in range(size, len(tokens) + 1, size):
            chain = hash((chain, tokens[end - size : end]))
            self._blocks.append(chain)
        self._counts.append(len(tokens) // size)

    def replay(self) -> Replay:
        """Replay and release the trace, by Mattson's stack algorithm.

        A block hits in an LRU cache that holds it and all blocks used after it. As in the nodes,
        the end of a prompt is evicted before its beginning. So the blocks that one request was the
        last to use are adjacent in the stack, and one count per request describes the whole stack.
        """
        users, start = self._previous_users(), 0
        hits, stacked = [], _SuffixSums(len(self._counts))
        steps = np.zeros(np.count_nonzero(users < 0) + 2, np.int64)
        for request, count in enumerate(self._counts):
            own = users[start : start + count]
            start += count
            # Earlier users come first: their blocks lie below those of the later ones.
            earlier, lengths = np.unique(own[own >= 0], return_counts=True)
            for user, length in zip(earlier.tolist(), lengths.tolist(), strict=True):
                above = stacked.after(user)
                steps[above + 1] += 1
                steps[above + length + 1] -= 1
                stacked.add(user, -length)
            stacked.add(request, count)
            hits.append(int(lengths.sum()))
        return Replay(hits, np.cumsum(np.cumsum(steps, out=steps), out=steps))

    def _previous_users(self) -> NDArray[np.int32]:
        """Return for each block the number of the last earlier request that had it, or -1."""
        blocks = np.frombuffer(self._blocks, np.int64)
        self._blocks = array("q")
        order = np.argsort(blocks, kind="stable")
        blocks.sort()
        is_repeat = blocks[1:] == blocks[:-1]
        del blocks
        requests = np.repeat(np.arange(len(self._counts), dtype=np.int32), self._counts)[order]
        users = np.full(len(order), -1, np.int32)
        users[order[1:]] = np.where(is_repeat, requests[:-1], np.int32(-1))
        return users


class _SuffixSums:
    """A Fenwick tree."""

    def __init__(self, size: int) -> None:
        self._tree = [0] * (size + 1)

    def add(self, index: int, amount: int) -> None:
        while index > 0:
            self._tree[index] += amount
            index &= index - 1

    def after(self, index: int) -> int:
        total, index = 0, index + 1
        while index < len(self._tree):
            total += self._tree[index]
            index += index & -index
        return total
