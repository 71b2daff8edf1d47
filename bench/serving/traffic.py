"""Conversations, and the clients that send them. Every system gets the same requests."""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np

from bench.serving.models import VOCABULARY
from kvorum.tools.engine.process import EngineError
from kvorum.tools.engine.server import Completion, Server

ENGINES: Final = 2
CLIENTS: Final = 16
TURNS: Final = 4
TOKEN_IDS: Final = range(8, VOCABULARY)


class Turn(NamedTuple):
    """A request. Its answer is forced, so that rounding cannot change the later prompts."""

    engine: int
    prompt: list[int]
    answer: list[int]


class Shape(NamedTuple):
    """The lowest and highest lengths in a conversation, and its routing.

    Attributes:
        sticky: the chance that a turn stays on its engine instead of moving to another; first turns
            take the engines in order. With None, every turn goes to a random engine.
    """

    document_tokens: tuple[int, int] = (1_024, 2_048)
    question_tokens: tuple[int, int] = (32, 256)
    answer_tokens: tuple[int, int] = (8, 32)
    engines: int = ENGINES
    sticky: float | None = None


_DEFAULT_SHAPE: Final = Shape()


def conversations(
    count: int, turns: int, text: str, shape: Shape = _DEFAULT_SHAPE
) -> list[list[Turn]]:
    """Return conversations about a document each.

    `text` selects the tokens only: the lengths and engines are the same for any.
    """
    shapes, words, result = random.Random(0), random.Random(text), []
    for number in range(count):
        history = words.choices(TOKEN_IDS, k=shapes.randint(*shape.document_tokens))
        engine, conversation = number % shape.engines, []
        for turn in range(turns):
            prompt = history + words.choices(TOKEN_IDS, k=shapes.randint(*shape.question_tokens))
            answer = [words.choice(TOKEN_IDS)] * shapes.randint(*shape.answer_tokens)
            if shape.sticky is None:
                engine = shapes.randrange(shape.engines)
            elif turn and shapes.random() >= shape.sticky:
                engine = (engine + shapes.randrange(1, shape.engines)) % shape.engines
            conversation.append(Turn(engine, prompt, answer))
            history = prompt + answer
        result.append(conversation)
    return result


class Router:
    """Sends each turn to its engine, or to another if that one is lost. Thread-safe.

    Attributes:
        lost: the numbers of the engines that are killed. Only their requests are retried.
    """

    def __init__(self, engines: Sequence[Server]) -> None:
        self.lost: set[int] = set()
        self._engines = engines

    def complete(self, turn: Turn) -> Completion:
        """Return the response; raises `EngineError`."""
        number = turn.engine % len(self._engines)
        if number not in self.lost:
            try:
                return self._complete_on(number, turn)
            except EngineError:
                if number not in self.lost:
                    raise
        others = [other for other in range(len(self._engines)) if other not in self.lost]
        # All turns of a conversation have the same first token, so they stay together.
        return self._complete_on(others[turn.prompt[0] % len(others)], turn)

    def _complete_on(self, number: int, turn: Turn) -> Completion:
        return self._engines[number].complete(
            turn.prompt, len(turn.answer), allowed_token_ids=turn.answer[:1]
        )


@dataclass(slots=True)
class Run:
    """The responses to some conversations."""

    completions: list[Completion] = field(default_factory=list)
    answered: list[Turn] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    seconds: float = 0.0

    @property
    def cached_tokens(self) -> int:
        """Prompt tokens that vLLM reported as cached."""
        return sum(one.cached_tokens for one in self.completions)

    def extend(self, other: Run) -> None:
        """Add a later run."""
        self.completions += other.completions
        self.answered += other.answered
        self.errors += other.errors
        self.seconds += other.seconds

    def figures(self) -> dict[str, object]:
        """Return the rate, the latencies and the failures."""
        ttfts_s = [one.ttft_s for one in self.completions]
        gaps_s = [gap_s for one in self.completions for gap_s in one.gaps_s]
        return {
            "requests_per_s": round(len(self.completions) / self.seconds, 3),
            "ttft_p50_s": _percentile(ttfts_s, 50),
            "ttft_p99_s": _percentile(ttfts_s, 99),
            "itl_p99_s": _percentile(gaps_s, 99),
            "failed": len(self.errors),
        }


def _percentile(values: Sequence[float], percent: int) -> float | None:
    return round(float(np.percentile(values, percent)), 4) if values else None


def send(
    router: Router,
    traffic: Sequence[Sequence[Turn]],
    halfway: Callable[[], object] | None = None,
    clients: int = CLIENTS,
) -> Run:
    """Let each client send the next turn of the conversation that has waited longest.

    `halfway` is called once half of the requests have ended, while the others go on.
    """
    waiting, run, lock = deque(map(deque, traffic)), Run(), threading.Lock()
    half = sum(map(len, traffic)) // 2

    def client() -> None:
        while True:
            with lock:
                if not waiting:
                    return
                conversation = waiting.popleft()
            turn = conversation.popleft()
            try:
                outcome = router.complete(turn)
            except EngineError as error:
                outcome = error.message
            with lock:
                if isinstance(outcome, str):
                    run.errors.append(outcome)
                else:
                    run.completions.append(outcome)
                    run.answered.append(turn)
                is_halfway = len(run.errors) + len(run.completions) == half
                if conversation:
                    waiting.append(conversation)
            if is_halfway and halfway:
                halfway()

    started_s, threads = time.perf_counter(), ThreadPoolExecutor(clients)
    try:
        for running in [threads.submit(client) for _ in range(clients)]:
            running.result()
    finally:  # after an interrupt, the clients end with the engines
        threads.shutdown(wait=False)
    run.seconds = time.perf_counter() - started_s
    return run
