"""The demo accepts any model, fits its prompts to it, and explains what is missing."""

import importlib.util

import pytest

from kvorum.tools.demo import model
from kvorum.tools.demo import prompts as script
from kvorum.tools.demo.runner import DemoOptions
from kvorum.tools.errors import UsageError


def test_model_option_accepts_an_alias_or_a_repository_name():
    assert DemoOptions().model == "HuggingFaceTB/SmolLM2-135M-Instruct"
    assert DemoOptions(model="smollm2") == DemoOptions()
    assert DemoOptions(model="owner/name").model == "owner/name"


def test_missing_library_has_an_install_hint(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: name != "torch")
    with pytest.raises(
        UsageError, match=r"needs torch; hint: run `pip install 'torch>=\S+' 'transformers>="
    ):
        model.check_installed()


@pytest.mark.slow
@pytest.mark.engine
def test_kv_size_comes_from_the_config(tmp_path):
    transformers = pytest.importorskip("transformers")
    with pytest.raises(UsageError, match="cannot load model"):
        model.kv_bytes_per_token(str(tmp_path))
    transformers.LlamaConfig(num_key_value_heads=8).save_pretrained(tmp_path)
    assert model.kv_bytes_per_token(str(tmp_path)) == 256 << 10


@pytest.mark.slow
@pytest.mark.engine
@pytest.mark.parametrize("template", [None, "{{ raise_exception('no system role') }}"])
def test_prompts_fit_a_short_context_without_a_usable_chat_template(template):
    pytest.importorskip("torch")
    pytest.importorskip("transformers")
    tokenizer, _ = model.load(model.TINY)
    tokenizer.chat_template = template
    prompts = script.prompts(tokenizer, 500).values()
    assert all(450 < len(tokens) <= 500 for tokens in prompts)
    assert len({tuple(tokens[:450]) for tokens in prompts}) == 1
