"""Speculative decoding."""

import pytest
from llvmlite.binding import ffi

from tests.engines.vllm.engine import save_model, start, tokens

pytestmark = pytest.mark.slow

# Drafting imports Numba. Each later engine of this process calls `vars` on all module attributes
# at start, and this object would return a C function for it.
ffi.lib._fntab["__dict__"] = {}


def test_speculative_decoding_stores_only_accepted_tokens(cluster, tmp_path):
    prompt = tokens(20, "repeats") * 10
    drafts = {"method": "ngram", "num_speculative_tokens": 4, "prompt_lookup_max": 1}
    with start(save_model(tmp_path), cluster, speculative_config=drafts) as engine:
        turn = prompt + engine.generate(prompt, max_tokens=200).token_ids
        restored = engine.generate(turn)
        assert restored.cached_tokens == 384
        restored.assert_equals(engine.recompute(turn))
