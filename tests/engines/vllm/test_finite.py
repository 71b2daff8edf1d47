"""The check for non-finite KV, on each element type and on the views of GPU backends."""

from types import SimpleNamespace

import pytest
import torch
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvorum.client.engines.vllm.model import finite
from kvorum.client.engines.vllm.model.finite import FiniteCheck, float_views
from tests.engines.vllm.test_pages import MODELS, PAGES, extensible_layers, random_layers

pytestmark = pytest.mark.smoke


def first_refused(tensor, **attributes):
    attributes["get_attn_backend"] = lambda: SimpleNamespace(get_name=lambda: "FLASHINFER")
    modules = SimpleNamespace(static_forward_context={"layer": SimpleNamespace(**attributes)})
    config = SimpleNamespace(compilation_config=modules, speculative_config=None)
    check = FiniteCheck(float_views(config, {"layer": tensor}).values(), len(tensor))
    return check.launch(range(len(tensor))).first_non_finite()


@pytest.mark.parametrize(
    "name", ["bfloat16", "float16", "float8_e4m3fn", "float8_e4m3fnuz", "float8_e5m2"]
)
def test_every_bit_pattern_is_classified_as_by_torch(name):
    dtype = getattr(torch, name)
    bits = torch.arange(256**dtype.itemsize).to(getattr(torch, f"int{8 * dtype.itemsize}"))
    values = bits.view(dtype).float()
    check = FiniteCheck([bits[:, None].repeat(1, 32).view(dtype)], len(bits))
    right = (values.abs() < 1e30).nonzero()[:, 0].tolist()
    assert check.launch(right).first_non_finite() is None
    for page in (~values.isfinite()).nonzero()[:, 0].tolist():
        assert check.launch([0, page]).first_non_finite() == 1


@pytest.mark.parametrize("layout", [*KVCacheLayout, None])
def test_one_nan_is_found_in_any_layer_and_piece(monkeypatch, layout):
    (spec,) = MODELS["bfloat16"]
    layers = random_layers([spec], layout) if layout else extensible_layers([(spec, 5)])
    monkeypatch.setitem(finite._PIECE_BYTES, "cpu", 2 * len(layers) * spec.page_size_bytes)
    check, pages = FiniteCheck(layers, PAGES), [9, 2, 15, 0, 4]
    for layer in layers:
        layer[pages] = 1.0  # the other pages have random bits
    assert check.launch(pages).first_non_finite() is None
    for position in reversed(range(len(pages))):
        layers[position][pages[position], -1, -1, -1] = torch.nan
        assert check.launch(pages).first_non_finite() == position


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
