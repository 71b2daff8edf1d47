"""The simulated hosts, and the traffic that every system gets on them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from bench.serving import traffic
from bench.serving.paced.gpu import PAGE_TOKENS
from bench.serving.traffic import Turn

HOSTS: Final = 3
ENGINE_HOSTS: Final = (0, 0, 1, 2)
"""The host of each engine."""
LOST_HOST: Final = 2
TOKENS_PER_S: Final = 2_500
"""Of each engine. The four then compute 0.4 GB/s of KV, for one machine's cores and disk."""
GPU_CACHE_BYTES: Final = 256 << 20
HOST_MEMORY_BYTES: Final = 768 << 20
HOST_DISK_BYTES: Final = 8 << 30

WORKLOADS: Final = ("agents", "random", "no_reuse", "rollout", "host_lost")
"""In the order in which they run on the same engines. The lost host does not return."""
CONVERSATIONS: Final = 24
TURNS: Final = 6
STICKY: Final = 0.85
AGENTS: Final = traffic.Shape(
    document_tokens=(1_536, 2_560),
    question_tokens=(128, 256),
    answer_tokens=(4, 8),
    engines=len(ENGINE_HOSTS),
    sticky=STICKY,
)

Conversations = Sequence[Sequence[Turn]]


def conversations(workload: str, count: int) -> Conversations:
    """Return a workload's requests, which share no prefix with another's."""
    if workload == "no_reuse":
        return traffic.conversations(2 * count, 1, workload, AGENTS)
    if workload in ("rollout", "host_lost"):
        count = max(count // 2, 1)  # to shorten the run: these are not about capacity
    shape = AGENTS._replace(sticky=1 / AGENTS.engines) if workload == "random" else AGENTS
    return traffic.conversations(count, TURNS, workload, shape)


def between_restarts(requests: Conversations) -> list[Conversations]:
    """Split conversations so that each engine can restart before one of the last turns."""
    bounds = [0, *range(TURNS - len(ENGINE_HOSTS), TURNS + 1)]
    return [[turns[begin:end] for turns in requests] for begin, end in pairwise(bounds)]


def kv_tokens(turn: Turn) -> int:
    """Return the tokens that have KV after a turn: all but the answer's last."""
    return len(turn.prompt) + len(turn.answer) - 1


def reusable_tokens(requests: Conversations) -> int:
    """Return the cached tokens of one engine that never evicts: each earlier turn's full pages."""
    pages = sum(kv_tokens(turn) // PAGE_TOKENS for turns in requests for turn in turns[:-1])
    return pages * PAGE_TOKENS
