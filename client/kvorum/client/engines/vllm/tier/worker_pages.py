"""What a worker reads from its tensors: where a row has each layer, and whether KV is finite."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from kvorum.client.engines.shared.audit.kv_distance import Span
from kvorum.client.engines.shared.floats import format_of
from kvorum.client.engines.vllm import releases, routes
from kvorum.client.engines.vllm.finite import FiniteCheck, Verdict, float_views
from kvorum.client.engines.vllm.precision import audited_layers
from kvorum.client.engines.vllm.tier.cpu import host_page_sizes


class CopyChecks:
    """The checks of one worker. The arguments are those of `row_spans`.

    Attributes:
        layers: the names of those that are checked.
    """

    def __init__(
        self,
        vllm_config: Any,
        kv_cache_config: Any,
        tensors: Mapping[str, Any],
        spec: Any,
        caches: Any,
    ) -> None:
        views = float_views(vllm_config, tensors)
        groups = releases.groups_of(vllm_config, kv_cache_config)
        self._caches = caches
        self._checks = []
        self.layers: set[str] = set()
        for group in spec.config.groups:
            names = [name for name in group.layer_names if name in views]
            kinds = groups[group.group_id].kinds
            # The windows of latent attention include compressor states, which are not KV of tokens.
            if vllm_config.model_config.use_mla and not kinds <= routes.FULL_KINDS | {"Mamba"}:
                names = []
            self.layers.update(names)
            layers = [views[name] for name in names]
            self._checks.append(FiniteCheck(layers, kv_cache_config.num_blocks))
        self._verdicts: dict[int, list[Verdict]] = {}

    def submit_store(
        self, submit: Callable[..., Any], job_id: int, pages: Any, *args: Any, **named: Any
    ) -> Any:
        """Wrap `OffloadingWorker.submit_store`, whose copy follows the current stream."""
        groups = zip(self._checks, releases.pages_by_group(pages, self._caches), strict=True)
        self._verdicts[job_id] = [check.launch(page_ids) for check, page_ids in groups]
        return submit(job_id, pages, *args, **named)

    def take_failed(self, ended: Iterable[int]) -> set[int]:
        """Return the copies with non-finite KV among those that have ended, after their checks."""
        return {
            job_id
            for job_id in ended
            for verdict in self._verdicts.pop(job_id, ())
            if verdict.first_non_finite() is not None
        }


def row_spans(
    vllm_config: Any, kv_cache_config: Any, tensors: Mapping[str, Any], spec: Any, caches: Any
) -> dict[int, list[Span]]:
    """Return where each group's rows have this worker's KV. Their other bytes may be stale.

    A row has an area for each rank. An area has the pages of each of `caches.tensors` in turn.
    The result includes the recurrent state of the `state_groups`.
    """
    formats, row_pages = audited_layers(vllm_config, tensors), spec.blocks_per_chunk
    states, views = state_groups(vllm_config, kv_cache_config), float_views(vllm_config, tensors)
    is_canonical = spec.config.canonical_layout
    area = 0 if is_canonical else releases.host_cache_rank(spec)
    sizes = host_page_sizes(spec, caches)
    area_offset = area * spec.cpu_page_size_per_worker
    offsets = list(itertools.accumulate((size * row_pages for size in sizes), initial=area_offset))
    groups = releases.groups_of(vllm_config, kv_cache_config)
    spans: dict[int, list[Span]] = {}
    for group, references in zip(spec.config.groups, caches.group_data_refs, strict=True):
        # The windows of latent attention include compressor states, which are not KV of tokens.
        is_full = groups[group.group_id].kinds <= routes.FULL_KINDS
        is_state = group.group_id in states
        if vllm_config.model_config.use_mla and not (is_full or is_state):
            continue
        for name, reference in itertools.product(group.layer_names, references):
            tensor, float_format = tensors.get(name), formats.get(name)
            if is_state and name in views:
                tensor, float_format = views[name], format_of(views[name].dtype)
            if tensor is None or float_format is None:
                continue
            index = reference.tensor_idx
            page = tensor.unflatten(0, (kv_cache_config.num_blocks, -1))[0]
            begin = page.data_ptr() - caches.tensors[index].tensor.data_ptr()
            if not (0 <= begin <= reference.page_size_bytes - page.nbytes and _is_dense(page)):
                continue
            size = reference.mapping.canonical_page_size_bytes if is_canonical else page.nbytes
            spans.setdefault(group.group_id, []).extend(
                Span(
                    f"{area} {name}",
                    offsets[index] + at * sizes[index] + begin,
                    size,
                    float_format,
                )
                for at in range(row_pages)
            )
    return spans


def state_groups(vllm_config: Any, kv_cache_config: Any) -> set[int]:
    """Return the KV cache groups of recurrent layers, which ordinary audits do not compare."""
    groups = releases.groups_of(vllm_config, kv_cache_config)
    return {at for at, group in enumerate(groups) if "Mamba" in group.kinds}


def layers_in(spans: Mapping[int, list[Span]], groups: Iterable[int]) -> set[str]:
    """Return the names of some groups' layers in a result of `row_spans`."""
    return {span.layer.partition(" ")[2] for group in groups for span in spans[group]}


def _is_dense(page: Any) -> bool:
    order = sorted(range(page.dim()), key=page.stride, reverse=True)
    return bool(page.permute(order).is_contiguous())
