"""Models and engine configurations: each restores exactly, or is refused at startup."""

import re
import shutil
import socket
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from vllm.config import PoolerConfig
from vllm.lora.request import LoRARequest
from vllm.model_executor.models.config import MODELS_CONFIG_MAP, VerifyAndUpdateConfig

from kvorum.client.engines.shared import settings
from kvorum.client.engines.vllm.formats import choice
from kvorum.client.engines.vllm.model.identity import block_tokens_of
from kvorum.client.engines.vllm.worker import worker
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    TooLargeError,
    UnauthenticatedError,
)
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import free_ports
from tests.engines.environments import MODEL
from tests.engines.vllm.engine import start
from tests.engines.vllm.models import FAMILIES, SIZES, save_adapter, save_model, tokens
from tests.engines.vllm.server import read_url
from tests.integration.support.usage import billed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.mark.parametrize(("block_size", "cached"), [(96, 672), (256, 512)])
def test_block_sizes(cluster, llama, block_size, cached):
    with start(llama, cluster, block_size=block_size, enable_prefix_caching=False) as engine:
        engine.assert_restores(tokens(700, "sizes"), cached)


def test_blocks_shrink_to_the_size_limit():
    assert block_tokens_of(16, 2 << 20) == 128  # Llama 3 8B
    assert block_tokens_of(16, 16 * 819_200) == 80  # Llama 2 13B
    with pytest.raises(TooLargeError, match="too large"):
        block_tokens_of(256, 256 * 819_200)


def test_engines_share_exactly_when_weights_and_settings_are_equal(cluster, llama, tmp_path):
    prompt = tokens(300, "identity")

    def cached(model, **arguments):
        with start(model, cluster, **arguments) as engine:
            return engine.generate(prompt).cached_tokens

    assert cached(llama, kv_role="kv_consumer") == 0
    assert cached(llama) == 0
    assert cached(llama, kv_role="kv_producer") == 0
    copy = shutil.copytree(llama, tmp_path / "copy")
    assert cached(copy, max_model_len=1024, kv_cache_memory_bytes=32 << 20) == 256
    assert cached(copy, hf_overrides={"rms_norm_eps": 0.1}) == 0
    assert cached(copy, dtype="float16") == 0
    assert cached(copy, dtype="bfloat16") == 0
    assert cached(save_model(copy, seed=1)) == 0


TWO_RANKS = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}


@pytest.mark.parametrize("kv_heads", [2, 1])
def test_tensor_parallelism(cluster, tmp_path, kv_heads):
    with start(save_model(tmp_path, num_key_value_heads=kv_heads), cluster, **TWO_RANKS) as engine:
        engine.assert_restores(tokens(700, "ranks"), 640)
    assert billed(cluster, engine.client.namespace)[:2] == (1, 640)  # after the ranks have closed


def test_a_producer_saves_a_request_of_one_step(cluster, llama):
    prompt = tokens(300, "producer")
    with start(llama, cluster, kv_role="kv_producer") as engine:
        engine.generate(prompt, max_tokens=1)
        assert engine.client.lookup(prompt).tokens == 256


def test_pipeline_parallelism(cluster, llama):
    # On the CPU, later stages work only after the warm-up that eager mode leaves out.
    arguments = {"distributed_executor_backend": "mp", "enforce_eager": False}
    with start(llama, cluster, pipeline_parallel_size=2, **arguments) as engine:
        engine.assert_restores(tokens(700, "stages"), 640)


