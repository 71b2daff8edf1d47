"""Divides a rank's KV tensors into the parts that it stores, and opens their transfers.

For blocks, all layers are one part. For rows, each KV cache group has its own, because its pages
are at other positions. Those are divided further by head with `canonical_layout`, so that ranks
with other heads find the same parts, and by layer if they would be too large.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvorum.client.engines.shared.floats import FloatFormat, format_of
from kvorum.client.engines.vllm.engine import ranks, releases
from kvorum.client.engines.vllm.formats import row_setup, whole_rows
from kvorum.client.engines.vllm.formats.row_names import RowGrid
from kvorum.client.engines.vllm.messages.handshake import Coverage, PageFormat
from kvorum.client.engines.vllm.model.finite import float_views
from kvorum.client.engines.vllm.model.page_formats import page_format
from kvorum.client.engines.vllm.model.precision import audited_layers
from kvorum.client.engines.vllm.options import Options
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.transfer.pages import Pages
from kvorum.client.engines.vllm.transfer.self_test import find_fault
from kvorum.client.engines.vllm.worker.context import Part
from kvorum.core.errors import InvalidArgumentError

_PART_BYTES_MAX: Final = 32 << 20
"""Of a row's part, unless it has one layer. It determines the stored format."""


class _Layer(NamedTuple):
    """One layer of a part.

    Attributes:
        numbers: the end of `tensor`, or all of it, with the type that the check for NaN reads.
        audited: the type of that, if an audit can compare it.
    """

    name: str
    tensor: Any
    numbers: Any
    audited: FloatFormat | None
    cut: whole_rows.LayerCut | None = None


class _PartLayers(NamedTuple):
    group: int
    block_pages: int
    layers: Sequence[_Layer]


