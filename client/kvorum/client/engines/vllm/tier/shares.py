"""Divides vLLM's host cache among the hosts of an engine.

vLLM's tiers assume one file that the scheduler and all ranks map. Here each *share*, a run of ranks
on one host and in one pipeline stage, has a file with only its own part of every row. vLLM's
scheduler still assigns the slots, and a row has the same slot in every file.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple, Self

from kvorum.client.engines.vllm import ranks, releases


class Share(NamedTuple):
    """The ranks that map one file.

    Attributes:
        first_rank: the rank that moves their rows.
        size: their number.
        writer: the first rank of the first share that has the same bytes.
        is_replicated: whether the ranks have equal KV, of which the file then has one copy.
    """

    first_rank: int
    size: int
    writer: int
    is_replicated: bool

    @classmethod
    def of(cls, vllm_config: Any, kv_cache_config: Any) -> Self:
        """Return the share of the worker that has this configuration."""
        parallel = vllm_config.parallel_config
        size, stage_size = ranks.colocated(parallel), ranks.stage_size(parallel)
        first_rank = parallel.rank - parallel.rank % size
        is_replicated = (
            vllm_config.model_config.use_mla
            and kv_cache_config.kv_tp_replicas == stage_size
            and not ranks.token_split(parallel)
        )
        writer = first_rank - first_rank % stage_size if is_replicated else first_rank
        return cls(first_rank, size, writer, is_replicated and size > 1)

    def narrow(self, layout: Any) -> Any:
        """Return vLLM's `OffloadingConfig` as if these ranks were a whole engine."""
        rank = layout.parallel.rank - self.first_rank
        parallel = releases.on_one_host(layout.parallel, rank, self.size)
        return replace(layout, parallel=parallel, replicated_layout=self.is_replicated)