def test_latent_attention_is_stored_and_fetched_once_for_all_ranks(cluster, tmp_path, monkeypatch):
    model = save_model(
        tmp_path,
        "deepseek_v2",
        num_key_value_heads=4,
        first_k_dense_replace=2,
        q_lora_rank=None,
        kv_lora_rank=512,
        qk_rope_head_dim=64,
        qk_nope_head_dim=128,
        v_head_dim=128,
        initializer_range=0.05,
    )
    # Most CPUs cannot prefill after a cached prefix, so the connector would bypass this model.
    # They can decode after one, so the prompt has one more token than its hit.
    prompt, obstacle = tokens(257, "latent"), choice.reuse_obstacle
    monkeypatch.setattr(choice, "reuse_obstacle", lambda _: None)
    monkeypatch.setattr(settings, "_EXPORTER", settings._Exporter())
    port, *worker_ports = free_ports(3)
    options = {"metrics_port": port, "transport": "tcp"}  # or each rank would read the arena
    with (
        socket.create_server(("127.0.0.1", port)),  # so that only the workers serve metrics
        start(model, cluster, options, dtype="bfloat16", **TWO_RANKS) as engine,
    ):
        config = engine.core.vllm_config
        assert config.model_config.use_mla
        assert (obstacle(config) is None) == config.cache_config.enable_prefix_caching
        assert engine.client.fingerprint.parts == 1
        engine.assert_restores(prompt, 256, tolerance=0.05)
        pages = "".join(read_url(f"http://127.0.0.1:{at}/metrics") for at in worker_ports)
        fetched = re.findall(r"^kvorum_client_fetched_blocks_total\S* (\S+)", pages, re.MULTILINE)
        assert sum(map(float, fetched)) == 2
        assert not list(Path(worker._SHARED_MEMORY).glob("kvorum-*/*"))


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_adapters_share_by_content(cluster, llama, tmp_path, stored_format):
    prompt = tokens(300, "lora")
    first = LoRARequest("sql", 1, save_adapter(tmp_path / "first", 0))
    renamed = LoRARequest("copy", 2, save_adapter(tmp_path / "copy", 0))
    other = LoRARequest("sql", 3, save_adapter(tmp_path / "other", 1))
    with start(
        llama, cluster, {"format": stored_format}, enable_lora=True, dtype="bfloat16"
    ) as engine:

        def cached(lora):
            return engine.generate(prompt, lora=lora).cached_tokens

        assert [cached(one) for one in (None, first, first, renamed, other)] == [0, 0, 256, 256, 0]
        save_adapter(tmp_path / "first", 2)  # vLLM has evicted id 1, and reads these files
        assert [cached(first), cached(first)] == [0, 256]
        assert cached(LoRARequest("new", 4, first.lora_path)) == 256


@pytest.fixture(scope="module")
def listener(tmp_path_factory):
    """A model that takes audio, and a prompt with a clip in its second block.

    vLLM's image models need torchvision, which does not load beside a CPU build of torch.
    """
    directory = tmp_path_factory.mktemp("audio")
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    markers = ["<|audio_bos|>", "<|AUDIO|>", "<|audio_eos|>"]
    tokenizer.add_tokens(markers, special_tokens=True)
    clip = tokenizer.convert_tokens_to_ids(markers)
    encoder = {"d_model": 64, "encoder_ffn_dim": 64, "encoder_attention_heads": 2}
    config = transformers.Qwen2AudioConfig(
        audio_config=encoder | {"encoder_layers": 1},
        text_config=SIZES | {"model_type": "qwen2", "vocab_size": len(tokenizer)},
        audio_token_index=clip[1],
    )
    torch.manual_seed(0)
    transformers.Qwen2AudioForConditionalGeneration(config).save_pretrained(directory)
    weights = load_file(directory / "model.safetensors")  # rename them as in the published model
    renamed = {name.replace(".model.model.", ".model."): one for name, one in weights.items()}
    save_file(renamed, directory / "renamed")
    (directory / "renamed").replace(directory / "model.safetensors")
    features = transformers.WhisperFeatureExtractor(feature_size=128)
    transformers.Qwen2AudioProcessor(features, tokenizer).save_pretrained(directory)
    return directory, [100] * 150 + clip + [200] * 200


def audio(seed):
    samples = np.random.default_rng(seed).normal(size=32_000).astype(np.float32)
    return {"multi_modal_data": {"audio": (samples, 16_000)}}


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_other_media_share_only_the_blocks_before_them(cluster, listener, stored_format):
    model, prompt = listener
    with start(model, cluster, {"format": stored_format}, skip_tokenizer_init=False) as engine:
        engine.assert_restores(prompt, 384, **audio(1))
        other = engine.generate(prompt, **audio(2))
        assert other.cached_tokens == 128
        other.assert_equals(engine.recompute(prompt, **audio(2)))


def test_media_are_shared_by_content_and_not_by_their_identifier(cluster, listener):
    model, prompt = listener
    arguments = {"enable_prefix_caching": False, "mm_processor_cache_gb": 0}
    with start(model, cluster, skip_tokenizer_init=False, **arguments) as engine:
        prompt, named = [300, *prompt], {"multi_modal_uuids": {"audio": ["clip"]}}
        engine.assert_restores(prompt, 384, **audio(1))  # vLLM only numbers these
        assert engine.generate(prompt, **audio(1), **named).cached_tokens == 384
        assert engine.generate(prompt, **audio(2), **named).cached_tokens == 0


