"""Goal: each input of the KV changes an engine's identity, and text models keep their namespaces.

Method: a stand-in for vLLM's configuration, in which one thing is changed at a time.
"""

import time
from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.model import identity
from kvorum.client.engines.vllm.provenance.media import processors_identity


def engine_config(directory, fields=None, *, non_causal=False, **options):
    fields = {"hidden_size": 8, "_name_or_path": str(directory)} | (fields or {})
    defaults = {
        "model": str(directory),
        "revision": None,
        "architecture": "LlamaForCausalLM",
        "hf_config": SimpleNamespace(to_dict=lambda: fields, **fields),
        "dtype": "bfloat16",
        "quantization": None,
        "quantization_config": None,
        "disable_sliding_window": False,
        "model_impl": "auto",
        "multimodal_config": None,
        "max_model_len": 4096,
    }
    return SimpleNamespace(
        model_config=SimpleNamespace(**defaults | options),
        cache_config=SimpleNamespace(cache_dtype="auto"),
        attention_config=SimpleNamespace(use_non_causal=non_causal),
        load_config=SimpleNamespace(download_dir=None),
        speculative_config=None,
        instance_id=time.time_ns() + 10**9,
    )


def fingerprint(directory, fields=None, weights="1", release="0.32.0", **options):
    config = engine_config(directory, fields, **options)
    return identity.row_fingerprint(config, {}, "rows", weights, is_portable=False, release=release)


@pytest.mark.parametrize(
    ("fields", "options", "digest"),
    [
        ({}, {}, "29b1a97fe87699f0"),
        ({"quantization_config": {"bits": 4}}, {"quantization": "awq"}, "1d79cd4b76909492"),
    ],
)
def test_a_text_model_has_the_fingerprint_of_release_0_7_0(tmp_path, fields, options, digest):
    for name in ("quant_config.json", "modeling_llama.py", "preprocessor_config.json"):
        (tmp_path / name).write_text("not read")
    assert fingerprint(tmp_path, fields, **options).digest().hex()[:16] == digest


@pytest.mark.parametrize(
    "change",
    [
        {"weights": "2"},
        {"release": "0.31.0"},
        {"fields": {"rope_parameters": {"rope_type": "yarn"}}},
        {"dtype": "float16"},
        {"quantization": "fp8"},
        {"disable_sliding_window": True},
        {"model_impl": "transformers"},
        {"model_class_overrides": {"LlamaForCausalLM": "vllm.other:Llama"}},
        {"non_causal": True},
    ],
    ids=str,
)
def test_each_input_changes_the_fingerprint(tmp_path, change):
    assert fingerprint(tmp_path, **change) != fingerprint(tmp_path)


@pytest.mark.parametrize("is_named", [False, True])
def test_a_separate_file_with_the_quantization_counts(tmp_path, is_named):
    file = tmp_path / ("scales" if is_named else "quantize_config.json")
    fields = {"quantization_config_file": str(file)} if is_named else {}
    found = set()
    for content in ('{"sym": true}', '{"sym": false}'):
        file.write_text(content)
        found.add(fingerprint(tmp_path, fields, quantization="gptq"))
    assert len(found) == 2


def test_processors_are_identified_by_files_that_the_engine_has_read(tmp_path):
    config = engine_config(tmp_path, multimodal_config=object())
    file = tmp_path / "preprocessor_config.json"
    file.write_text('{"image_mean": 0.5}')
    before = processors_identity(config)
    assert processors_identity(config) == before
    file.write_text('{"image_mean": 0.25}')
    assert processors_identity(config) != before
    config.instance_id = 0
    assert processors_identity(config) != processors_identity(config)
