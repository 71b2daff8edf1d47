"""Tiny models, prompts, clients, and a way to see a model's logits."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from kvorum.client import Client  # noqa: E402
from kvorum.client.engines.transformers import (  # noqa: E402
    CachedGenerator,
    GeneratorSettings,
    kv_cache,
)

BLOCK_TOKENS: Final = 16
VOCABULARY: Final = 512


def make_model(
    dtype: Any = torch.float32, *, kind: str = "llama", seed: int = 7, **settings: object
) -> Any:
    """Build a model with random weights that never ends an answer by itself."""
    torch.manual_seed(seed)
    sizes = {
        "vocab_size": VOCABULARY,
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 3,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "max_position_embeddings": 1024,
        "bos_token_id": 0,
        "eos_token_id": None,
        "pad_token_id": 0,
    }
    config = transformers.AutoConfig.for_model(kind, **{**sizes, **settings})
    return transformers.AutoModelForCausalLM.from_config(config).to(dtype).eval()


def make_prompt(length: int, *, seed: int = 1) -> Any:
    """Return `length` token ids drawn from a seed."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(1, VOCABULARY, (length,), generator=generator)


def generator_of(
    model: Any, client: Client, tokenizer: Any = None, **settings: Any
) -> CachedGenerator:
    """Return a generator with long timeouts.

    A tiny model recomputes faster than a busy machine may respond.
    """
    long_timeouts = {"fetch_min_s": 5.0, "break_even": False, **settings}
    return CachedGenerator(
        model, client, tokenizer=tokenizer, settings=GeneratorSettings(**long_timeouts)
    )


@dataclass
class Capture:
    """A logits processor that keeps the logits of every step."""

    steps: list[Any] = field(default_factory=list)

    def __call__(self, _: Any, scores: Any) -> Any:
        self.steps.append(scores.clone())
        return scores

    def equals(self, other: Capture) -> bool:
        """Whether both saw the same logits, bit for bit, in every step."""
        if len(self.steps) != len(other.steps):
            return False
        return all(map(torch.equal, self.steps, other.steps))


def prefill(model: Any, tokens: Any) -> Any:
    """Return the model's live cache after `tokens`."""
    cache = kv_cache.new_cache(model)
    with torch.inference_mode():
        model(
            input_ids=tokens[None],
            attention_mask=torch.ones_like(tokens)[None],
            use_cache=True,
            **{kv_cache.cache_argument(model): cache},
        )
    return cache


def keep(cache: Any, tokens: int) -> None:
    """Forget all but the first `tokens` tokens of a live cache."""
    for layer in cache.layers:
        layer.keys, layer.values = layer.keys[..., :tokens, :], layer.values[..., :tokens, :]


def continue_generation(
    model: Any, tokens: Any, cache: Any, capture: Capture, steps: int
) -> tuple[int, ...]:
    """Generate greedily from a live cache that holds the beginning of `tokens`."""
    with torch.inference_mode():
        out = model.generate(
            input_ids=tokens[None],
            attention_mask=torch.ones_like(tokens)[None],
            max_new_tokens=steps,
            do_sample=False,
            logits_processor=transformers.LogitsProcessorList([capture]),
            **{kv_cache.cache_argument(model): cache},
        )
    return tuple(out[0, len(tokens) :].tolist())


def reused(generator, prompt=None, **options):
    """Generate, check the logits against an uncached run, and return the cached token count."""
    prompt = make_prompt(40) if prompt is None else prompt
    options = {"max_new_tokens": 2, **options}
    seen, expected = Capture(), Capture()
    result = generator.generate(prompt, logits_processor=[seen], **options)
    assert generator.flush()
    generator.generate(prompt, logits_processor=[expected], cached=False, **options)
    torch.testing.assert_close(seen.steps, expected.steps, rtol=1e-4, atol=1e-5)
    return result.cached_tokens


def with_fixed_weights(model):
    """Set weights that depend on no random number generator, for comparison with known hashes."""
    for index, (_, weight) in enumerate(sorted(model.named_parameters())):
        values = (torch.arange(weight.numel()) * 37 + index) % 101 - 50
        weight.data.copy_(values.reshape(weight.shape) / 256)
    return model
