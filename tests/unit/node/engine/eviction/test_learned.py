"""The default policy in an engine: what a lease held goes when the lease is over."""

from __future__ import annotations

from kvorum.node.engine import Engine, EngineSettings
from kvorum.node.engine.events import NamespaceId
from tests.unit.node.engine.blocks import blocks_of
from tests.unit.node.engine.prompts import PAGE, SEGMENT, key_of, words
from tests.unit.node.engine.steps import define, lookup, put

ARENA_BLOCKS = 128
PROMPTS = ARENA_BLOCKS // SEGMENT
STEP_MS = 100


class Pressed:
    """A full arena, into which a prompt after another is stored that nobody asks for again."""

    def __init__(self) -> None:
        settings = EngineSettings(capacity_bytes=ARENA_BLOCKS * PAGE, eviction="learned")
        self.engine = Engine(settings)
        self.now_ms, self._count = 1_000, 0
        define(self.engine, "n")
        self.press(5 * PROMPTS)

    def store(self, prompt: str) -> None:
        for word in words(prompt):
            put(self.engine, "n", word, now_ms=self.now_ms)

    def press(self, prompts: int) -> None:
        for _ in range(prompts):
            first = chr(0x1000 + self._count)
            self.store(first + "bcd")
            self._count += 1
            self.now_ms += STEP_MS

    def use(self, prompt: str, lease_ms: int = 0) -> None:
        found = lookup(self.engine, "n", prompt, self.now_ms, lease_ms)
        assert found.present == len(prompt)

    def here(self, prompt: str) -> int:
        blocks = blocks_of(self.engine, NamespaceId("t", "n"))
        return sum(key_of(word) in blocks for word in words(prompt))


def test_a_lease_holds_to_its_end_and_what_it_held_goes_then() -> None:
    """Goal: no lease becomes a pin, whatever the policy has learned.

    Method: teach it that what is used returns; lease a prompt, press; end the lease, press on.
    """
    pressed = Pressed()
    for turn in range(40):
        prompt = chr(0x8000 + turn) + "bcd"
        pressed.store(prompt)
        for _ in range(3):
            pressed.now_ms += STEP_MS
            pressed.use(prompt)
    pressed.store("abcd")
    pressed.use("abcd", lease_ms=3 * PROMPTS * STEP_MS)
    pressed.press(3 * PROMPTS)
    assert pressed.here("abcd") == SEGMENT
    pressed.press(20 * PROMPTS)
    assert pressed.here("abcd") == 0
