"""The default policy in an engine: the end of a lease, and conversations after a batch job."""

from __future__ import annotations

import pytest

from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.engine.settings import EngineSettings
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.prompts import PAGE, SEGMENT, key_of, words
from tests.unit.node.engine.steps import define, lookup, put

ARENA_BLOCKS = 128
PROMPTS = ARENA_BLOCKS // SEGMENT
STEP_MS = 100


class FullArena:
    """A full arena that receives a stream of prompts that are never reused."""

    def __init__(self) -> None:
        settings = EngineSettings(capacity_bytes=ARENA_BLOCKS * PAGE, eviction="learned")
        self.engine = Engine(settings)
        self.now_ms, self._count = 1_000, 0
        define(self.engine, "n")
        self.store_unused(5 * PROMPTS)

    def store(self, prompt: str) -> None:
        for word in words(prompt):
            put(self.engine, "n", word, now_ms=self.now_ms)

    def store_unused(self, prompts: int) -> None:
        for _ in range(prompts):
            first = chr(0x1000 + self._count)
            self.store(first + "bcd")
            self._count += 1
            self.now_ms += STEP_MS

    def use(self, prompt: str, lease_ms: int = 0) -> None:
        found = lookup(self.engine, "n", prompt, self.now_ms, lease_ms)
        assert found.present == len(prompt)

    def count_present(self, prompt: str) -> int:
        blocks = blocks_of(self.engine, NamespaceId("t", "n"))
        return sum(key_of(word) in blocks for word in words(prompt))


@pytest.mark.slow
@pytest.mark.parametrize("step_ms", [3, 10, 40, 1_000])
def test_conversations_hit_after_a_batch_job(step_ms: int) -> None:
    """Goal: at any request rate, new conversations are not evicted in favour of finished ones.

    Method: store prompts that never return. Then 16 conversations at a time take four turns; they
    fill a sixth of the arena, so LRU hits every turn but the first.
    """
    engine = Engine(EngineSettings(capacity_bytes=256 * PAGE, eviction="learned"))
    define(engine, "n")
    requests = [(chr(0x1000 + number) + "b", 0) for number in range(600)]
    for round_ in range(40):
        for number in range(max(4 * round_ - 12, 0), 4 * round_ + 4):
            turn = round_ - number // 4
            requests.append((chr(0x8000 + number) + "x" * turn, turn))
    hits = 0
    for at, (prompt, _) in enumerate(requests):
        present = lookup(engine, "n", prompt, at * step_ms).present
        hits += present
        for word in words(prompt)[present:]:
            put(engine, "n", word, now_ms=at * step_ms)
    assert hits >= 0.99 * sum(reusable for _, reusable in requests)


@pytest.mark.slow
@pytest.mark.smoke
def test_leased_blocks_are_kept_until_the_lease_ends_and_then_evicted() -> None:
    """Goal: a lease never acts as a pin, whatever the policy has learned.

    Method: train the policy that used blocks are reused. Lease a prompt, and apply memory pressure
    during and after the lease.
    """
    arena = FullArena()
    for turn in range(40):
        prompt = chr(0x8000 + turn) + "bcd"
        arena.store(prompt)
        for _ in range(3):
            arena.now_ms += STEP_MS
            arena.use(prompt)
    arena.store("abcd")
    arena.use("abcd", lease_ms=3 * PROMPTS * STEP_MS)
    arena.store_unused(3 * PROMPTS)
    assert arena.count_present("abcd") == SEGMENT
    arena.store_unused(20 * PROMPTS)
    assert arena.count_present("abcd") == 0


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("pause_ms", [0, 5_000, 3_600_000])
def test_the_newest_prompt_is_not_the_first_victim_after_a_pause(pause_ms: int) -> None:
    """Goal: while nothing is reused, the order is LRU, however long ago the victims were ranked."""
    for more in range(8):  # the queue of victims is rebuilt every few requests
        arena = FullArena()
        arena.store_unused(more)
        arena.store("last")
        arena.now_ms += pause_ms
        arena.store_unused(PROMPTS // 2)
        assert arena.count_present("last") == len("last")