def test_prompt_embeddings_bypass_the_cache(cluster, llama):
    with start(llama, cluster, enable_prompt_embeds=True) as engine:
        engine.llm.generate({"prompt_embeds": torch.randn(300, 128)}, use_tqdm=False)
        engine.settle()
        assert engine.client.stats.lookup_tokens == 0


@pytest.mark.parametrize(
    ("kind", "options", "arguments", "reason"),
    [
        ("mamba", {}, {}, "does not support prefix caching"),
        ("mistral", {"format": "blocks"}, {}, "one group of full attention"),
        (
            "nemotron_h",
            {},
            {"enable_prefix_caching": False},
            "needs --enable-prefix-caching",
        ),
    ],
)
def test_models_that_no_format_serves_are_refused(
    cluster, tmp_path, kind, options, arguments, reason
):
    configs = {"mamba": {"state_size": 16}, "mistral": {"sliding_window": 64}}
    config = configs.get(kind) or FAMILIES[kind].config
    with (
        pytest.raises(InvalidArgumentError, match=f"Kvorum cannot cache this model: .*{reason}"),
        start(save_model(tmp_path, kind, **config), cluster, options, **arguments),
    ):
        pass


@pytest.mark.parametrize(("pooling", "cached"), [("MEAN", 0), ("CLS", 0), ("LAST", 512)])
def test_pooling_uses_the_cache_only_if_vllm_would(cluster, llama, pooling, cached):
    request = {"prompt_token_ids": tokens(600, pooling)}
    arguments = {
        "runner": "pooling",
        "skip_tokenizer_init": False,
        "tokenizer": MODEL,
        "convert": "embed",
        "pooler_config": PoolerConfig(seq_pooling_type=pooling),
    }
    with start(llama, cluster, **arguments) as engine:
        outputs = []
        for _ in range(2):
            engine.forget()
            outputs += engine.llm.embed(request, use_tqdm=False)
            engine.settle()
    assert [output.num_cached_tokens for output in outputs] == [0, cached]
    assert outputs[1].outputs.embedding == pytest.approx(outputs[0].outputs.embedding, abs=1e-4)


def test_a_model_for_which_vllm_turns_prefix_caching_off_bypasses_the_cache(
    cluster, llama, monkeypatch
):
    class Hook(VerifyAndUpdateConfig):
        @staticmethod
        def verify_and_update_config(vllm_config):
            vllm_config.cache_config.enable_prefix_caching = False

    monkeypatch.setitem(MODELS_CONFIG_MAP, "LlamaForCausalLM", Hook)
    with start(llama, cluster) as engine:
        engine.assert_restores(tokens(300, "hook"), 0)


@pytest.mark.parametrize(
    ("options", "arguments", "error", "message"),
    [
        ({"endpont": "x"}, {}, InvalidArgumentError, "option 'endpont'.*did you mean endpoints"),
        ({"memory_bytes": "1MiB"}, {"block_size": 1024}, InvalidArgumentError, "at least 2097152"),
        ({"format": "blocks", "canonical_layout": True}, {}, InvalidArgumentError, "auto or rows"),
        ({"format": "rwos"}, {}, InvalidArgumentError, "one of auto, blocks, rows"),
        ({"route": "tier"}, {}, InvalidArgumentError, "option 'route'"),
        ({"cpu_bytes_to_use": "1GiB"}, {}, InvalidArgumentError, "option 'cpu_bytes_to_use'"),
        (
            {"format": "rows", "memory_bytes": "1MiB"},
            {"block_size": 1024},
            InvalidArgumentError,
            "at least 2097152",
        ),
        ({}, {"load_format": "dummy"}, FingerprintError, "weights_revision"),
    ],
)
def test_bad_options_stop_the_start(cluster, llama, options, arguments, error, message):
    with pytest.raises(error, match=message), start(llama, cluster, options, **arguments):
        pass


def test_a_wrong_token_stops_the_start_and_a_dead_cluster_does_not(llama, tmp_path):
    token = tmp_path / "token"
    with LocalCluster(LocalSettings(zones=1, tenants={"team": "t" * 32})) as cluster:
        token.write_text("w" * 32)
        with pytest.raises(UnauthenticatedError), start(llama, cluster, {"token_file": str(token)}):
            pass
        token.write_text("t" * 32)
        with start(llama, cluster, {"token_file": str(token)}) as engine:
            hits = [engine.generate(tokens(300, "token")).cached_tokens for _ in range(2)]
            assert hits == [0, 256]
        cluster.process(cluster.members[0].name).kill()
        with start(llama, cluster, {"token_file": str(token)}) as engine:
            assert len(engine.generate(tokens(100, "dead")).token_ids) == 6
