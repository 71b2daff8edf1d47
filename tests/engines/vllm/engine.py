"""Real vLLM engines in the test process, on small random models."""

import contextlib
import gc
import secrets
from collections import Counter
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils._pytree import tree_leaves
from vllm import LLM, SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed import cleanup_dist_env_and_memory
from vllm.distributed.kv_transfer import ensure_kv_transfer_shutdown
from vllm.platforms.cpu import CpuPlatform

from kvorum.client import Client
from kvorum.client.engines.shared.break_even import BreakEven
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.client.engines.vllm.worker import stored
from kvorum.client.lowlevel.in_place import InPlaceReads
from kvorum.core.checksum import crc32c
from tests.engines.vllm.models import save_model, tokens
from tests.engines.vllm.server import plugin_config
from tests.integration.support.usage import billed, flush

__all__ = ["Engine", "intercept", "metric", "sampling", "save_model", "start", "tokens"]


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


class FixedFetchTime(BreakEven):
    """Ignores the measured time of a fetch: models this small may well recompute faster."""

    def __init__(self, fetch_s=0.0):
        super().__init__()
        self._fetch_s = fetch_s

    def observe_fetch(self, tokens, _seconds):
        super().observe_fetch(tokens, self._fetch_s)


class Engine:
    def __init__(self, llm, cluster):
        self.cluster = cluster
        self.llm = llm
        self.core = llm.llm_engine.engine_core.engine_core
        outermost = self.core.scheduler.connector
        connectors = getattr(outermost, "sub_connectors", [outermost])
        (self.connector,) = (one for one in connectors if hasattr(one, "_options"))
        while self.connector._scheduler is None:  # in a MultiConnector
            llm.llm_engine.step()
        self.scheduler = self.connector._scheduler
        self.scheduler.load_policy.break_even = FixedFetchTime()
        self.client = self.scheduler.client
        self.format = "rows" if self.connector._has_rows else "blocks"

    def submit(self, prompt, **options):
        request = {"prompt_token_ids": prompt}
        return self.llm.llm_engine.add_request(f"test-{id(prompt)}", request, sampling(**options))

    def step_until(self, condition):
        while not condition():
            self.llm.llm_engine.step()

    def forget(self):
        """Empty vLLM's prefix cache."""
        assert self.llm.reset_prefix_cache()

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
        """Generate with an empty prefix cache, so that any cached token comes from Kvorum."""
        self.forget()
        return self.generate_all([prompt], **options)[0]

    def recompute(self, prompt, **options):
        output = self.generate(prompt, cache_salt=secrets.token_hex(8), **options)
        assert output.cached_tokens == 0
        return output

    def settle(self):
        """Step as a server does while it has work, then check that nothing is held."""
        while self.core.scheduler.has_requests():
            self.llm.llm_engine.step()
        pool = self.core.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == pool.num_gpu_blocks - 1
        assert self.scheduler.states == self.scheduler.meter._timings == {}

    def billed(self):
        """Return the requests, tokens and cost that the cluster has recorded for the namespace."""
        flush(self.client)
        requests, cached, _, cost = billed(self.cluster, self.client.namespace)
        return np.array([requests, cached, cost])

    def overwrite_pages(self):
        """Destroy vLLM's KV, so that a load which writes nothing gives another answer."""

        def overwrite(worker):  # each rank may have its own process
            layers = worker.vllm_config.compilation_config.static_forward_context.values()
            tensors = [layer.kv_cache for layer in layers if hasattr(layer, "kv_cache")]
            with torch.inference_mode():
                for tensor in tree_leaves(tensors):  # a recurrent layer has several
                    tensor.zero_()
            return len(tensors)

        self.forget()
        assert all(self.llm.collective_rpc(overwrite))

    def assert_restores(self, prompt, cached_tokens, tolerance=2e-3, **options):
        before = self.billed()
        cold = self.generate(prompt, **options)
        self.overwrite_pages()
        warm = self.generate(prompt, **options)
        assert (cold.cached_tokens, warm.cached_tokens) == (0, cached_tokens)
        warm.assert_equals(cold, tolerance)
        assert list(self.billed() - before)[:2] == [bool(cached_tokens), cached_tokens]


def metric(name, **labels):
    samples = (one for family in process_metrics().collect() for one in family.samples)
    return sum(x.value for x in samples if x.name == name and labels.items() <= x.labels.items())


@contextlib.contextmanager
def unloaded():
    """Yield a dict that receives the tokens that were found but not loaded, by reason."""

    def read():
        (family,) = (one for one in process_metrics().collect() if "unloaded_tokens" in one.name)
        return Counter({sample.labels["reason"]: sample.value for sample in family.samples})

    before, counts = read(), {}
    yield counts
    counts.update(read() - before)


def intercept(monkeypatch, method, before, cls=Client):
    """Call `before` with the arguments of each call of a method, or of each read for "load"."""
    if method == "load":  # every load starts there, unless it is of whole rows
        cls, method = InPlaceReads, "read"
    original = getattr(cls, method)

    def call(instance, *args, **kwargs):
        before(*args, **kwargs)
        return original(instance, *args, **kwargs)

    monkeypatch.setattr(cls, method, call)


def intercept_stores(monkeypatch, before):
    """Call `before` with the `Segment` and the blocks of each store, in either format."""
    intercept(monkeypatch, "store", lambda own, _, blocks, __: before(own.segment, blocks), stored)


def change_block(blocks, position, change):
    """Change a block's values as if the device had computed them, so that its checksum matches."""
    change(np.frombuffer(blocks[position], np.float32))
    blocks._checksums[position] = crc32c(blocks[position])


def _scheduling(is_asynchronous):
    """Override the CPU platform, which turns off asynchronous scheduling, the default on a GPU."""
    original = CpuPlatform.check_and_update_config

    def update(config):
        original(config)
        config.scheduler_config.async_scheduling = is_asynchronous

    return mock.patch.object(CpuPlatform, "check_and_update_config", staticmethod(update))


@contextlib.contextmanager
def start(model, cluster, options=None, kv_role="kv_both", **arguments):
    options = {"endpoints": cluster.endpoints[0]} | (options or {})
    transfer = KVTransferConfig(**plugin_config(**options) | {"kv_role": kv_role})
    with plain_llm(model, **{"kv_transfer_config": transfer} | arguments) as llm:
        yield Engine(llm, cluster)


@contextlib.contextmanager
def plain_llm(model, *, asynchronous=False, **arguments):
    defaults = {
        "dtype": "float32",
        "enforce_eager": True,
        "skip_tokenizer_init": True,
        "max_model_len": 2048,
        "kv_cache_memory_bytes": 64 << 20,
    }
    llm = None
    try:
        with _scheduling(asynchronous):
            llm = LLM(str(model), **(defaults | arguments))
        assert (
            type(llm.llm_engine.engine_core.engine_core.scheduler).__name__ == "AsyncScheduler"
        ) == asynchronous
        yield llm
    finally:
        if llm is not None:
            llm.llm_engine.engine_core.shutdown()
        del llm
        ensure_kv_transfer_shutdown()
        cleanup_dist_env_and_memory()
        gc.collect()
