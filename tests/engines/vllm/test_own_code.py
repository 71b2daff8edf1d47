"""What vLLM itself adds to a model is no change of its code, at the start or after requests."""

import pytest

from kvorum.client.engines.vllm.model.loaded_weights import changed_code
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import save_family, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        pytest.param("llama", {"enable_lora": True, "dtype": "bfloat16"}, id="LoRA"),
        pytest.param("llama", {"enforce_eager": False}, id="compilation"),
        pytest.param("qwen3_next", {"dtype": "bfloat16"}, id="experts and recurrent state"),
    ],
)
def test_an_engines_own_wrappers_are_no_change(cluster, tmp_path, kind, arguments):
    with start(save_family(tmp_path, kind, seed=91), cluster, **arguments) as engine:
        engine.generate_all([tokens(40, "prompt")])
        assert engine.llm.collective_rpc(changed_code) == [""]
