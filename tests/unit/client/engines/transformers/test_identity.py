"""Goal: whatever changes a model's KV changes its fingerprint, and nothing else does.

Method: models and tokenizers that differ in one thing at a time.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from kvorum.client.engines.identity import weights_checksum  # noqa: E402
from kvorum.client.engines.transformers import rope  # noqa: E402
from kvorum.client.engines.transformers.identity import (  # noqa: E402
    active_adapters,
    adapter_identity,
    fingerprint_of,
    tokenizer_checksum,
)
from kvorum.core.errors import FingerprintError  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.engine]

TOKENIZER: dict[str, Any] = {
    "version": "1.0",
    "truncation": None,
    "padding": None,
    "added_tokens": [],
    "normalizer": None,
    "pre_tokenizer": {"type": "Whitespace"},
    "post_processor": None,
    "decoder": None,
    "model": {"type": "WordLevel", "vocab": {"?": 0, "a": 1, "b": 2}, "unk_token": "?"},
}
SPECIAL = {"pad_token": "?"}
Module: Any = torch.nn.Module


def tokenizer(folder: Path, **vocabulary: int) -> Any:
    definition = json.loads(json.dumps(TOKENIZER))
    definition["model"]["vocab"].update(vocabulary)
    file = folder / "tokenizer.json"
    file.write_text(json.dumps(definition))
    return transformers.PreTrainedTokenizerFast(tokenizer_file=str(file), **SPECIAL)


def test_two_builds_of_one_model_have_one_fingerprint(
    make_llama: Callable[..., Any], tmp_path: Path
) -> None:
    first = fingerprint_of(make_llama(), tokenizer(tmp_path), block_tokens=16)
    second = fingerprint_of(make_llama(), tokenizer(tmp_path), block_tokens=16)
    assert first == second
    assert first.model == "LlamaForCausalLM"
    assert first.weights_revision.startswith("sha256:")
    assert (first.adapter, first.codec_class, first.layout) == ("none", "lossless", "LKHTD")
    assert (first.layers, first.kv_heads, first.head_size) == (2, 2, 8)
    assert first.block_tokens == 16


def test_one_bit_of_one_weight_changes_the_revision(make_llama: Callable[..., Any]) -> None:
    model, other = make_llama(), make_llama()
    with torch.no_grad():
        weight = other.model.layers[1].mlp.up_proj.weight
        weight.view(torch.int32)[0, 0] ^= 1
    assert weights_checksum(model) != weights_checksum(other)


def test_weights_checksum_follows_later_changes_to_a_weight(make_llama: Callable[..., Any]) -> None:
    model = make_llama()
    before = weights_checksum(model)
    assert weights_checksum(model) == before
    with torch.no_grad():
        model.model.norm.weight.mul_(1.5)
    after = weights_checksum(model)
    assert after != before
    model.model.norm.weight = torch.nn.Parameter(torch.ones(32))
    assert weights_checksum(model) == before


def test_weight_dtype_changes_the_fingerprint(make_llama: Callable[..., Any]) -> None:
    wide = fingerprint_of(make_llama())
    narrow = fingerprint_of(make_llama().to(torch.bfloat16))
    assert wide.kv_dtype == "float32"
    assert narrow.kv_dtype == "bfloat16"
    assert wide.weights_revision != narrow.weights_revision


def test_weights_that_are_not_in_memory_are_rejected(make_llama: Callable[..., Any]) -> None:
    with pytest.raises(FingerprintError, match="not in memory") as caught:
        weights_checksum(make_llama().to("meta"))
    assert caught.value.field == "fingerprint.weights_revision"


def test_revision_is_a_checksum_even_if_the_commit_is_known(make_llama: Callable[..., Any]) -> None:
    """The model may have been trained since it was loaded."""
    model = make_llama()
    model.config._commit_hash = "0123abc"
    assert fingerprint_of(model).weights_revision == weights_checksum(model)
    assert fingerprint_of(model, revision="v2").weights_revision == "v2"
    model.config.quantization_config = {"bits": 4}
    quantized = fingerprint_of(model, revision="v2").weights_revision
    assert quantized.startswith("v2 quantized sha256:")


def test_local_model_is_named_after_its_directory_without_the_path(
    make_llama: Callable[..., Any], tmp_path: Path
) -> None:
    for parent in ("one", "two"):
        make_llama().save_pretrained(tmp_path / parent / "llama-x")
    names = {
        fingerprint_of(
            transformers.AutoModelForCausalLM.from_pretrained(tmp_path / parent / "llama-x").eval()
        )
        for parent in ("one", "two")
    }
    assert len(names) == 1
    assert names.pop().model == "llama-x"
    assert fingerprint_of(make_llama(), name="mine").model == "mine"


def test_rope_settings_change_the_fingerprint(make_llama: Callable[..., Any]) -> None:
    plain = fingerprint_of(make_llama())
    far = fingerprint_of(
        make_llama(rope_parameters={"rope_type": "linear", "factor": 4.0, "rope_theta": 1e4})
    )
    assert plain.rope != far.rope
    assert json.loads(far.rope)["layers"][0]["factor"] == 4.0


def test_old_and_new_rope_config_formats_have_the_same_canonical_text() -> None:
    new = SimpleNamespace(
        rope_parameters={"rope_type": "linear", "rope_theta": 10_000.0, "factor": 2.0},
        max_position_embeddings=64,
    )
    old = SimpleNamespace(
        rope_theta=10_000,
        rope_scaling={"type": "linear", "factor": 2.0},
        max_position_embeddings=64,
    )
    assert rope.canonical_text(new) == rope.canonical_text(old)


def test_long_rope_settings_are_hashed_and_stay_distinct() -> None:
    def text(last: float) -> str:
        factors = [1.0] * 500 + [last]
        return rope.canonical_text(
            SimpleNamespace(rope_theta=1e4, rope_scaling={"type": "longrope", "f": factors})
        )

    assert text(1.0).startswith("sha256:")
    assert text(1.0) == text(1.0)
    assert text(1.0) != text(2.0)


def test_rope_text_is_none_without_a_rotary_embedding() -> None:
    assert rope.canonical_text(SimpleNamespace()) == "none"


def test_tokenizer_checksum_covers_the_vocabulary_but_not_padding_or_truncation(
    tmp_path: Path,
) -> None:
    first, same = tokenizer(tmp_path), tokenizer(tmp_path)
    other = tokenizer(tmp_path, c=3)
    checksum = tokenizer_checksum(first)
    assert checksum == tokenizer_checksum(same)
    assert checksum != tokenizer_checksum(other)
    first(["a", "a b a"], padding=True, truncation=True, max_length=2)
    assert tokenizer_checksum(first) == checksum


def test_slow_tokenizer_checksum_covers_its_vocabulary() -> None:
    def slow(vocabulary: dict[str, int]) -> Any:
        return SimpleNamespace(
            get_vocab=lambda: vocabulary, added_tokens_decoder={0: "?"}, init_kwargs={"unk": "?"}
        )

    assert tokenizer_checksum(slow({"a": 1})) == tokenizer_checksum(slow({"a": 1}))
    assert tokenizer_checksum(slow({"a": 1})) != tokenizer_checksum(slow({"a": 2}))


class FakePeftModel(Module):  # type: ignore[misc]  # torch has no types here
    """A fake of a model with a PEFT adapter."""

    def __init__(self, scale: float) -> None:
        super().__init__()
        self.lora_A = torch.nn.ModuleDict(
            {name: torch.nn.Linear(2, 2, bias=False) for name in ("one", "two")}
        )
        for layer in self.lora_A.values():
            torch.nn.init.constant_(layer.weight, scale)
        self.peft_config = {"one": "LoraConfig(r=2)", "two": "LoraConfig(r=2)"}
        self.active_adapters = ["one"]


def test_adapter_identity_covers_the_active_name_and_weights() -> None:
    model = FakePeftModel(0.5)
    assert active_adapters(model) == ("one",)
    identity = adapter_identity(model)
    assert identity.startswith("one sha256:")
    assert identity == adapter_identity(FakePeftModel(0.5))
    assert identity != adapter_identity(FakePeftModel(0.25))
    model.active_adapters = ["two"]
    assert adapter_identity(model) != identity


def test_disabled_adapter_has_the_identity_none() -> None:
    model = FakePeftModel(0.5)
    model.lora_A.disable_adapters = True
    assert active_adapters(model) == ()
    assert adapter_identity(model) == "none"


@pytest.mark.parametrize(
    "other",
    [
        {"b": torch.zeros(2, 4)},
        {"a": torch.zeros(4, 2)},
        {"a": torch.zeros(2, 8, dtype=torch.float16)},
    ],
    ids=["name", "shape", "type"],
)
def test_weights_checksum_covers_name_shape_and_dtype(other: dict[str, Any]) -> None:
    one = weights_checksum(torch.nn.ParameterDict({"a": torch.zeros(2, 4)}))
    assert one == weights_checksum(torch.nn.ParameterDict({"a": torch.zeros(2, 4)}))
    assert one != weights_checksum(torch.nn.ParameterDict(other))
