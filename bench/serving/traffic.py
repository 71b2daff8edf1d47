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
from kvorum.cli.engine.process import EngineError
from kvorum.cli.engine.server import Completion, Server

ENGINES: Final = 2
CLIENTS: Final = 16
TURNS: Final = 4
_DOCUMENT_TOKENS: Final = (1_024, 2_048)
_QUESTION_TOKENS: Final = (32, 256)
_ANSWER_TOKENS: Final = (8, 32)
_TOKEN_IDS: Final = range(8, VOCABULARY)


class Turn(NamedTuple):
    """A request. Its answer is forced, so that rounding cannot change the later prompts."""

    engine: int
    prompt: list[int]
    answer: list[int]


def conversations(count: int, turns: int, text: str) -> list[list[Turn]]:
    """Return conversations about a document each, with every turn on a random engine.

    `text` selects the tokens only: the lengths and engines are the same for any.
    """
    shapes, words, result = random.Random(0), random.Random(text), []
    for _ in range(count):
        history, conversation = words.choices(_TOKEN_IDS, k=shapes.randint(*_DOCUMENT_TOKENS)), []
        for _ in range(turns):
            prompt = history + words.choices(_TOKEN_IDS, k=shapes.randint(*_QUESTION_TOKENS))
            answer = [words.choice(_TOKEN_IDS)] * shapes.randint(*_ANSWER_TOKENS)
            conversation.append(Turn(shapes.randrange(ENGINES), prompt, answer))
            history = prompt + answer
        result.append(conversation)
    return result


@dataclass(slots=True)
class Run:
    """The responses to some conversations."""

    completions: list[Completion] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    seconds: float = 0.0

    @property
    def cached_tokens(self) -> int:
        """Prompt tokens that vLLM reported as cached."""
        return sum(one.cached_tokens for one in self.completions)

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
    engines: Sequence[Server],
    traffic: Sequence[Sequence[Turn]],
    halfway: Callable[[], object] | None = None,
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
            engine, prompt, answer = conversation.popleft()
            try:
                outcome = engines[engine % len(engines)].complete(
                    prompt, len(answer), allowed_token_ids=answer[:1]
                )
            except EngineError as error:
                outcome = error.message
            with lock:
                (run.errors if isinstance(outcome, str) else run.completions).append(outcome)
                is_halfway = len(run.errors) + len(run.completions) == half
                if conversation:
                    waiting.append(conversation)
            if is_halfway and halfway:
                halfway()

    started_s, threads = time.perf_counter(), ThreadPoolExecutor(CLIENTS)
    try:
        for running in [threads.submit(client) for _ in range(CLIENTS)]:
            running.result()
    finally:  # after an interrupt, the clients end with the engines
        threads.shutdown(wait=False)
    run.seconds = time.perf_counter() - started_s
    return run
