"""Divides vLLM's host cache among the hosts of an engine.

vLLM's tiers assume one file that the scheduler and all ranks map. Here each *share*, a run of ranks
on one host and in one pipeline stage, has a file with only its own part of every row. vLLM's
scheduler still assigns the slots, and a row has the same slot in every file.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple, Self

from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from kvorum.client.engines.vllm import ranks, releases
from kvorum.client.engines.vllm.tier.cpu import CpuTieringSpec

OPTION: Final = "kvorum_share"
"""The option of `ShareSpec`: a worker's `Share`, or None in the scheduler."""
PLACEHOLDER_ROW_BYTES: Final = mmap.PAGESIZE
"""vLLM's scheduler maps a file too. It holds no KV, so its rows are as small as vLLM allows."""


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


class ShareSpec(TieringOffloadingSpec):  # type: ignore[misc]  # vLLM is untyped here
    """vLLM's tiers with the file of one share, or with the scheduler's placeholder."""

    def __init__(self, config: Any) -> None:
        share: Share | None = config.extra_config[OPTION]
        super().__init__(share.narrow(config) if share else _placeholder(config))

    @classmethod
    def get_extra_config_keys(cls, extra_config: Mapping[str, Any]) -> frozenset[str]:
        """Declare the option, for the releases that refuse unknown ones."""
        return frozenset({*super().get_extra_config_keys(extra_config), OPTION})


class CpuShareSpec(ShareSpec, CpuTieringSpec):
    """`ShareSpec` for an engine on a CPU."""


def _placeholder(layout: Any) -> Any:
    return replace(
        layout,
        parallel=releases.on_one_host(layout.parallel, 0, 1),
        replicated_layout=False,
        worker_kv_bytes_per_block=1,  # vLLM rounds a row up to a page
    )
