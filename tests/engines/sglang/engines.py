"""Three real SGLang engines in turn share the KV of a small random Llama through Kvorum.

`python -m tests.engines.sglang.engines ENDPOINTS` prints a JSON object of checks as its last line.
The first engine stores. The second restores, and then has its weights updated. The third has the
original weights, and must find the first one's pages and none from after the update.
"""

import json
import math
import os
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from kvorum.core import limits
from kvorum.tools.local.ports import free_ports
from tests.engines.sglang import cpu
from tests.engines.vllm.models import save_model, tokens
from tests.integration.support.settling import eventually

PROMPT, LATER_PROMPT = tokens(700, "before the update"), tokens(700, "after the update")
FROM_KVORUM = {"device": 0, "host": 0, "storage": 640, "storage_backend": "KvorumStorage"}
"""SGLang's account of a hit of all full pages."""


class Output(NamedTuple):
    token_ids: list[int]
    logprobs: list[float]
    cached: dict | None

    def equals(self, other):
        return self.token_ids == other.token_ids and math.dist(self.logprobs, other.logprobs) < 1e-3


def backend(endpoints, **options):
    from tests.engines.sglang.hicache import EXTRA_CONFIG  # noqa: PLC0415  # it imports SGLang

    return json.dumps(EXTRA_CONFIG | {"endpoints": endpoints, **options})


def start(engine_class, model, endpoints, **arguments):
    """Start an engine; without endpoints, it has no storage backend."""
    if endpoints:
        arguments["hicache_storage_backend"] = "dynamic"
        arguments["hicache_storage_backend_extra_config"] = backend(endpoints)
    (port,) = free_ports(1)
    # A file, because torch's TCP store listens on every interface.
    os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = (
        model.parent / f"store-{port}"
    ).as_uri()
    return engine_class(
        model_path=str(model),
        dtype="float32",
        skip_tokenizer_init=True,
        max_total_tokens=4096,
        nccl_port=port,
        page_size=64,
        enable_hierarchical_cache=True,
        hicache_storage_prefetch_policy="wait_complete",
        **cpu.ARGUMENTS,
        **arguments,
    )


def generate(engine, prompt, **options):
    """Generate, and then empty SGLang's own caches, which succeeds once their writes have ended."""
    sampling = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}
    result = engine.generate(
        input_ids=prompt, sampling_params=sampling, return_logprob=True, **options
    )
    eventually(lambda: engine.flush_cache().success, "SGLang is idle", deadline_s=120)
    details = result["meta_info"]
    logprobs = [logprob for logprob, *_ in details["output_token_logprobs"]]
    return Output(result["output_ids"], logprobs, details.get("cached_tokens_details"))


def main(endpoints):
    limits.LOOKUP_BUDGET_S_DEFAULT = limits.LOOKUP_BUDGET_S_CAP = 30.0  # a busy machine is no miss
    with tempfile.TemporaryDirectory() as name:
        model, updated = (save_model(Path(name, str(seed)), seed=seed) for seed in range(2))
        engine_class = cpu.engine_class()
        with start(engine_class, model, endpoints) as engine:
            cold = generate(engine, PROMPT)
        with start(engine_class, model, endpoints) as engine:
            warm = generate(engine, PROMPT)
            is_updated, *_ = engine.update_weights_from_disk(str(updated))
            bypassed = generate(engine, PROMPT)
            generate(engine, LATER_PROMPT)
        with start(engine_class, model, endpoints) as engine:
            kept, later = generate(engine, PROMPT), generate(engine, LATER_PROMPT)
    sys.stderr.write(f"{cold=}\n{warm=}\n{bypassed=}\n{kept=}\n{later=}\n")
    checks = {
        "second_engine_hits_in_kvorum": (cold.cached, warm.cached) == (None, FROM_KVORUM),
        "hit_equals_prefill": warm.equals(cold),
        "no_load_after_an_update": is_updated and not bypassed.cached and not bypassed.equals(cold),
        "no_store_after_an_update": not later.cached,
        "other_engines_keep_their_pages": kept.cached == FROM_KVORUM and kept.equals(cold),
    }
    sys.stdout.write(f"\n{json.dumps(checks)}\n")


if __name__ == "__main__":
    main(sys.argv[1])
