"""Computes the hits of an unbounded prefix cache, and of LRU caches of every size at once."""

from __future__ import annotations

from array import array
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from kvorum.client.prompts.analysis.block_hashes import HashedRequest, prefix_hashes
from kvorum.client.prompts.analysis.tokens import TOKEN_BYTES

Ints: TypeAlias = NDArray[np.int64]


class LruCurve(NamedTuple):
    """The blocks that an LRU cache hits, by its size in blocks. It is linear between the points."""

    sizes: Ints
    hits: Ints

    def smallest_size(self, hits: int) -> int:
        """Return the smallest cache with that many hits."""
        at = int(np.searchsorted(self.hits, hits))
        if not at:
            return 0
        slope = (self.hits[at] - self.hits[at - 1]) // (self.sizes[at] - self.sizes[at - 1])
        return int(self.sizes[at] - (self.hits[at] - hits) // slope)


class Replay(NamedTuple):
    """The result of replaying a trace. The arrays have one item per request, in replay order.

    Attributes:
        blocks: the whole blocks of the prompt.
        hits: the leading blocks that an earlier request had.
        sources: the last earlier request that had all of those, or -1 without a hit.
    """

    blocks: Ints
    hits: Ints
    sources: Ints
    lru: LruCurve


class _Spans(NamedTuple):
    """Blocks from `begins` to `ends` of `requests` that `users` were the last to use."""

    requests: Ints
    users: Ints
    begins: Ints
    ends: Ints


class BlockTrace:
    """The whole blocks of a sequence of prompts, as 64-bit hashes of their prefixes.

    A hash stands for one block, or for one id of a trace if that is longer.
    """

    def __init__(self, block_tokens: int) -> None:
        self._block_tokens = block_tokens
        self._hashes = array("q")
        # Per prompt: its hashes, the tokens of each, its blocks, and those before a partial id.
        self._prompts = array("q")

    def add(self, scope: int, tokens: bytes, unknown_tokens: int = 0) -> None:
        """Append a prompt. `unknown_tokens` follow its `tokens`, and equal no others."""
        size, chain = self._block_tokens * TOKEN_BYTES, scope
        for end in range(size, len(tokens) + 1, size):
            chain = hash((chain, tokens[end - size : end]))
            self._hashes.append(chain)
        blocks = (len(tokens) // TOKEN_BYTES + unknown_tokens) // self._block_tokens
        self._prompts.extend((len(tokens) // size, self._block_tokens, blocks, blocks))

    def add_hashed(self, request: HashedRequest) -> None:
        """Append a prompt of a trace. A block is identified by the id in which it ends."""
        size, id_tokens = self._block_tokens, request.id_tokens
        hashes = prefix_hashes(request)
        blocks = min(request.tokens, len(hashes) * id_tokens) // size
        if id_tokens <= size:
            hashes = hashes[np.arange(size - 1, blocks * size, size) // id_tokens]
            whole = blocks
        else:
            hashes = hashes[: -(-blocks * size // id_tokens)]
            whole = request.tokens // id_tokens * id_tokens // size
        if request.lacks_ids:
            blocks = whole = request.tokens // size
        self._hashes.frombytes(hashes.tobytes())
        self._prompts.extend((len(hashes), max(id_tokens, size), blocks, whole))

    def replay(self, order: Ints) -> Replay:
        """Replay the prompts with the numbers in `order`, and release the trace."""
        prompts = np.frombuffer(self._prompts, np.int64).reshape(-1, 4)
        users = self._previous_users(prompts[:, 0], order)
        counts, hash_tokens, blocks, whole = prompts[order].T
        requests, earlier, begins, ends = _equal_users(users, counts)
        begins = begins * hash_tokens[requests] // self._block_tokens
        ends = np.minimum(ends * hash_tokens[requests] // self._block_tokens, blocks[requests])
        is_last = np.diff(requests, append=len(order)) > 0
        hits, sources = np.zeros(len(order), np.int64), np.full(len(order), -1, np.int64)
        hits[requests[is_last]] = ends[is_last]
        sources[requests[is_last]] = earlier[is_last]
        # The next turn has the tokens of a partial id under another id. To store them under both
        # would count them twice, so a partial id is stored only if some request repeats it.
        is_repeat = hits > whole
        is_repeat[sources[is_repeat]] = True
        blocks = np.where(is_repeat, blocks, whole)
        lru = _lru_curve(_Spans(requests, earlier, begins, ends), blocks)
        return Replay(blocks, hits, sources, lru)

    def _previous_users(self, counts: Ints, order: Ints) -> NDArray[np.int32]:
        """Return for each hash the number of the last earlier request that had it, or -1."""
        hashes = np.frombuffer(self._hashes, np.int64)
        self._hashes = array("q")
        if (np.diff(order) < 0).any():
            ends = np.cumsum(counts)[order].tolist()
            sizes = counts[order].tolist()
            hashes = np.concatenate(
                [hashes[end - size : end] for end, size in zip(ends, sizes, strict=True)]
            )
        by_hash = np.argsort(hashes, kind="stable")
        hashes.sort()
        is_repeat = hashes[1:] == hashes[:-1]
        del hashes
        requests = np.repeat(np.arange(len(order), dtype=np.int32), counts[order])[by_hash]
        users = np.full(len(by_hash), -1, np.int32)
        users[by_hash[1:]] = np.where(is_repeat, requests[:-1], np.int32(-1))
        return users


def _equal_users(users: NDArray[np.int32], counts: Ints) -> _Spans:
    """Group each request's hashes by their previous user. Positions count hashes, not blocks."""
    starts = np.cumsum(counts) - counts
    is_edge = np.ones(len(users) + 1, np.bool_)
    is_edge[1:-1] = users[1:] != users[:-1]
    is_edge[starts] = True
    edges = np.flatnonzero(is_edge)
    is_hit = users[edges[:-1]] >= 0
    begins, ends = edges[:-1][is_hit], edges[1:][is_hit]
    requests = np.searchsorted(starts, begins, side="right") - 1
    earlier = users[begins].astype(np.int64)
    return _Spans(requests, earlier, begins - starts[requests], ends - starts[requests])


def _lru_curve(spans: _Spans, blocks: Ints) -> LruCurve:
    """Run Mattson's stack algorithm.

    A block hits in an LRU cache that holds it and all blocks used after it. As in the nodes, the
    end of a prompt is evicted before its beginning. So the blocks that one request was the last to
    use are adjacent in the stack, and one count per request describes the whole stack.
    """
    users, lengths = spans.users.tolist(), (spans.ends - spans.begins).tolist()
    stops = np.cumsum(np.bincount(spans.requests, minlength=len(blocks))).tolist()
    stacked, depths, start = _SuffixSums(len(blocks)), [0] * len(users), 0
    for request, count in enumerate(blocks.tolist()):
        # The deepest span comes first: its blocks lie below those of the others.
        for span in reversed(range(start, stops[request])):
            depths[span] = stacked.after(users[span])
            stacked.add(users[span], -lengths[span])
        stacked.add(request, count)
        start = stops[request]
    # Each span adds one hit per block of cache, from its depth on.
    firsts = np.sort(np.array(depths, np.int64))
    lasts = np.sort(np.array(depths, np.int64) + spans.ends - spans.begins)
    sizes = np.unique(np.concatenate(([0], firsts, lasts)))
    slopes = np.searchsorted(firsts, sizes, "right") - np.searchsorted(lasts, sizes, "right")
    return LruCurve(sizes, np.append(0, np.cumsum(slopes[:-1] * np.diff(sizes))))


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
