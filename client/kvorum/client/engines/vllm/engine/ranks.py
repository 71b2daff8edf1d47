"""How an engine divides its KV among ranks, and its ranks among hosts.

vLLM numbers the ranks by pipeline stage, then by prefill context (PCP), and then by tensor. Decode
context parallelism (DCP) adds no ranks: it deals the tokens of each page out to existing ones.
Without it, all PCP ranks of one tensor-parallel rank hold the same KV.

The functions take vLLM's `ParallelConfig`.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Iterable
from typing import Any, NamedTuple

from kvorum.client.engines.vllm.engine import releases


class Position(NamedTuple):
    """Which KV a worker holds. vLLM keys its handshake by the first two fields.

    Attributes:
        stage: its pipeline rank.
        shard: its tensor-parallel rank. With DCP, the numbers continue across the PCP ranks.
        copy: its PCP rank if those hold the same KV, and otherwise 0.
    """

    stage: int
    shard: int
    copy: int = 0


def position(parallel: Any) -> Position:
    """Return the position of the worker in this process."""
    groups = releases.parallel_state()
    stage, shard = groups.get_pp_group().rank_in_group, groups.get_tp_group().rank_in_group
    if parallel.prefill_context_parallel_size == 1:
        return Position(stage, shard)
    pcp_rank = groups.get_pcp_group().rank_in_group
    if copies(parallel) > 1:
        return Position(stage, shard, pcp_rank)
    return Position(stage, pcp_rank * parallel.tensor_parallel_size + shard)


def copies(parallel: Any) -> int:
    """Return the number of workers that one entry of the handshake stands for."""
    if parallel.decode_context_parallel_size > 1:
        return 1
    return int(parallel.prefill_context_parallel_size)


def token_split(parallel: Any) -> str:
    """Describe which tokens each rank holds; empty without context parallelism.

    Call it in a worker, because some releases choose the interleaving only there.
    """
    decode, prefill = parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size
    if decode == prefill == 1:
        return ""
    return f"dcp={decode} pcp={prefill} interleave={parallel.cp_kv_cache_interleave_size}"


def uses_ray(parallel: Any) -> bool:
    """Return whether Ray places the workers."""
    backend = parallel.distributed_executor_backend
    return bool(getattr(backend, "uses_ray", False)) or "ray" in str(backend).lower()


def may_span_hosts(parallel: Any) -> bool:
    """Return whether a worker may be on another host than the scheduler."""
    return parallel.nnodes_within_dp > 1 or uses_ray(parallel)


def spans_hosts(parallel: Any, reported: Iterable[str]) -> bool:
    """Return whether any worker may be on another host, given the hosts in the handshake."""
    has_unlisted_hosts = copies(parallel) > 1 and may_span_hosts(parallel)
    return has_unlisted_hosts or set(reported) != {socket.gethostname()}


def stage_size(parallel: Any) -> int:
    """Return the number of ranks in a pipeline stage."""
    return int(parallel.world_size // parallel.pipeline_parallel_size)


def colocated(parallel: Any) -> int:
    """Return how many consecutive ranks are certain to be on one host and in one stage."""
    if uses_ray(parallel):
        return 1
    return math.gcd(parallel.local_world_size, stage_size(parallel))