def open_parts(
    vllm_config: Any, kv_cache_config: Any, tensors: Mapping[str, Any], *, has_rows: bool
) -> tuple[dict[int, list[Part]], PageFormat]:
    """Return a worker's parts by their group, and its description for the handshake.

    The `block_pages` of blocks are 0, because the scheduler has yet to choose their size.
    """
    page = page_format(vllm_config, kv_cache_config, tensors)
    views, audited = float_views(vllm_config, tensors), audited_layers(vllm_config, tensors)
    layers = {
        name: _Layer(name, x, views.get(name), audited.get(name)) for name, x in tensors.items()
    }
    divided = [_PartLayers(0, 0, [*layers.values()])]
    if has_rows:
        offload = row_setup.offload_layout(vllm_config, kv_cache_config)
        page = replace(page, area_bytes=offload.worker_kv_bytes_per_block)
        shard = None
        if offload.canonical_layout:
            shard = _head_shard(vllm_config, page.replicas, tensors.values())
            page = replace(page, replicas=offload.parallel.tp_size // shard[1])
        divided = list(_row_parts(vllm_config, kv_cache_config, offload, layers, shard))
    layouts = [_layout(part.layers, kv_cache_config.num_blocks) for part in divided]
    all_pages, fault = _open_pages(vllm_config, layouts)
    parts: dict[int, list[Part]] = {}
    for (group, block_pages, own), pages in zip(divided, all_pages, strict=True):
        formats = {_checked_address(layer): layer.audited for layer in own if layer.audited}
        cuts = [layer.cut for layer in own if layer.cut]
        parts.setdefault(group, []).append(Part(pages, block_pages, formats, cuts))
    return parts, replace(
        page,
        parts={at: [part.pages.layout.page_bytes for part in own] for at, own in parts.items()},
        audited_groups=[at for at, own in parts.items() if any(part.formats for part in own)],
        coverage=_coverage(vllm_config, tensors, divided),
        fault=fault,
    )


def _head_shard(vllm_config: Any, replicas: int, tensors: Iterable[Any]) -> tuple[int, int]:
    """Return which share of the heads this rank has, and of how many. Latent attention has one."""
    model, size = vllm_config.model_config, vllm_config.parallel_config.tensor_parallel_size
    heads = 1 if model.use_mla else model.get_total_num_kv_heads()
    count = min(size, heads)
    # Some backends have keys and values on the axis of the heads.
    has_other_heads = any(tensor.shape[1] != heads // count for tensor in tensors)
    if has_other_heads or (model.use_mla and replicas != size):
        raise InvalidArgumentError(
            "Kvorum cannot share this model's KV across tensor-parallel sizes",
            field="canonical_layout",
            limit=f"pages of {heads // count} KV heads in every layer, all latent or none",
        )
    return ranks.position(vllm_config.parallel_config).shard * count // size, count


def _row_parts(
    vllm_config: Any,
    kv_cache_config: Any,
    offload: Any,
    layers: Mapping[str, _Layer],
    shard: tuple[int, int] | None,
) -> Iterator[_PartLayers]:
    """Yield the parts of all groups that vLLM reuses, in the order of their numbers."""
    groups = releases.groups_of(vllm_config, kv_cache_config)
    pack_rows = RowGrid(row_setup.row_groups(vllm_config, kv_cache_config, offload)).pack_rows
    pages, row_pages = kv_cache_config.num_blocks, offload.cache.blocks_per_chunk
    tensors = {name: layers[name].tensor for x in offload.groups for name in x.layer_names}
    cuts = {}
    if whole_rows.are_complete(tensors.values(), pages, Options.of(vllm_config).compatible_release):
        cuts = whole_rows.layer_cuts(tensors, pages, row_pages, shard)
    for reused in offload.groups:
        group = groups[reused.group_id]
        distinct: dict[int, _Layer] = {}  # layers may share their KV
        for name in reused.layer_names:
            layer = _with_checks(vllm_config, group, layers[name])
            distinct.setdefault(layer.tensor.data_ptr(), layer._replace(cut=cuts.get(name)))
        own = [*distinct.values()]
        block_pages = row_pages * pack_rows[reused.group_id]
        for some in _by_head(own) if shard and own else [own]:
            for part in _by_size(some, block_pages, pages):
                yield _PartLayers(reused.group_id, block_pages, part)


def _with_checks(vllm_config: Any, group: releases.Group, layer: _Layer) -> _Layer:
    if group.has_state:
        audited = None if layer.numbers is None else format_of(layer.numbers.dtype)
        return layer._replace(audited=audited)
    # The windows of latent attention include compressor states, which are not KV of tokens.
    if vllm_config.model_config.use_mla and not group.is_full:
        return layer._replace(numbers=None, audited=None)
    return layer


def _by_head(layers: Sequence[_Layer]) -> Iterator[list[_Layer]]:
    for head in range(layers[0].tensor.shape[1]):
        yield [
            layer._replace(
                tensor=layer.tensor.narrow(1, head, 1),
                numbers=None if layer.numbers is None else layer.numbers.narrow(1, head, 1),
                cut=layer.cut and whole_rows.head_cut(layer.cut, head),
            )
            for layer in layers
        ]


def _by_size(layers: Sequence[_Layer], block_pages: int, pages: int) -> Iterator[list[_Layer]]:
    part: list[_Layer] = []
    part_bytes = 0
    for layer in layers:
        size_bytes = layer.tensor.nbytes // pages * block_pages
        if part and part_bytes + size_bytes > _PART_BYTES_MAX:
            yield part
            part, part_bytes = [], 0
        part.append(layer)
        part_bytes += size_bytes
    if part:
        yield part


def _checked_address(layer: _Layer) -> int:
    return int((layer.tensor if layer.numbers is None else layer.numbers).data_ptr())


def _layout(layers: Sequence[_Layer], pages: int) -> PageLayout:
    """A page of state has a convolution's before the recurrent one. Only the latter is checked."""
    tensors, numbers = [], {}
    for layer in layers:
        if unchecked_bytes := _checked_address(layer) - layer.tensor.data_ptr():
            tensors += [layer.tensor[..., :unchecked_bytes], layer.numbers]
        else:
            tensors.append(layer.tensor)
        if layer.numbers is not None:
            numbers[_checked_address(layer)] = format_of(layer.numbers.dtype)
    return PageLayout(tensors, pages, numbers)


def _open_pages(vllm_config: Any, layouts: Sequence[PageLayout]) -> tuple[Sequence[Pages], str]:
    """Return the pages of each layout, and what their self-test has found."""
    device = layouts[0].tensors[0].device
    if device.type == "cpu":
        on_cpu = [*map(CpuPages, layouts)]
        return on_cpu, max(map(find_fault, on_cpu))
    from kvorum.client.engines.vllm.transfer import gpu  # noqa: PLC0415  # it needs Triton

    # On other pages, because sleep mode discards the GPU memory that is allocated in this call.
    with gpu.unmonitored_compilation():
        tested = gpu.GpuPages(layouts[0], spare_bytes=0)
        fault = max(find_fault(tested.with_layout(layout)) for layout in layouts)
    first = gpu.GpuPages(layouts[0], gpu.spare_bytes(vllm_config, device))
    return [*map(first.with_layout, layouts)], fault


def _coverage(
    vllm_config: Any, tensors: Mapping[str, Any], parts: Sequence[_PartLayers]
) -> Coverage:
    modules = vllm_config.compilation_config.static_forward_context
    own = {x for x in tensors if not getattr(modules[x], "kv_sharing_target_layer_name", None)}
    layers = [layer for part in parts for layer in part.layers if layer.name in own]
    checked = {layer.name for layer in layers if layer.numbers is not None}
    attention = (layer for layer in layers if not hasattr(modules[layer.name], "get_state_shape"))
    audited = {layer.name for layer in attention if layer.audited}
    return Coverage(len(own), len(checked), len(audited))
