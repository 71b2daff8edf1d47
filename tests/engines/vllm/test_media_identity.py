"""Options that change the KV of media separate engines, and the others change no key."""

from types import SimpleNamespace

import pytest

pytest.importorskip("vllm")

import torch
from vllm.config import MultiModalConfig
from vllm.multimodal.inputs import (
    MultiModalBatchedField,
    MultiModalFeatureSpec,
    MultiModalFieldElem,
    MultiModalKwargsItem,
    PlaceholderRange,
)

from kvorum.client.engines.vllm.model import identity
from kvorum.client.engines.vllm.provenance.origins import UNKNOWN
from kvorum.client.engines.vllm.provenance.request_keys import request_keys


def config_of(directory="/nonexistent", **options):
    model = SimpleNamespace(
        architecture="model",
        model=str(directory),
        revision=None,
        hf_config=SimpleNamespace(to_dict=dict),
        multimodal_config=MultiModalConfig(**options),
        max_model_len=4096,
        **dict.fromkeys(identity._MODEL_OPTIONS),
    )
    cache = SimpleNamespace(cache_dtype="auto", enable_prefix_caching=True)
    return SimpleNamespace(
        model_config=model,
        instance_id="",
        cache_config=cache,
        speculative_config=None,
        lora_config=None,
        attention_config=SimpleNamespace(use_non_causal=False),
    )


def fingerprint(**options):
    return identity.row_fingerprint(config_of(**options), {}, "rows", "weights", is_portable=False)


def media_hash(**options):
    video = SimpleNamespace(identifier="video", mm_position=SimpleNamespace(offset=0, length=9))
    request = SimpleNamespace(
        prompt_embeds=None, resumable=False, cache_salt=None, mm_features=[video]
    )
    keys = request_keys(config_of(**options), trusts_media_ids=True)
    return keys.extras(request, "", keys.identify_media([video])).media[0]


def content_of(tensor, name="pixel_values", **options):
    data = MultiModalKwargsItem({name: MultiModalFieldElem(tensor, MultiModalBatchedField())})
    item = MultiModalFeatureSpec(data, "image", "uuid", PlaceholderRange(0, 9))
    (content,) = request_keys(config_of(**options)).identify_media([item])
    return content


def test_an_item_is_identified_by_its_tensors():
    pixels = torch.arange(6, dtype=torch.bfloat16).reshape(2, 3)
    others = [pixels + 1, pixels.T, pixels.reshape(3, 2), pixels.float(), [pixels], pixels[0, 0]]
    others += [pixels[:, 0], pixels[:0]]
    contents = {content_of(tensor) for tensor in [pixels, *others]}
    assert len(contents - {UNKNOWN}) == 1 + len(others)
    assert content_of(pixels.T) == content_of(pixels.T.contiguous())
    assert content_of(None) == content_of(7, "address") == UNKNOWN


def test_the_processors_files_separate_media_within_a_namespace(tmp_path):
    def identities(mean):
        (tmp_path / "preprocessor_config.json").write_text(f'{{"image_mean": {mean}}}')
        return media_hash(directory=tmp_path), content_of(torch.ones(2), directory=tmp_path)

    assert len({*identities(0.5), *identities(0.25), *identities(0.5)}) == 4
    assert fingerprint(directory=tmp_path) == fingerprint()


def test_defaults_add_nothing():
    assert not identity._encoder_settings(MultiModalConfig(video_pruning_rate=0.5))
    assert media_hash(media_io_kwargs={"video": {}}) == media_hash()


def test_the_pruning_method_counts_only_if_videos_are_pruned():
    method, rate = {"video_pruning_method": "vidcom2"}, {"video_pruning_rate": 0.5}
    assert fingerprint(**method) == fingerprint()
    assert fingerprint(**method, **rate) != fingerprint(**rate)


def test_an_fp8_encoder_is_identified_by_the_content_of_its_scales(tmp_path):
    def scaled(name, content):
        path = tmp_path / name
        path.write_text(content)
        return fingerprint(mm_encoder_attn_dtype="fp8", mm_encoder_fp8_scale_path=str(path))

    assert fingerprint() != fingerprint(mm_encoder_attn_dtype="fp8") != scaled("a", "1")
    assert scaled("a", "1") == scaled("b", "1") != scaled("b", "2")


def test_decoding_options_separate_media_within_a_namespace(monkeypatch):
    options, default = {"media_io_kwargs": {"video": {"fps": 1}}}, media_hash()
    assert fingerprint(**options) == fingerprint()
    assert media_hash(**options) != default
    monkeypatch.setattr("vllm.envs.VLLM_VIDEO_LOADER_BACKEND", "other")
    assert media_hash() != default
