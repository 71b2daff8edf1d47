"""Derives an engine's rows from vLLM's configuration and from what its workers report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

from kvorum.client.engines.shared.keyed import PIECE_BYTES
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.formats import whole_rows
from kvorum.client.engines.vllm.formats.key_layout import RowLayout
from kvorum.client.engines.vllm.formats.row_names import RowGroup
from kvorum.client.engines.vllm.formats.row_pages import RowModel
from kvorum.client.engines.vllm.messages.handshake import Formats, RowSession, replicas_of
from kvorum.client.engines.vllm.options import Options
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError


class RowSetup(NamedTuple):
    """The rows of an engine.

    Attributes:
        described: what its fingerprint has of them.
        part_bytes: the size of their largest part.
    """

    layout: RowLayout
    model: RowModel
    session: RowSession
    described: object
    part_bytes: int


def offload_layout(vllm_config: Any, kv_cache_config: Any) -> Any:
    """Return vLLM's description of the groups that it reuses, which determines the rows.

    Raises:
        InvalidArgumentError: `canonical_layout` is set, and the model has none.
    """
    groups = releases.groups_of(vllm_config, kv_cache_config)
    # A longer row of a sparse group could include pages that vLLM has already freed.
    row_pages = 1
    if all(group.is_full for group in groups):
        row_pages = max(1, limits.BLOCK_TOKENS_DEFAULT // groups[0].page_tokens)
    is_canonical = Options.of(vllm_config).canonical_layout
    layout = releases.offload_layout(
        vllm_config, kv_cache_config, blocks_per_chunk=row_pages, canonical_layout=is_canonical
    )
    if is_canonical and not layout.parallel.is_parallelism_agnostic:
        raise InvalidArgumentError(
            "Kvorum cannot share this model's KV across tensor-parallel sizes",
            field="canonical_layout",
            limit="attention layers only, without pipeline parallelism",
        )
    return layout


def row_groups(vllm_config: Any, kv_cache_config: Any, layout: Any) -> dict[int, RowGroup]:
    """Return the groups of an `offload_layout`, by their index."""
    groups, row_pages = (
        releases.groups_of(vllm_config, kv_cache_config),
        layout.cache.blocks_per_chunk,
    )
    return {
        reused.group_id: RowGroup(
            reused.tokens_per_block * row_pages,
            is_sparse=not groups[reused.group_id].is_full,
            extra_rows=int(groups[reused.group_id].is_draft),
        )
        for reused in layout.groups
    }


def row_setup(vllm_config: Any, kv_cache_config: Any, formats: Formats) -> RowSetup:
    """Return the rows of the engine whose scheduler has this configuration."""
    offload = offload_layout(vllm_config, kv_cache_config)
    groups = releases.groups_of(vllm_config, kv_cache_config)
    rows = row_groups(vllm_config, kv_cache_config, offload)
    windows = {
        index: max(1, -(-(groups[index].window_tokens or groups[index].chunk_tokens) // row.tokens))
        for index, row in rows.items()
        if row.is_sparse
    }
    chunks = {index: groups[index].chunk_tokens for index in rows if groups[index].chunk_tokens}
    first_parts, parts = number_parts(formats)
    whole = whole_rows.describe(vllm_config, offload, formats)
    lookahead = releases.lookahead_tokens(vllm_config)
    layout = RowLayout({**rows}, whole.part_bytes, lookahead, windows, chunks, parts)
    row_pages = offload.cache.blocks_per_chunk
    pack_rows = layout.grid().pack_rows
    block_bytes = max(
        size * row_pages * pack_rows[index]
        for page in formats.values()
        for index, sizes in page.parts.items()
        for size in sizes
    )
    longest_pack = max(layout.grid(is_whole=True).pack_rows.values())
    state_groups = {index for index in rows if groups[index].has_state}
    model = RowModel(
        row_pages,
        max(block_bytes, min(max(whole.part_bytes) * longest_pack, PIECE_BYTES)),
        state_groups,
        audited_groups={index for page in formats.values() for index in page.audited_groups},
        retention_tokens=vllm_config.cache_config.prefix_cache_retention_interval,
        needs_last_boundary=_needs_last_boundary(rows, state_groups, offload.cache.tokens_per_hash),
        spans_hosts=ranks.spans_hosts(
            vllm_config.parallel_config, [x.host for x in formats.values()]
        ),
    )
    described = (rows, [group.layer_names for group in offload.groups], *whole.described)
    return RowSetup(layout, model, RowSession(first_parts, whole.places), described, block_bytes)


def number_parts(formats: Formats) -> tuple[dict[tuple[int, int], dict[int, int]], dict[int, int]]:
    """Return `RowSession.first_parts`, and the number of parts of each group."""
    replicas, counts = replicas_of(formats), Counter[int]()
    first_parts: dict[tuple[int, int], dict[int, int]] = {}
    for (stage, shard), page in sorted(formats.items()):
        if shard % replicas:
            first_parts[stage, shard] = first_parts[stage, shard - 1]
            continue
        first_parts[stage, shard] = {index: counts[index] for index in page.parts}
        counts.update({index: len(sizes) for index, sizes in page.parts.items()})
    return first_parts, dict(counts)


def _needs_last_boundary(
    rows: Mapping[int, RowGroup], state_groups: set[int], hash_tokens: int
) -> bool:
    if any(row.extra_rows for row in rows.values()):
        return True  # the prompt may end before the draft model's extra row does
    # With decode context parallelism, a row of attention spans several rows of state. With short
    # hashes, vLLM keeps the state inside a row.
    longest = max(row.tokens for row in rows.values())
    return any(rows[at].tokens < longest or hash_tokens < longest for at in state_groups)
