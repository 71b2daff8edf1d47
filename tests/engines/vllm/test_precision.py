"""The audit's tolerance follows the coarsest layer, and each layer is read in its own format."""

from types import SimpleNamespace

import pytest

pytest.importorskip("vllm")

import torch
from vllm.config.quantization import QuantizationConfigArgs

from kvorum.client.engines.shared.floats import has_non_finite
from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.model.precision import arithmetic_bits, audited_layers


def config_of(method=None, checkpoint=None, *, online=None, text=None, layers=None, **cache):
    return SimpleNamespace(
        model_config=SimpleNamespace(
            quantization=method,
            quantization_config=online,
            model_arch_config=SimpleNamespace(quantization_config=checkpoint),
            hf_text_config=SimpleNamespace(**text or {}),
            get_total_num_hidden_layers=lambda: 2,
        ),
        cache_config=SimpleNamespace(**{"cache_dtype": "auto"} | cache),
        compilation_config=SimpleNamespace(static_forward_context=layers or {}),
        speculative_config=None,
    )


def layer(dtype, backend="FLASHINFER"):
    named = SimpleNamespace(get_name=lambda: backend)
    return SimpleNamespace(kv_cache_dtype=dtype, get_attn_backend=lambda: named)


def groups(*widths):
    schemes = {str(n): {"targets": ["Linear"], "weights": {"num_bits": n}} for n in widths}
    return {"config_groups": schemes}


@pytest.mark.parametrize(
    ("method", "checkpoint", "bits"),
    [
        (None, None, 16),
        ("fp8", {"fmt": "e4m3", "ignored_layers": ["int4_head"], "source": "model-int4"}, 8),
        ("fp8", {"expert_dtype": "fp4"}, 4),
        ("deepseek_v4_fp8", {}, 4),
        ("compressed-tensors", groups(8), 8),
        ("compressed-tensors", groups(8, 4), 4),
        ("compressed-tensors", {"kv_cache_scheme": {"num_bits": 8}}, 4),
        ("modelopt", {"quantization": {"quant_algo": "FP8"}}, 8),
        ("modelopt", {"quant_algo": "NVFP4", "kv_cache_quant_algo": "FP8"}, 4),
        ("modelopt", {"quant_algo": "FP8", "kv_cache_quant_algo": "NVFP4"}, 4),
        ("modelopt_mixed", {"quantized_layers": {"a.b": {"quant_algo": "FP8"}}}, 8),
        ("quark", {"global_quant_config": {"weight": {"dtype": "fp8_e4m3"}}}, 8),
        ("quark", {"global_quant_config": {"weight": [{"dtype": "int8"}, {"dtype": "int4"}]}}, 4),
        ("gptq", {"bits": 8}, 8),
        ("gptq", {"bits": 8, "dynamic": {".*mlp": {"bits": 3}}}, 4),
        ("an_fp8_plug_in", {"bits": 8}, 4),
    ],
)
def test_the_coarsest_weights_set_the_tolerance(method, checkpoint, bits):
    assert arithmetic_bits(config_of(method, checkpoint)) == bits


@pytest.mark.parametrize("method", ["online", "fp8"])
@pytest.mark.parametrize(("experts", "bits"), [("fp8_per_block", 8), ("mxfp4", 4)])
def test_online_quantization_counts(method, experts, bits):
    online = QuantizationConfigArgs(linear="fp8_per_tensor", moe=experts, ignore=["int4"])
    assert arithmetic_bits(config_of(method, online=online)) == bits


@pytest.mark.parametrize(
    ("dtype", "bits"),
    [
        ("bfloat16", 16),
        ("fp8_e4m3", 8),
        ("int8_per_token_head", 8),
        ("turboquant_k8v4", 4),
        ("nvfp4", 4),
        ("fp8_keys_int2_values", 4),
    ],
)
def test_the_coarsest_cache_sets_the_tolerance_with_or_without_layers(dtype, bits):
    for field in ("cache_dtype", "sliding_window_cache_dtype", "mamba_ssm_cache_dtype"):
        assert arithmetic_bits(config_of(**{field: dtype})) == bits
    assert arithmetic_bits(config_of(layers={"a": layer("auto"), "b": layer(dtype)})) == bits


def test_types_that_the_model_implies_count():
    assert arithmetic_bits(config_of(text={"index_topk": 2_048})) == 8
    assert arithmetic_bits(config_of("fp8", text={"expert_dtype": "fp4"})) == 4


def test_a_draft_layer_is_ignored():
    config = config_of(layers={"layers.1.attn": layer("auto"), "layers.2.attn": layer("fp8")})
    config.speculative_config = object()
    tensors = {"layers.1.attn": torch.empty(1), "layers.2.attn": torch.empty(1).byte()}
    assert list(audited_layers(config, tensors)) == ["layers.1.attn"]
    assert arithmetic_bits(config) == 16


@pytest.mark.parametrize(
    ("module", "platform", "written"),
    [
        (layer("fp8"), torch.float8_e4m3fn, torch.float8_e4m3fn),
        (layer("fp8"), torch.float8_e4m3fnuz, torch.float8_e4m3fnuz),
        (layer("fp8_e5m2"), torch.float8_e4m3fn, torch.float8_e5m2),
        (layer("fp8_e5m2", "TRITON_ATTN"), torch.float8_e4m3fn, torch.float8_e4m3fn),
        (layer("fp8_e5m2", "ROCM_ATTN"), torch.float8_e4m3fnuz, torch.float8_e4m3fnuz),
        (layer("fp8_ds_mla"), torch.float8_e4m3fn, torch.uint8),
        (layer("fp8_per_token_head"), torch.float8_e4m3fnuz, torch.uint8),
    ],
)
def test_no_valid_byte_of_an_fp8_page_is_non_finite(monkeypatch, module, platform, written):
    monkeypatch.setattr(releases, "platform", lambda: SimpleNamespace(fp8_dtype=lambda: platform))
    page = torch.arange(256).byte()
    kind = audited_layers(config_of(layers={"a": module}), {"a": page})["a"]
    found = [has_non_finite(byte, kind) for byte in page.numpy()[:, None]]
    assert found == (~page.view(written).float().isfinite()).tolist()
    assert has_non_finite(torch.full([64], torch.nan).to(platform).view(torch.uint8).numpy(), kind)
