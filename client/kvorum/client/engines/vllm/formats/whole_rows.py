"""The rows that releases up to 0.8.0 have stored, which are read but no longer written.

A *whole row* is a row of vLLM's own offload, stored as a value of a `KeyedStore`. It has an *area*
for each rank, and an area has the pages of each of that rank's KV tensors in turn, as they are in
memory. A pack has its rows in turn.

If the ranks could not map one file, a row has a part for each *share*: a run of ranks on one host
and in one pipeline stage. With `canonical_layout`, a row has one area, whose pages have all heads.

The size of those rows is in the namespace's fingerprint, also in that of a new one.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from kvorum.client.engines.shared.keyed import KeyedStore, Value
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.messages.handshake import Formats, WholeRowPlace

PACK_TOKENS: Final = 128


class _Share(NamedTuple):
    """Consecutive ranks. `writer` is the first rank of the first share that has the same bytes."""

    first_rank: int
    size: int
    writer: int
    is_replicated: bool


class WholeRows(NamedTuple):
    """The size of each part, the place of each rank, and what the fingerprint has of them."""

    part_bytes: list[int]
    places: list[WholeRowPlace]
    described: list[object]


class LayerCut(NamedTuple):
    """Where an area has one rank's bytes of a layer, as an array of [page, ..., byte]."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def value_keys(names: Sequence[bytes], part: int) -> Sequence[bytes]:
    """Return the key of one part of each of some runs."""
    tail = part.to_bytes(4, "little")
    return [name + tail for name in names] if part else names


def is_divided(vllm_config: Any) -> bool:
    """Return whether an engine's rows had a part for each share."""
    parallel = vllm_config.parallel_config
    if parallel.pipeline_parallel_size > 1 and not releases.offloads_pipeline_stages():
        return True
    return ranks.may_span_hosts(parallel)


