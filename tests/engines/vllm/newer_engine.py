"""Runs a real engine of the release in `newer_release` for each model, as a writer or a reader.

`python -m tests.engines.vllm.newer_engine ROLE ENDPOINT MODEL...` prints a JSON list as its last
line, with the outputs of each engine. The connector has its default options.
"""

import json
import os
import sys

from kvorum.core import limits
from tests.engines.vllm import newer_release
from tests.engines.vllm.models import tokens
from tests.engines.vllm.server import plugin_config

PROMPT_TOKENS = 700


def run(vllm, role, endpoint, model):
    llm = vllm.LLM(
        model,
        dtype="float32",
        enforce_eager=True,
        skip_tokenizer_init=True,
        max_model_len=1024,
        max_num_seqs=1,
        disable_log_stats=False,
        kv_cache_memory_bytes=64 << 20,
        kv_transfer_config=vllm.config.KVTransferConfig(**plugin_config(endpoints=endpoint)),
    )
    core = llm.llm_engine.engine_core.engine_core
    greedy = vllm.SamplingParams(temperature=0, max_tokens=8, ignore_eos=True, logprobs=0)

    def generate(**fields):
        request = {"prompt_token_ids": tokens(PROMPT_TOKENS, "newer release"), **fields}
        (result,) = llm.generate([request], greedy, use_tqdm=False)
        while core.scheduler.has_requests():  # the saves
            llm.llm_engine.step()
        (output,) = result.outputs
        return {
            "token_ids": list(output.token_ids),
            "logprobs": [next(iter(step.values())).logprob for step in output.logprobs],
            "cached_tokens": result.num_cached_tokens,
        }

    try:
        return {
            "version": vllm.__version__,
            "format": "rows" if core.scheduler.connector._has_rows else "blocks",
            "first": generate(),
            "salted": generate(cache_salt=role),
            "sources": {
                one.labels["source"]: one.value
                for one in llm.get_metrics()
                if one.name == "vllm:prompt_tokens_cached_by_source" and one.value
            },
        }
    finally:
        llm.llm_engine.engine_core.shutdown()
        vllm.distributed.kv_transfer.ensure_kv_transfer_shutdown()
        vllm.distributed.cleanup_dist_env_and_memory()


def main(role, endpoint, *models):
    os.environ.update(
        VLLM_TARGET_DEVICE="cpu",
        VLLM_ENABLE_V1_MULTIPROCESSING="0",  # other processes would lack the operators
        TORCHDYNAMO_DISABLE="1",
        VLLM_USE_AOT_COMPILE="0",
    )
    limits.LOOKUP_BUDGET_S_DEFAULT = limits.LOOKUP_BUDGET_S_CAP  # a busy machine is no miss
    newer_release.install()
    results = [run(sys.modules["vllm"], role, endpoint, model) for model in models]
    sys.stdout.write(f"\n{json.dumps(results)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
