"""KV is not stored if a part of it was computed by another state of the model than its key's."""

import contextlib

import pytest
from prometheus_client import CollectorRegistry

from tests.engines.transformers.test_adapters import adapted, helpers, hotswap, lora, peft
from tests.engines.transformers.test_cache import PROMPT, Worker, generate
from tests.engines.transformers.tiny import make_model, make_prompt, reused, torch

# isort: split
from kvorum.client.engines.shared.settings import process_metrics

pytestmark = [pytest.mark.engine, pytest.mark.slow]


def select(model, undo, _directory):
    model.set_adapter("two")
    undo.callback(model.set_adapter, "one")


def disable(model, undo, _directory):
    undo.enter_context(model.disable_adapter())


def rescale(model, undo, _directory):
    undo.enter_context(helpers.rescale_adapter_scale(model, 0.5))


def select_by_name(model, undo, _directory):
    """Do what another thread's `generate(adapter_names=...)` does."""
    undo.enter_context(model._enable_peft_forward_hooks(adapter_names=["two"]))


def hot_swap(model, undo, directory):
    model.save_pretrained(directory)
    hotswap.hotswap_adapter(model, str(directory / "two"), "one", torch_device="cpu")
    undo.callback(hotswap.hotswap_adapter, model, str(directory / "one"), "one", torch_device="cpu")


def reload(model, undo, directory):
    def load(files):
        model.set_adapter("two")
        model.delete_adapter("one")
        model.load_adapter(str(directory / files), "one")
        model.set_adapter("one")

    model.save_pretrained(directory)
    load("two")
    undo.callback(load, "one")


def load_weights(model, undo, _directory):
    state = {name: value.clone() for name, value in model.state_dict().items() if "base_l" in name}
    model.load_state_dict({name: value * 2 for name, value in state.items()}, strict=False)
    undo.callback(model.load_state_dict, state, strict=False)


CHANGES = [select, disable, rescale, select_by_name, hot_swap, reload, load_weights]


def unverified_tokens():
    registry = CollectorRegistry()
    registry.register(process_metrics())
    return registry.get_sample_value("kvorum_client_unverified_tokens_total") or 0


@pytest.mark.parametrize("change", CHANGES)
def test_change_that_is_undone_during_a_generation_stores_nothing(serve, tmp_path, change):
    def switch(ids, scores):
        if ids.shape[1] == 28:
            change(model, undo, tmp_path)
        elif ids.shape[1] == 31:
            undo.close()
        return scores

    model, undo, prompt = adapted(), contextlib.ExitStack(), make_prompt(28).tolist()
    generator, before = serve(model), unverified_tokens()
    result = generator.generate(prompt, max_new_tokens=6, logits_processor=[switch])
    assert generator.flush()
    assert [reused(generator, [*prompt, *result.tokens]) for _ in range(2)] == [0, 32]
    assert unverified_tokens() - before == 32


@pytest.mark.parametrize("change", CHANGES)
def test_change_that_is_undone_during_a_prefill_stores_nothing(
    open_client, monkeypatch, tmp_path, change
):
    def interrupted(layer, *arguments, **options):
        with contextlib.ExitStack() as undo:
            if layer is second:
                change(worker.model, undo, tmp_path)
            return forward(layer, *arguments, **options)

    worker = Worker(adapted(), open_client)
    cache, second = worker.cache(), worker.model.get_base_model().model.layers[1]
    forward = type(second).forward
    with monkeypatch.context() as patch:
        patch.setattr(type(second), "forward", interrupted)
        generate(worker.model, cache, max_new_tokens=1)
    assert cache.flush()
    assert [worker.restored(), worker.restored()] == [0, 32]


def test_cache_that_is_continued_under_another_adapter_stores_only_its_prompt(open_client):
    worker = Worker(adapted(), open_client)
    cache = worker.cache()
    answered, _ = generate(worker.model, cache)
    worker.model.set_adapter("two")
    longer = torch.cat([answered, PROMPT], dim=1)
    generate(worker.model, cache, longer)
    assert cache.flush()
    assert worker.restored(longer) == 0
    worker.model.set_adapter("one")
    assert worker.restored(longer) == 32


def test_adapter_that_is_reloaded_from_other_files_gets_new_keys(serve, tmp_path):
    adapted().save_pretrained(tmp_path)
    model = make_model()
    generator = serve(model)
    for files, expected in (("one", 0), ("two", 0), ("one", 32)):
        model.load_adapter(str(tmp_path / files), "name")
        assert reused(generator) == expected
        model.delete_adapter("name")


@pytest.mark.parametrize("wrap", [True, False])
def test_adapter_that_peft_adds_to_a_connected_model_gets_new_keys(serve, wrap):
    model = make_model()
    generator = serve(model)
    reused(generator)
    if wrap:
        peft.get_peft_model(model, lora())
    else:
        peft.inject_adapter_in_model(lora(), model)
    assert [reused(generator), reused(generator)] == [0, 32]


def test_outdated_dora_norms_store_nothing(serve):
    model = adapted(use_dora=True)
    generator = serve(model)
    with helpers.DoraCaching():
        reused(generator)
        with helpers.rescale_adapter_scale(model, 0.5):
            reused(generator)
    with helpers.rescale_adapter_scale(model, 0.5):
        assert reused(generator) == 0
