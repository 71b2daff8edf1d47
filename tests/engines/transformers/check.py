"""SmolLM2 in float32 with a plain `model.generate`, three zones and default settings."""

import itertools
import statistics
import time
from typing import NamedTuple

import torch
import transformers

from kvorum.client.engines.transformers import KvorumCache
from kvorum.client.engines.transformers.kv_cache import cache_argument
from kvorum.core.limits import BLOCK_TOKENS_DEFAULT
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import MODEL
from tests.engines.prompts import KINDS, prompt
from tests.engines.report import Report

QUESTION_TOKENS = 12
NEW_TOKENS = 8
ATTEMPTS = 3
"""A lookup may exceed its default budget on a busy machine, which is a miss and not a failure."""


class Result(NamedTuple):
    tokens: list[int]
    cached_tokens: int
    ttft_s: float
    total_s: float


class Worker:
    """Generates with a connection of its own, or without Kvorum if it has no endpoints."""

    def __init__(self, model, endpoints=None, **options):
        self.model, self.endpoints, self.options = model, endpoints, options
        if endpoints:
            KvorumCache(model, endpoints, **options)  # connects, outside of any measurement

    def generate(self, tokens):
        def note_time(_ids, scores):
            times.append(time.perf_counter())
            return scores

        ids, times, started = torch.tensor([tokens]), [], time.perf_counter()
        cache = KvorumCache(self.model, self.endpoints, **self.options) if self.endpoints else None
        output = self.model.generate(
            input_ids=ids,
            attention_mask=torch.ones_like(ids),
            max_new_tokens=NEW_TOKENS,
            do_sample=False,
            logits_processor=[note_time],
            **({} if cache is None else {cache_argument(self.model): cache}),
        )
        total_s = time.perf_counter() - started
        if cache is not None:
            cache.flush()
        cached_tokens = 0 if cache is None else cache.cached_tokens
        return Result(output[0].tolist(), cached_tokens, times[0] - started, total_s)

    def hit(self, tokens):
        """Return the first result that restored every full block, or else the last one."""
        for _ in range(ATTEMPTS):
            if (result := self.generate(tokens)).cached_tokens == stored_tokens(tokens):
                break
        return result


class Trial(NamedTuple):
    """One prompt without Kvorum, on a miss, and on a hit in another zone."""

    prompt: list[int]
    plain: Result
    miss: Result
    hit: Result


def stored_tokens(tokens):
    return len(tokens) - len(tokens) % BLOCK_TOKENS_DEFAULT


def ratio(trials, numerator, denominator):
    return round(statistics.median(numerator(one) / denominator(one) for one in trials), 3)


def run():
    # One core is for the cluster.
    torch.set_num_threads(1)
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).eval()
    with LocalCluster(LocalSettings(zones=3, memory_bytes=1 << 30)) as cluster:
        plain = Worker(model)
        writer, reader = (Worker(model, cluster.endpoints, zone=zone) for zone in "ab")
        seeds = itertools.count()

        def trial(kind, length):
            seed = next(seeds)
            tokens = prompt(kind, length + QUESTION_TOKENS, seed)
            order = (plain, writer) if seed % 2 else (writer, plain)
            cold = {worker: worker.generate(tokens) for worker in order}
            return Trial(tokens, cold[plain], cold[writer], reader.hit(tokens))

        short = [trial(kind, 256) for kind in KINDS]
        medium = [trial(kind, 1024) for kind in KINDS * 2]
        long = [trial("en", 6144)]
        cluster.kill_zone("b")
        without_zone = [reader.hit(one.prompt) for one in short]
        for zone in "ac":
            cluster.kill_zone(zone)
        without_cluster = [reader.generate(one.prompt) for one in short]
        KvorumCache.disconnect(model)

    trials, expected = short + medium + long, [one.plain.tokens for one in short]
    identical = all(one.plain.tokens == one.miss.tokens == one.hit.tokens for one in trials)
    for results in (without_zone, without_cluster):
        identical &= [one.tokens for one in results] == expected
    checks = {
        "fresh_prompts_miss": not any(one.miss.cached_tokens for one in trials),
        "all_blocks_restored": all(
            one.hit.cached_tokens == stored_tokens(one.prompt) for one in trials
        ),
        "hits_without_a_zone": all(one.cached_tokens for one in without_zone),
        "misses_without_the_cluster": not any(one.cached_tokens for one in without_cluster),
    }
    speedup = (lambda one: one.plain.ttft_s, lambda one: one.hit.ttft_s)
    return Report(
        engine="transformers",
        version=transformers.__version__,
        passed=identical and all(checks.values()),
        outputs_identical=identical,
        ttft_ratio_p50=ratio(medium, *speedup),
        overhead_no_reuse=ratio(
            medium, lambda one: one.miss.total_s, lambda one: one.plain.total_s
        ),
        skipped=["GPU: the model runs on the CPU"],
        details={
            **checks,
            "prompts": len(trials),
            "ttft_ratio_6k": ratio(long, *speedup),
            "ttft_overhead_no_reuse": ratio(
                medium, lambda one: one.miss.ttft_s, lambda one: one.plain.ttft_s
            ),
            "ttft_cold_s": round(statistics.median(one.plain.ttft_s for one in medium), 3),
            "ttft_cached_s": round(statistics.median(one.hit.ttft_s for one in medium), 3),
        },
    )
