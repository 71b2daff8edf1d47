"""The sizes of `kvorum plan` against what vLLM allocates."""

import math

import pytest
from vllm.v1.kv_cache_interface import MambaSpec, SlidingWindowSpec

from kvorum.tools.plan.model.checkpoint import Checkpoint, read_checkpoint
from kvorum.tools.plan.model.sizes import describe
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import FAMILIES, Family, save_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MODELS = FAMILIES | {
    "gemma4_text": Family(
        {
            "num_hidden_layers": 6,
            "layer_types": ["sliding_attention", "full_attention"] * 3,
            "sliding_window": 128,
            "head_dim": 32,
            "global_head_dim": 64,
            "num_global_key_value_heads": 1,
            "attention_k_eq_v": True,
            "num_kv_shared_layers": 2,
            "hidden_size_per_layer_input": 0,
        },
        {},
    )
}


@pytest.mark.parametrize("kind", MODELS)
def test_sizes_equal_those_of_vllm(cluster, tmp_path, kind):
    directory = save_model(tmp_path, kind, **MODELS[kind].config)
    found = {"full": 0, "window": 0, "state": 0}
    with start(directory, cluster, **MODELS[kind].arguments | {"dtype": "bfloat16"}) as engine:
        state_dtype = engine.core.vllm_config.cache_config.mamba_ssm_cache_dtype
        for group in engine.core.scheduler.kv_cache_config.kv_cache_groups:
            spec, layers = group.kv_cache_spec, len(group.layer_names)
            if isinstance(spec, MambaSpec):
                tensors = zip(spec.shapes, spec.dtypes, strict=True)
                found["state"] += layers * sum(math.prod(s) * d.itemsize for s, d in tensors)
            else:
                name = "window" if isinstance(spec, SlidingWindowSpec) else "full"
                found[name] += layers * spec.page_size_bytes // spec.block_size
    config = dict(read_checkpoint(str(directory)).config)
    if state_dtype == "float32" and kind != "nemotron_h":  # vLLM chooses that on some CPUs
        config["mamba_ssm_dtype"] = state_dtype
    model = describe(Checkpoint(config))
    assert (model.token_bytes, model.window_token_bytes, model.recurrent_bytes) == (
        *found.values(),
    )
