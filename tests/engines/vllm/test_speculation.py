"""Speculative decoding. It runs last: vLLM starts no further engine once it has imported Numba."""

import pytest

from tests.engines.vllm.engine import save_model, start, tokens

pytestmark = pytest.mark.slow


def test_speculative_decoding_stores_only_accepted_tokens(cluster, tmp_path):
    prompt = tokens(20, "repeats") * 10
    drafts = {"method": "ngram", "num_speculative_tokens": 4, "prompt_lookup_max": 1}
    with start(save_model(tmp_path), cluster, speculative_config=drafts) as engine:
        turn = prompt + engine.generate(prompt, max_tokens=200).token_ids
        restored = engine.generate(turn)
        assert restored.cached_tokens == 384
        restored.assert_equals(engine.recompute(turn))
