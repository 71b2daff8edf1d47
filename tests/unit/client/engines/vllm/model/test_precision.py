"""Which layers the audit and the NaN check read, with stand-ins for vLLM's layers and tensors."""

from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.model.precision import audited_layers, plain_layers

INKLING2 = {"num_kv_heads": 2, "head_dim": 128}


@pytest.fixture(autouse=True)
def platform(monkeypatch):
    gpu = SimpleNamespace(fp8_dtype=lambda: "torch.float8_e4m3fn")
    monkeypatch.setattr(releases, "platform", lambda: gpu)


def engine(layers, *, width=256, dtype="bfloat16", has_draft=False, **text):
    """Return the configuration and the tensors."""
    modules = {name: SimpleNamespace(**attributes) for name, attributes in layers.items()}
    config = SimpleNamespace(
        compilation_config=SimpleNamespace(static_forward_context=modules),
        cache_config=SimpleNamespace(cache_dtype="auto"),
        model_config=SimpleNamespace(
            get_total_num_hidden_layers=lambda: 2, hf_text_config=SimpleNamespace(**text)
        ),
        speculative_config=object() if has_draft else None,
    )
    itemsize = 1 if dtype == "uint8" else 2
    tensor = SimpleNamespace(shape=(2, 1, 16, width), dtype=f"torch.{dtype}", itemsize=itemsize)
    return config, dict.fromkeys(layers, tensor)


@pytest.mark.parametrize("size", ["head_size", "head_dim"])
@pytest.mark.parametrize(("dtype", "encoding"), [("bfloat16", "auto"), ("uint8", "fp8")])
def test_keys_and_values_are_checked_unless_they_have_scales(size, dtype, encoding):
    layers = {"a": {"kv_cache_dtype": encoding, size: 128}}
    assert plain_layers(*engine(layers, dtype=dtype))
    assert not plain_layers(*engine(layers, dtype=dtype, width=264))


@pytest.mark.parametrize("select", [plain_layers, audited_layers])
def test_attention_without_a_type_of_its_own_is_read_but_no_indexer_or_state(select):
    assert select(*engine({"a": INKLING2}))
    assert not select(*engine({"a": INKLING2}, width=128))
    assert not select(*engine({"a": INKLING2 | {"get_state_shape": None}}))


def test_a_cache_that_several_passes_overwrite_is_checked_but_not_audited():
    looped = engine({"a": INKLING2}, loop_share_cache=True)
    assert plain_layers(*looped)
    assert not audited_layers(*looped)


@pytest.mark.parametrize("select", [plain_layers, audited_layers])
def test_a_draft_layer_is_known_by_its_flag_or_else_by_its_name(select):
    layer = {"kv_cache_dtype": "auto", "head_size": 128}
    layers = {"model.layers.0.attn": layer, "target.layers.2.attn": layer}
    assert list(select(*engine(layers, has_draft=True))) == ["model.layers.0.attn"]
    layers["model.layers.0.attn"] = layer | {"is_draft_layer": True}
    assert list(select(*engine(layers, has_draft=True))) == ["target.layers.2.attn"]
