"""Goal: exactness holds for a real model, whose values have a wider range than random ones.

Method: SmolLM2 in float32 and bfloat16, with the demo's prompts and a dedicated node.
"""

from __future__ import annotations

from typing import Any

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from kvorum.client.engines.transformers import (  # noqa: E402
    fingerprint_of,
    kv_cache,
)
from kvorum.tools.demo import model as demo_model  # noqa: E402
from kvorum.tools.demo import prompts  # noqa: E402
from tests.engines.transformers.conftest import OpenClient  # noqa: E402
from tests.engines.transformers.tiny import Capture, continue_generation, generator_of, prefill  # noqa: E402

pytestmark = [pytest.mark.engine, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.release]

BLOCK_TOKENS = 128
SHARED = 4 * BLOCK_TOKENS


def tokens_of(tokenizer: Any, question: str) -> Any:
    """Return about 550 tokens: the beginning of the knowledge, and a question."""
    head = tokenizer(prompts.KNOWLEDGE)["input_ids"][: SHARED + 20]
    return torch.tensor(head + tokenizer("\n\n" + question)["input_ids"])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_real_model_logits_are_bit_identical_with_cached_kv(
    open_client: OpenClient, dtype: Any
) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(demo_model.REAL)
    model = transformers.AutoModelForCausalLM.from_pretrained(demo_model.REAL, dtype=dtype)
    tokens = tokens_of(tokenizer, prompts.QUESTIONS[0])
    fingerprint = fingerprint_of(model, tokenizer)
    client = open_client(fingerprint)
    live = prefill(model, tokens[:SHARED])
    shape = kv_cache.CacheShape.probe(model)
    kv = kv_cache.copy_out(kv_cache.layers_of(live), shape, 0, SHARED)
    wanted, seen = Capture(), Capture()
    answer = continue_generation(model, tokens, live, wanted, 8)
    with generator_of(model, client, tokenizer) as generator:
        assert client.store(tokens[:SHARED], kv, extras=generator.key_extras()).stored == 4
        result = generator.generate(tokens, max_new_tokens=8, logits_processor=[seen])
        assert result.cached_tokens == SHARED
        assert seen.equals(wanted)
        assert result.tokens == answer
        if dtype == torch.float32:
            plain = generator.generate(tokens, max_new_tokens=8, cached=False)
            assert plain.tokens == result.tokens
