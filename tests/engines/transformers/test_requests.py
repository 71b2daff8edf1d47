"""Prompt formats, options, attention variants and long prompts, against uncached logits."""

import pytest

from kvorum.client import Client, StoredBlock, StoreOutcome, StoreResult
from kvorum.core.errors import OverloadedError
from tests.engines.transformers.tiny import make_model, make_prompt, reused, torch, transformers
from tests.integration.support.supply import supplied

pytestmark = [pytest.mark.engine, pytest.mark.slow]

BLOCK_BYTES = 16 * 3 * 2 * 2 * 16 * 4


@pytest.fixture
def tokenizer():
    vocabulary = {chr(33 + index): index for index in range(512)}
    return transformers.GPT2Tokenizer(vocabulary, [], pad_token="!", padding_side="left")  # noqa: S106


@pytest.mark.parametrize("tensors", [None, "pt", "np"])
def test_tokenizer_output_is_a_prompt(serve, tokenizer, tensors):
    generator, text = serve(make_model(), tokenizer=tokenizer), "abcd" * 10
    reused(generator, text)
    encoding = tokenizer(
        [text], return_tensors=tensors, return_token_type_ids=True, return_offsets_mapping=True
    )
    assert reused(generator, encoding) == reused(generator, encoding.input_ids) == 32
    padded = tokenizer(text, return_tensors=tensors, padding="max_length", max_length=50)
    assert reused(generator, padded) == reused(generator, padded.input_ids) == 0


def test_stop_strings_end_generation_and_blocks_are_stored(serve, tokenizer):
    generator = serve(make_model(), tokenizer=tokenizer)
    options = {"max_new_tokens": 6, "prefix_allowed_tokens_fn": lambda *_: tokenizer.encode("z")}
    result = generator.generate("abcd" * 10, stop_strings=["zz"], **options)
    assert (result.text, result.store_queued) == ("zz", 2)


def test_the_status_shows_the_restored_tokens_and_all_prompts(serve, cluster, capsys):
    generator, before = serve(make_model()), supplied(cluster, capsys)
    assert [reused(generator) for _ in range(2)] == [0, 32]
    grown = supplied(cluster, capsys, prompt_tokens=before["prompt_tokens"] + 80) - before
    assert grown == {"tokens": 32, "memory_tokens": 32, "prompt_tokens": 80}


def test_cache_salt_separates_keys(serve):
    generator = serve(make_model())
    assert [reused(generator, cache_salt=salt) for salt in ("a", "b", None, "a")] == [0, 0, 0, 32]
    extras = generator.key_extras(cache_salt="a")
    assert generator._connector.client.delete(make_prompt(40), extras=extras) == 2


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"position_ids": torch.arange(40)[None] * 2}, 0),
        ({"generation_config": transformers.GenerationConfig(guidance_scale=2.0)}, 0),
        ({"generation_config": transformers.GenerationConfig(use_cache=False)}, 32),
        ({"repetition_penalty": 1.2, "output_hidden_states": True}, 32),
    ],
)
def test_only_known_options_use_the_cache(serve, options, expected):
    generator = serve(make_model())
    reused(generator)
    assert reused(generator, **options) == expected
    assert reused(generator) == 32


def test_images_bypass_and_leave_no_position_offset(serve):
    rope = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 3, 3]}
    text = make_model(kind="qwen2").config.to_dict() | {"rope_parameters": rope}
    del text["model_type"]
    vision = {"depth": 1, "embed_dim": 16, "hidden_size": 64, "num_heads": 2, "patch_size": 2}
    config = transformers.Qwen2VLConfig(text_config=text, vision_config=vision, image_token_id=9)
    generator = serve(transformers.Qwen2VLForConditionalGeneration(config).eval())
    reused(generator)
    ids = torch.tensor([[1] + [9] * 16 + [2] * 23])
    inputs = {"input_ids": ids, "mm_token_type_ids": (ids == 9).int()}
    inputs["image_grid_thw"] = torch.tensor([[1, 8, 8]])
    for pixels in torch.randn(2, 64, 24):
        assert reused(generator, inputs | {"pixel_values": pixels}) == 0
    assert reused(generator) == 32


@pytest.mark.parametrize("kind", ["mistral", "gemma2", "gemma3_text"])
@pytest.mark.parametrize(("length", "expected"), [(44, 32), (48, 47), (49, 0)])
def test_sliding_window_prompt_is_cached_even_if_the_answer_exceeds_the_window(
    serve, kind, length, expected
):
    generator = serve(make_model(kind=kind, sliding_window=48, head_dim=16))
    hits = [reused(generator, make_prompt(length), max_new_tokens=8) for _ in range(2)]
    assert hits == [0, expected]


@pytest.mark.parametrize(
    "fields", [{"multi_query": True}, {"new_decoder_architecture": True, "num_kv_heads": 2}]
)
def test_multi_query_attention_is_cached(serve, fields):
    generator = serve(make_model(kind="falcon", num_key_value_heads=None, **fields))
    assert [reused(generator), reused(generator)] == [0, 32]


@pytest.mark.parametrize(("refuse", "windows", "blocks"), [(None, [2, 5, 8], 10), (5, [2, 5], 5)])
def test_windows_are_stored_in_order_until_one_is_refused(
    serve, monkeypatch, caplog, refuse, windows, blocks
):
    def store(client, tokens, kv, *, first_block, **options):
        sent.append(first_block)
        assert kv.nbytes <= 3 * BLOCK_BYTES
        if first_block == refuse:
            return StoreResult(
                (StoredBlock(refuse, StoreOutcome.REFUSED, OverloadedError("full")),)
            )
        return real_store(client, tokens, kv, first_block=first_block, **options)

    generator, sent, real_store = serve(make_model()), [], Client.store
    reused(generator)
    monkeypatch.setattr(
        "kvorum.client.engines.transformers.model_connector._WINDOW_BYTES", 3 * BLOCK_BYTES
    )
    monkeypatch.setattr(Client, "store", store)
    reused(generator, make_prompt(165))
    assert sent == windows
    assert ("store refused: blocks=5 of 8" in caplog.text) == bool(refuse)
    assert reused(generator, make_prompt(165)) == blocks * 16


def test_prompt_larger_than_the_queue_keeps_its_beginning(serve, caplog):
    generator = serve(make_model(), store_bytes_max=4 * BLOCK_BYTES + 1)
    assert [reused(generator, make_prompt(165)) for _ in range(4)] == [0, 64, 128, 160]
    assert "store dropped: blocks=6" in caplog.text


@pytest.mark.parametrize(("is_decoder", "expected"), [(True, 32), (False, 0)])
def test_bidirectional_attention_bypasses_the_cache(serve, is_decoder, expected):
    generator = serve(make_model(kind="bert", is_decoder=is_decoder))
    assert [reused(generator), reused(generator)] == [0, expected]
