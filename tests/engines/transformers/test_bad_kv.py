"""KV of a failed or incomplete forward pass, and non-finite KV, stays out of the cluster."""

import contextlib
from dataclasses import replace

import pytest

from tests.engines.transformers.test_cache import ALWAYS_FETCH, Worker, generate
from tests.engines.transformers.tiny import generator_of, make_model, make_prompt, torch

# isort: split
from kvorum.client.engines.transformers.kv_cache import CacheShape, ObservedCache

pytestmark = [pytest.mark.engine, pytest.mark.slow]

PROMPT = make_prompt(70)[None]


@pytest.fixture(params=["cache", "generator", "truncated"])
def restored_after(request, open_client, monkeypatch):
    """Prefill with a fault in the last layer's cache update; return the tokens of the next hit."""
    model, settings, update = make_model(), ALWAYS_FETCH, ObservedCache.update
    if request.param == "truncated":
        settings = replace(settings, store_bytes_max=50 * CacheShape.probe(model).token_bytes)
    worker = Worker(model, open_client, settings)

    def run(fault):
        def faulty_update(cache, keys, values, index, *args, **kwargs):
            kv = update(cache, keys, values, index, *args, **kwargs)
            if index == len(cache.layers) - 1:
                fault(cache.layers[index])
            return kv

        cache = worker.cache()
        with generator_of(model, worker.client) as generator, monkeypatch.context() as patch:
            patch.setattr(ObservedCache, "update", faulty_update)
            with contextlib.suppress(torch.OutOfMemoryError, KeyboardInterrupt):
                if request.param == "generator":
                    generator.generate(PROMPT, max_new_tokens=1)
                else:
                    generate(model, cache, PROMPT, max_new_tokens=1)
        assert cache.flush()
        return worker.restored(PROMPT)

    return run


@pytest.mark.parametrize(("value", "token"), [("nan", 0), ("inf", 31), ("-inf", 32)])
def test_only_the_blocks_before_a_non_finite_value_are_stored(restored_after, value, token):
    def damage(layer):
        layer.values[0, -1, token, 3] = float(value)

    assert restored_after(damage) == token - token % 16


@pytest.mark.parametrize("error", [torch.OutOfMemoryError, KeyboardInterrupt])
def test_a_failed_forward_pass_stores_nothing(restored_after, error):
    def fail(_layer):
        raise error

    assert restored_after(fail) == 0


def test_nothing_is_stored_if_a_layer_lacks_tokens(restored_after):
    def shorten(layer):
        layer.keys, layer.values = layer.keys[:, :, :1], layer.values[:, :, :1]

    assert restored_after(shorten) == 0
