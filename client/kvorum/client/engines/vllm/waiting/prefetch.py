"""Copies the remote blocks of hits to the engine's host node while their requests queue.

A request that took GPU pages first would hold them for as long as the network needs. So it gets
none until its copy has nearly ended, and vLLM admits the requests behind it meanwhile.

Copies start in the order of vLLM's queue, while those of requests without pages fit in the share of
the arena that the host node has named. A request takes the share from those behind it, whose copies
are repeated later. A `LoadQueue` limits the wait of a request that vLLM could admit: once computing
has become faster, its copy is given up.

The host node keeps the copied blocks under leases. Those are released after the load, or a burst of
requests would fill the arena with blocks that it has already read.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvorum.client import Client
from kvorum.client.engines.shared.load_queue import LoadQueue
from kvorum.client.lowlevel import access
from kvorum.client.ops.remote_hits import copy_window
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import KvorumError

_LOG: Final = logging.getLogger("vllm.kvorum")

_RUNNING_MAX: Final = 2
"""The host node spreads one copy over many connections. The second hides the round trips."""
_WINDOW_S: Final = 30.0
_HEAD_START: Final = 0.75
"""The share of a copy after which its load starts. PCIe is several times faster than a network, so
both then end at about the same time."""
DELAYED_REQUESTS_MAX: Final = 4
"""Counting all requests of a busy engine would leave a wait almost unlimited."""


@dataclass(slots=True)
class _Leases:
    """How often a request has leased each block. Like the home, it counts anew after a lapse."""

    client: Client
    counts: Counter[bytes] = field(default_factory=Counter)
    until_s: float = 0.0


@dataclass(slots=True, eq=False)
class Prefetch:
    """The copy for one request.

    Attributes:
        order: the request's place in vLLM's queue.
        blocks: those of its hit that were on other nodes, as the lookup has found them.
        held: the leading ones that count towards the share, once the copy has started.
        copied: the keys of those that the home has confirmed.
        leases: those that its copy and later lookups have taken on the copied blocks.
        has_ended: whether no further block will be copied.
        is_loaded: whether its request has read the blocks, or never will.
        is_given_up: whether its request has stopped waiting for it.
        awaited_s: when its request first waited for it; 0 until then.
        waited_s: for how long it has waited.
    """

    order: tuple[int, float] = (0, 0.0)
    blocks: Sequence[LocatedBlock] = ()
    held: Sequence[LocatedBlock] = ()
    copied: set[bytes] = field(default_factory=set)
    leases: _Leases | None = None
    running: Future[None] | None = None
    has_ended: bool = False
    is_loaded: bool = False
    is_given_up: bool = False
    awaited_s: float = 0.0
    waited_s: float = 0.0

    @property
    def has_head_start(self) -> bool:
        """Whether so much is copied that its load can run beside the rest."""
        return len(self.copied) >= _HEAD_START * len(self.blocks)

    def missing(self, needed: Sequence[LocatedBlock]) -> list[LocatedBlock]:
        """Return those of some blocks of the hit that it has yet to copy."""
        keys = {block.key for block in self.blocks} - self.copied
        return [block for block in needed if block.key in keys]

    def as_found(self, blocks: Sequence[LocatedBlock]) -> Sequence[LocatedBlock]:
        """Return blocks with their holders before the copy, which a later lookup has lost."""
        earlier = {block.key: block for block in self.blocks}
        return [earlier.get(block.key, block) for block in blocks] if earlier else blocks

    def as_copied(self, blocks: tuple[LocatedBlock, ...], home: str) -> tuple[LocatedBlock, ...]:
        """Return blocks with the home as the holder of those that it has copied."""
        nodes = (home,)
        return tuple([x._replace(nodes=nodes) if x.key in self.copied else x for x in blocks])


class Prefetcher:
    """The copies of one engine. `start` is for any thread, the rest for the scheduler's.

    `_lock` guards `_queued`, `_running`, `_holders`, `_held` and the fields of each `Prefetch`.
    Invariant: the blocks in `_held` fit in the share that was current when the last one started.

    Args:
        waits: for the requests that vLLM could admit.
        on_progress: called in any thread when a copy has advanced or ended.
    """

    def __init__(self, waits: LoadQueue, on_progress: Callable[[], None]) -> None:
        self.waits = waits
        self._on_progress = on_progress
        self._engine = secrets.randbits(63) + 1
        self._lock = threading.RLock()  # a future may run its callback at once
        self._numbers = itertools.count()
        self._queued: list[tuple[tuple[int, float], int, Prefetch, Client]] = []
        self._running = 0
        self._holders: dict[Prefetch, Client] = {}
        self._held = Counter[bytes]()
        self._held_bytes = 0
        self._awaited: set[Prefetch] = set()

    def connect(self, client: Client) -> None:
        """Have a client's lookups request a share of the arena."""
        access.request_prefetch_share(client, self._engine)

    def start(self, prefetch: Prefetch, client: Client, blocks: Sequence[LocatedBlock]) -> None:
        """Queue the copy of those of a hit's blocks that are on other nodes, at most once.

        It follows each lookup of a request, which has leased the blocks that are already copied.
        """
        meta = access.metadata(client)
        if meta is None or not access.prefetch_share_bytes(client):
            return
        remote = [block for block in blocks if meta.is_remote(block.nodes)]
        with self._lock:
            if prefetch.blocks:
                at_home = {block.key for block in blocks if not meta.is_remote(block.nodes)}
                self._add_leases(
                    prefetch, client, [x.key for x in prefetch.blocks if x.key in at_home]
                )
            if remote and not (prefetch.blocks or prefetch.has_ended):
                prefetch.blocks = remote
                self._queue(prefetch, client)
                self._start_next()

    def must_wait(
        self, prefetch: Prefetch, tokens: int, size_bytes: int, now_s: float, requests: int = 1
    ) -> bool:
        """Return whether a request waits for `tokens` that its copy has yet to deliver.

        The wait delays only that request, but computing would delay all of the engine's `requests`.
        """
        if prefetch.has_ended or prefetch.has_head_start:
            return False
        if prefetch not in self._awaited:
            tokens *= min(max(requests, 1), DELAYED_REQUESTS_MAX)
            if self.waits.is_too_slow_for(tokens):
                self._give_up(prefetch)
                return False
            # The time to compute the tokens is the limit, once that is known.
            self.waits.add(prefetch, tokens, 0 if self.waits.can_compare else size_bytes, now_s)
            self._awaited.add(prefetch)
            prefetch.awaited_s = now_s
        return True

    @property
    def is_awaited(self) -> bool:
        """Whether any request waits for its copy."""
        return bool(self._awaited)

    def step(self, now_s: float, tokens: int) -> bool:
        """Begin a step that computes `tokens`; return whether that has given up a copy."""
        for prefetch in [one for one in self._awaited if one.has_ended or one.has_head_start]:
            self._end_wait(prefetch)
        late = self.waits.step(now_s, tokens)
        for prefetch in self._awaited.intersection(late):
            self._give_up(prefetch)
        return bool(late)

    def release(self, prefetch: Prefetch) -> None:
        """Free a copy's share, because its request has pages or needs none.

        A copy with a head start continues, because the load needs the same blocks. After the load
        it ends with its window: the leases of a cancelled one would be unknown.
        """
        with self._lock:
            prefetch.has_ended = True
            self._free_share(prefetch)
            if prefetch.running is not None and not (prefetch.has_head_start or prefetch.is_loaded):
                prefetch.running.cancel()
            self._start_next()
        self._end_wait(prefetch)

    def end_load(self, prefetch: Prefetch) -> None:
        """Let the home evict the copied blocks, because their request will not read them again."""
        with self._lock:
            prefetch.is_loaded = True
            self._release_leases(prefetch)
        self.release(prefetch)

    def _add_leases(self, prefetch: Prefetch, client: Client, keys: Sequence[bytes]) -> None:
        if not keys:
            return
        now_s = time.monotonic()
        with self._lock:
            if prefetch.leases is None or prefetch.leases.until_s < now_s:
                prefetch.leases = _Leases(client)
            prefetch.leases.counts.update(keys)
            prefetch.leases.until_s = now_s + limits.LEASE_S_DEFAULT
            if prefetch.is_loaded:  # a repeated lookup has ended after the load
                self._release_leases(prefetch)

    def _release_leases(self, prefetch: Prefetch) -> None:
        leases, prefetch.leases = prefetch.leases, None
        if leases is not None and time.monotonic() < leases.until_s:
            access.release_at_home(leases.client, list(leases.counts.elements()))

    def _queue(self, prefetch: Prefetch, client: Client) -> None:
        heapq.heappush(self._queued, (prefetch.order, next(self._numbers), prefetch, client))

    def _free_share(self, prefetch: Prefetch) -> None:
        self._holders.pop(prefetch, None)
        held, prefetch.held = prefetch.held, ()
        for block in held:
            self._held[block.key] -= 1
            if not self._held[block.key]:
                del self._held[block.key]
                self._held_bytes -= block.size_bytes

    def _preempt_behind(self, first: Prefetch) -> bool:
        """Queue the last finished copy again if it is behind `first`; return whether there is one.

        Its blocks normally stay in the arena, so that the second copy moves nothing.
        """
        behind = [one for one in self._holders if one.order > first.order and one.running is None]
        if not behind:
            return False
        last = max(behind, key=lambda one: one.order)
        self._queue(last, self._holders[last])
        self._free_share(last)
        self._release_leases(last)
        last.copied = set()
        last.has_ended = False
        return True

    def _give_up(self, prefetch: Prefetch) -> None:
        prefetch.is_given_up = True
        self.release(prefetch)

    def _end_wait(self, prefetch: Prefetch) -> None:
        if prefetch in self._awaited:
            self._awaited.remove(prefetch)
            self.waits.remove(prefetch, len(prefetch.copied) / len(prefetch.blocks))
            prefetch.waited_s = time.monotonic() - prefetch.awaited_s

    def _start_next(self) -> None:
        while self._queued and self._running < _RUNNING_MAX:
            _, _, prefetch, client = self._queued[0]
            if prefetch.has_ended:
                heapq.heappop(self._queued)
                continue
            share_bytes = access.prefetch_share_bytes(client)
            fitting = self._fitting(prefetch.blocks, share_bytes)
            # A hit that exceeds the share gets all of it. Its load copies the rest.
            if len(fitting) < len(prefetch.blocks) and self._held:
                if self._preempt_behind(prefetch):
                    continue
                return
            heapq.heappop(self._queued)
            self._run(prefetch, client, fitting)

    def _fitting(self, blocks: Sequence[LocatedBlock], share_bytes: int) -> Sequence[LocatedBlock]:
        """Return the leading blocks that fit beside the held ones. Hits may share blocks."""
        free_bytes = share_bytes - self._held_bytes
        for count, block in enumerate(blocks):
            if block.key not in self._held:
                free_bytes -= block.size_bytes
                if free_bytes < 0:
                    return blocks[:count]
        return blocks

    def _run(self, prefetch: Prefetch, client: Client, blocks: Sequence[LocatedBlock]) -> None:
        on_copied = partial(self._on_copied, prefetch, client)
        try:
            prefetch.running = client.submit(_copy(client, prefetch, blocks, on_copied))
        except KvorumError:  # the client is closed
            prefetch.has_ended = True
            return
        prefetch.held = blocks
        self._holders[prefetch] = client
        self._held_bytes += sum(x.size_bytes for x in blocks if x.key not in self._held)
        self._held.update(block.key for block in blocks)
        self._running += 1
        prefetch.running.add_done_callback(lambda done: self._on_done(prefetch, done))

    def _on_copied(self, prefetch: Prefetch, client: Client, keys: Sequence[bytes]) -> None:
        with self._lock:
            prefetch.copied.update(keys)
            self._add_leases(prefetch, client, keys)
        self._on_progress()

    def _on_done(self, prefetch: Prefetch, done: Future[None]) -> None:
        if not done.cancelled() and (error := done.exception()):
            _LOG.error("Kvorum prefetch failed", exc_info=error)
        with self._lock:
            prefetch.running = None
            prefetch.has_ended = True
            self._running -= 1
            self._start_next()
        self._on_progress()


async def _copy(
    client: Client,
    prefetch: Prefetch,
    blocks: Sequence[LocatedBlock],
    on_copied: Callable[[Sequence[bytes]], None],
) -> None:
    """Copy blocks in order, until one is missing. The load reports why."""
    while blocks and not prefetch.is_loaded and (meta := access.metadata(client)):
        window = blocks[: copy_window(blocks)]
        deadline = time.monotonic() + _WINDOW_S
        try:
            misses = await access.copy_to_home(client, meta, window, deadline)
        except KvorumError:
            return
        arrived = [block.key for block, miss in zip(window, misses, strict=False) if not miss]
        on_copied(arrived)
        if len(arrived) < len(window):
            return
        blocks = blocks[len(window) :]
