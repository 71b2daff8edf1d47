"""vLLM's tiers for a divided host cache; see `shares`. vLLM imports them by name."""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.tier.cpu import CpuTieringSpec
from kvorum.client.engines.vllm.tier.shares import Share

OPTION: Final = "kvorum_share"
"""The option of `ShareSpec`: a worker's `Share`, or None in the scheduler."""
PLACEHOLDER_ROW_BYTES: Final = mmap.PAGESIZE
"""vLLM's scheduler maps a file too. It holds no KV, so its rows are as small as vLLM allows."""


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
