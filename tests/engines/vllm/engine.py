"""Real vLLM engines in the test process, on small random models."""

import contextlib
import gc
import random
from typing import NamedTuple

import numpy as np
import pytest
import torch
import transformers
from vllm import LLM, SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed import cleanup_dist_env_and_memory
from vllm.distributed.kv_transfer import ensure_kv_transfer_shutdown

from tests.engines.vllm.server import kvorum_config
from tests.integration.support.usage import billed, flush

VOCABULARY = 512
SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 4096,
    "initializer_range": 0.15,  # large enough that any wrong page changes the output
}


def save_model(directory, kind="llama", *, seed=0, **config):
    torch.manual_seed(seed)
    config = transformers.AutoConfig.for_model(kind, **(SIZES | config))
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    return directory


def tokens(count, seed):
    return random.Random(seed).choices(range(8, VOCABULARY), k=count)


class Output(NamedTuple):
    token_ids: list[int]
    logprobs: list[float]
    cached_tokens: int

    def assert_equals(self, other, tolerance=2e-3):
        assert self.token_ids == other.token_ids
        assert self.logprobs == pytest.approx(other.logprobs, abs=tolerance)


def sampling(max_tokens=6, **options):
    return SamplingParams(
        temperature=0, max_tokens=max_tokens, ignore_eos=True, logprobs=0, **options
    )


class Engine:
    def __init__(self, llm, cluster):
        self.cluster = cluster
        self.llm = llm
        self.core = llm.llm_engine.engine_core.engine_core
        self.scheduler = self.core.scheduler.connector._scheduler
        self.client = self.scheduler.client

    def generate_all(self, prompts, max_tokens=6, lora=None, **fields):
        requests = [{"prompt_token_ids": prompt, **fields} for prompt in prompts]
        results = self.llm.generate(
            requests, sampling(max_tokens), lora_request=lora, use_tqdm=False
        )
        self.settle()
        return [
            Output(
                list(result.outputs[0].token_ids),
                [next(iter(step.values())).logprob for step in result.outputs[0].logprobs],
                result.num_cached_tokens,
            )
            for result in results
        ]

    def generate(self, prompt, **options):
        """Generate with an empty local cache, so that any cached token comes from Kvorum."""
        assert self.llm.reset_prefix_cache()
        return self.generate_all([prompt], **options)[0]

    def recompute(self, prompt, **options):
        output = self.generate(prompt, cache_salt=random.randbytes(8).hex(), **options)
        assert output.cached_tokens == 0
        return output

    def settle(self):
        """Step as a server does while it has work, then check that nothing is held."""
        while self.core.scheduler.has_requests():
            self.llm.llm_engine.step()
        pool = self.core.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1
        assert self.scheduler._states == self.scheduler._timings == {}

    def billed(self):
        """Return the requests, tokens and cost that the cluster has recorded for the namespace."""
        flush(self.client)
        requests, cached, _, cost = billed(self.cluster, self.client.namespace)
        return np.array([requests, cached, cost])

    def assert_restores(self, prompt, cached_tokens, tolerance=2e-3, **options):
        before = self.billed()
        cold = self.generate(prompt, **options)
        warm = self.generate(prompt, **options)
        assert (cold.cached_tokens, warm.cached_tokens) == (0, cached_tokens)
        warm.assert_equals(cold, tolerance)
        assert list(self.billed() - before)[:2] == [bool(cached_tokens), cached_tokens]


@contextlib.contextmanager
def start(model, cluster, options=None, kv_role="kv_both", **arguments):
    # On models this small, recomputing may well be faster than fetching.
    options = {"endpoints": cluster.endpoints[0], "break_even": False} | (options or {})
    defaults = {
        "dtype": "float32",
        "enforce_eager": True,
        "skip_tokenizer_init": True,
        "max_model_len": 2048,
        "kv_cache_memory_bytes": 64 << 20,
        "kv_transfer_config": KVTransferConfig(**kvorum_config(**options) | {"kv_role": kv_role}),
    }
    llm = None
    try:
        llm = LLM(str(model), **(defaults | arguments))
        yield Engine(llm, cluster)
    finally:
        if llm is not None:
            llm.llm_engine.engine_core.shutdown()
        del llm
        ensure_kv_transfer_shutdown()
        cleanup_dist_env_and_memory()
        gc.collect()