def describe(vllm_config: Any, layout: Any, formats: Formats) -> WholeRows:
    """Return the whole rows of an engine. `layout` is its `releases.offload_layout`."""
    row_pages, world_size = layout.cache.blocks_per_chunk, layout.parallel.world_size
    if layout.canonical_layout or not is_divided(vllm_config):
        area_bytes = layout.worker_kv_bytes_per_block * row_pages
        size = _aligned(area_bytes * releases.offload_copies(layout))
        stride = 0 if layout.replicated_layout or layout.canonical_layout else area_bytes
        places = [WholeRowPlace(0, size, rank * stride) for rank in range(world_size)]
        is_replicated = layout.replicated_layout and not is_divided(vllm_config)
        return WholeRows([size], places, [size, layout.canonical_layout, is_replicated])
    shares, part_bytes, places = [], [], []
    stage_size = ranks.stage_size(vllm_config.parallel_config)
    size = ranks.colocated(vllm_config.parallel_config)
    for first_rank in range(0, world_size, size):
        page = formats[first_rank // stage_size, 0]
        is_replicated = page.replicas == stage_size and not page.token_split
        is_replicated &= vllm_config.model_config.use_mla
        writer = first_rank - first_rank % stage_size if is_replicated else first_rank
        shares.append(_Share(first_rank, size, writer, is_replicated and size > 1))
        area_bytes = page.area_bytes * row_pages
        if writer == first_rank:
            part_bytes.append(_aligned(area_bytes * (1 if is_replicated else size)))
        for at in range(size):
            offset = 0 if is_replicated else at * area_bytes
            places.append(WholeRowPlace(len(part_bytes) - 1, part_bytes[-1], offset))
    described: list[object] = [sum(part_bytes), False, False]
    if len(shares) > 1:
        described += [shares, part_bytes]
    return WholeRows(part_bytes, places, described)


def _aligned(size_bytes: int) -> int:
    return -(-size_bytes // mmap.PAGESIZE) * mmap.PAGESIZE


def are_complete(tensors: Iterable[Any], pages: int, release: str | None) -> bool:
    """Return whether the offload of a release of vLLM has copied all KV of such layers.

    It missed the end of a padded page that has several kernel blocks, and all but the first head
    if the heads lie outside the pages.
    """
    for tensor in tensors:
        kernel_blocks, heads = tensor.shape[0] // pages, tensor.shape[1]
        if kernel_blocks > 1 and tensor.stride(0) > tensor[0].numel():
            return False
        has_outer_heads = heads > 1 and tensor.stride(1) > kernel_blocks * tensor.stride(0)
        if has_outer_heads and not releases.offloads_outer_heads(release):
            return False
    return True


def layer_cuts(
    tensors: Mapping[str, Any], pages: int, row_pages: int, shard: tuple[int, int] | None
) -> dict[str, LayerCut]:
    """Return where an area has each of a rank's layers.

    Args:
        tensors: those of all layers that are stored, in the order of their groups. Their axes are
            [page or its kernel block, head, token, element].
        pages: the number of pages.
        row_pages: how many of them a row has.
        shard: with `canonical_layout`, which share of the heads the rank has, and of how many.
    """
    page_bytes: dict[int, int] = {}  # the groups use the same tensors, perhaps with padding
    for tensor in tensors.values():
        address = tensor.data_ptr()
        page_bytes[address] = max(page_bytes.get(address, 0), tensor.nbytes // pages)
    addresses, first = sorted(page_bytes), next(iter(tensors.values()))
    block_bytes = first.shape[0] // pages * first.stride(0) * first.itemsize
    # In a packed layout, the pages of all layers alternate. An area then has them as they are.
    is_packed = len(addresses) > 1 and addresses[1] - addresses[0] < block_bytes
    cuts, offsets, end = {}, {}, 0
    for name, tensor in tensors.items():
        # Not those of a reshaped view, in which a single head would lose its place among the axes.
        strides = [stride * tensor.itemsize for stride in tensor.stride()]
        address, kernel_blocks = tensor.data_ptr(), tensor.shape[0] // pages
        page_stride, heads = kernel_blocks * strides[0], tensor.shape[1]
        size_bytes, start = page_stride * row_pages, 0
        if is_packed:
            offsets[address] = tensor.storage_offset() * tensor.itemsize
        elif heads > 1 and strides[1] > page_stride:  # each head was a tensor of its own
            strides[1] = size_bytes
            size_bytes *= heads
        elif shard:
            index, count = shard
            start = index * heads * strides[1]
            if strides[2] >= heads * strides[1]:  # the heads of a token are adjacent
                strides[2] *= count
            page_stride = count * page_bytes[address]
            size_bytes = page_stride * row_pages
        if address not in offsets:
            offsets[address] = end
            end += size_bytes
        cuts[name] = LayerCut(
            offsets[address] + start,
            (row_pages, kernel_blocks, *tensor.shape[1:], tensor.itemsize),
            (page_stride, *strides, 1),
        )
    return cuts


def head_cut(cut: LayerCut, head: int) -> LayerCut:
    """Return the cut of one of a layer's heads."""
    pages, kernel_blocks, _, *inner = cut.shape
    shape = pages, kernel_blocks, 1, *inner
    return LayerCut(cut.offset + head * cut.strides[2], shape, cut.strides)


def read_part(  # keyword-only
    store: KeyedStore,
    place: WholeRowPlace,
    cuts: Sequence[LayerCut],
    blocks: Iterable[tuple[bytes, memoryview]],
    *,
    block_pages: int,
    until_s: float,
) -> int:
    """Fill blocks with the layers `cuts` of the runs that have these names.

    Returns:
        How many leading blocks have arrived by the monotonic time `until_s`.
    """
    names, targets = zip(*blocks, strict=True)
    keys = value_keys(names, place.part)
    store.locate(keys)  # a host node copies only those remote blocks that it has looked up itself
    rows = block_pages // cuts[0].shape[0]
    value = np.empty(rows * place.part_bytes, np.uint8)
    for count, (key, target) in enumerate(zip(keys, targets, strict=True)):
        if not all(store.get([Value(key, [value.data])], until_s)):
            return count
        end = 0
        for offset, shape, strides in cuts:
            shape, strides = (rows, *shape), (place.part_bytes, *strides)  # noqa: PLW2901  # of all rows
            layer = np.ndarray(shape, np.uint8, value, place.offset + offset, strides)
            np.copyto(np.ndarray(shape, np.uint8, target, end), layer)
            end += layer.size
    return len(keys)
