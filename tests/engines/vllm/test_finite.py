"""The check for non-finite KV, on the views of GPU backends."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvorum.client.engines.shared.floats import format_of
from kvorum.client.engines.vllm.model.finite import float_views
from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.transfer.layout import PageLayout
from kvorum.client.engines.vllm.worker import parts
from tests.engines.vllm.test_pages import MODELS, PAGES, extensible_layers, random_layers

pytestmark = pytest.mark.smoke


def first_non_finite(layout, page_ids):
    """Gather each page as a block."""
    pages, table = CpuPages(layout), np.int32(page_ids)[:, None]
    return pages.gather(
        table, pages.allocate(table.size * layout.page_bytes), None
    ).non_finite_block


def first_refused(tensor, **attributes):
    attributes["get_attn_backend"] = lambda: SimpleNamespace(get_name=lambda: "FLASHINFER")
    modules = SimpleNamespace(static_forward_context={"layer": SimpleNamespace(**attributes)})
    config = SimpleNamespace(compilation_config=modules, speculative_config=None)
    layer = parts._Layer("layer", tensor, float_views(config, {"layer": tensor}).get("layer"), None)
    return first_non_finite(parts._layout([layer], len(tensor)), range(len(tensor)))


@pytest.mark.parametrize("layout", [*KVCacheLayout, None])
def test_one_nan_is_found_in_any_layer(layout):
    (spec,) = MODELS["bfloat16"]
    layers = random_layers([spec], layout) if layout else extensible_layers([(spec, 5)])
    numbers = {layer.data_ptr(): format_of(layer.dtype) for layer in layers}
    checked, pages = PageLayout(layers, PAGES, numbers), [9, 2, 15, 0, 4]
    for layer in layers:
        layer[pages] = 1.0  # the other pages have random bits
    assert first_non_finite(checked, pages) is None
    for position in reversed(range(len(pages))):
        layers[position][pages[position], -1, -1, -1] = torch.nan
        assert first_non_finite(checked, pages) == position


@pytest.mark.parametrize(
    ("encoding", "width", "expected"),
    [
        ("fp8", 32, 0),
        ("fp8_e5m2", 32, 0),
        ("fp8", 40, None),
        ("fp8_per_token_head", 40, None),
        ("fp8_ds_mla", 32, None),
        ("nvfp4", 16, None),
    ],
)
def test_bytes_are_read_as_fp8_only_without_scales(encoding, width, expected):
    tensor = torch.full((2, 1, 4, width), 0xFF, dtype=torch.uint8)
    assert first_refused(tensor, kv_cache_dtype=encoding, head_size=16) == expected


def test_recurrent_state_is_checked_without_its_convolution_and_padding():
    memory = torch.full((3, 1, 1, 128), -1, dtype=torch.int8)
    memory[:2, ..., 24:88] = 0
    state = {
        "get_state_shape": lambda: ((3, 4), (1, 4, 4)),
        "get_state_dtype": lambda: (torch.bfloat16, torch.float32),
    }
    assert first_refused(memory[..., :88], **state) == 2
