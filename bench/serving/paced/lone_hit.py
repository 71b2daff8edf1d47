"""Times one request with a hit of 128,000 tokens in an idle fleet, from each place of its KV."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np

from bench.serving import models, report
from bench.serving.paced import workloads
from bench.serving.paced.fleets import FLEETS, KvorumHosts
from bench.serving.report import Row
from bench.serving.traffic import Turn
from kvorum.core.status.supply import Source

SYSTEMS: Final = ("kvorum_hosts", "kvorum_windows")
FIGURES: Final = ("ttft_s", "share_from_source", "wrong")
_TOKENS: Final = 128_000
_SCALE: Final = workloads.LONG._replace(
    model=models.PACED_LONG | {"max_position_embeddings": 1 << 17}, gpu_cache_bytes=512 << 20
)
_TIMED: Final = 3
_LATER: Final = 3
"""Prompts that fill the first host's memory after the timed ones."""
_SETTLE_S: Final = 1.5
"""For the saves, and for the engines' reports of where their hits came from."""
_WRITER, _SAME_HOST, _OTHER_HOST = range(3)
"""Engines; see `ENGINE_HOSTS`."""


def rows(systems: Sequence[str]) -> Iterator[Row]:
    """Yield the median time to the first token for each system and source.

    The source `gpu` is vLLM's own prefix cache, so it is the time of a request without a load.
    """
    for system in systems:
        report.progress(f"starting {system} on simulated GPUs")
        fleet = FLEETS[system](_SCALE)
        with fleet.running():
            samples = _measure(fleet)
            wrong = fleet.gpu_counts().wrong_pages
        for source, measured in samples.items():
            row: Row = {"system": system, "source": source}
            yield row | report.summarize(measured, FIGURES[:2]) | {"wrong": wrong}


def _measure(fleet: KvorumHosts) -> dict[str, list[Row]]:
    """Return for each source the times, and the shares of the prompt that it has supplied."""
    samples = defaultdict[str, list[Row]](list)
    shape = _TIMED + _LATER, _TOKENS + 1
    prompts = np.random.default_rng(0).integers(8, models.VOCABULARY, shape).tolist()

    def send(engine: int, prompt: list[int]) -> float:
        return fleet.router.complete(Turn(engine, prompt, [8])).ttft_s

    def time_hit(engine: int, prompt: list[int], source: Source) -> None:
        before = fleet.supplied_tokens()
        ttft_s = send(engine, prompt)
        time.sleep(_SETTLE_S)
        supplied = fleet.supplied_tokens() - before
        share = supplied[source.counter] / _TOKENS
        samples[source].append({"ttft_s": ttft_s, "share_from_source": share})

    for prompt in prompts[:_TIMED]:
        send(_WRITER, prompt)
        time.sleep(_SETTLE_S)
        samples["gpu"].append({"ttft_s": send(_WRITER, prompt), "share_from_source": None})
        time_hit(_SAME_HOST, prompt, Source.MEMORY)
        time_hit(_OTHER_HOST, prompt, Source.REMOTE)
    with ThreadPoolExecutor(_LATER) as threads:
        list(threads.map(send, (_WRITER, _SAME_HOST) * _LATER, prompts[_TIMED:]))
    time.sleep(_SETTLE_S)
    for prompt in prompts[:_TIMED]:
        time_hit(_SAME_HOST, prompt, Source.DISK)
    return samples
