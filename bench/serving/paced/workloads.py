"""The simulated hosts, and the traffic that every system gets on them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple

from bench.serving import models, traffic
from bench.serving.paced.gpu import PAGE_TOKENS
from bench.serving.traffic import Turn

HOSTS: Final = 3
ENGINE_HOSTS: Final = (0, 0, 1, 2)
"""The host of each engine."""
LOST_HOST: Final = 2
HOST_MEMORY_BYTES: Final = 768 << 20
HOST_DISK_BYTES: Final = 8 << 30

WORKLOADS: Final = ("agents", "random", "no_reuse", "rollout", "host_lost")
"""In the order in which they run on the same engines. The lost host does not return."""
STICKY: Final = 0.85

Conversations = Sequence[Sequence[Turn]]


class Scale(NamedTuple):
    """The lengths of the conversations, and a model and a pace that suit them.

    Attributes:
        conversations: their number in `agents` and `random`.
        tokens_per_s: of each engine.
        step_tokens: a step's fixed cost, as the time of this many tokens.
        gpu_cache_bytes: of each engine.
    """

    model: Mapping[str, Any]
    shape: traffic.Shape
    conversations: int
    turns: int
    tokens_per_s: int
    step_tokens: int
    gpu_cache_bytes: int = 256 << 20

    @property
    def token_bytes(self) -> int:
        """The KV of one token."""
        return int(self.model["num_hidden_layers"]) * models.LAYER_TOKEN_BYTES


SHORT: Final = Scale(
    models.PACED,
    traffic.Shape((1_536, 2_560), (128, 256), (4, 8), len(ENGINE_HOSTS), STICKY),
    conversations=24,
    turns=6,
    tokens_per_s=2_500,
    step_tokens=100,
)
"""The four engines compute 0.4 GB/s of KV, for one machine's cores and disk."""
LONG: Final = Scale(
    models.PACED_LONG,
    traffic.Shape((24_000, 44_000), (1_000, 2_500), (16, 32), len(ENGINE_HOSTS), STICKY),
    conversations=20,
    turns=10,
    tokens_per_s=10_000,
    step_tokens=200,
)
"""The work per block is that of half an H100's pace, and the work per byte far less."""


def conversations(workload: str, scale: Scale) -> Conversations:
    """Return a workload's requests, which share no prefix with another's."""
    count, shape = scale.conversations, scale.shape
    if workload == "no_reuse":
        return traffic.conversations(2 * count, 1, workload, shape)
    if workload in ("rollout", "host_lost"):
        count = max(count // 2, 1)  # to shorten the run: these are not about capacity
    if workload == "random":
        shape = shape._replace(sticky=1 / shape.engines)
    return traffic.conversations(count, scale.turns, workload, shape)


def between_restarts(requests: Conversations) -> list[Conversations]:
    """Split conversations so that each engine can restart before one of the last turns."""
    count = len(requests[0])
    bounds = [0, *range(count - len(ENGINE_HOSTS), count + 1)]
    return [[turns[begin:end] for turns in requests] for begin, end in pairwise(bounds)]


def kv_tokens(turn: Turn) -> int:
    """Return the tokens that have KV after a turn: all but the answer's last."""
    return len(turn.prompt) + len(turn.answer) - 1


def reusable_tokens(requests: Conversations) -> int:
    """Return the cached tokens of one engine that never evicts: each earlier turn's full pages."""
    pages = sum(kv_tokens(turn) // PAGE_TOKENS for turns in requests for turn in turns[:-1])
    return pages * PAGE_TOKENS
