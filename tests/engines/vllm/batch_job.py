"""A batch job whose saves are all still queued when it has its last output.

`python -m tests.engines.vllm.batch_job MODEL ENDPOINT` ends as docs/guides/vllm.md says.
"""

import sys
import time
from pathlib import Path

from vllm import LLM, SamplingParams
from vllm.config import KVTransferConfig

from kvorum.client.engines.vllm import scheduler
from kvorum.client.engines.vllm.worker.saves import Saver
from tests.engines.vllm.models import tokens
from tests.engines.vllm.server import kvorum_config

PROMPTS = [tokens(700, f"document {at}") for at in range(12)]


def delayed(method):
    def call(*args, **kwargs):
        while not Path(sys.argv[1], "generated").exists():
            time.sleep(0.1)
        time.sleep(1.5)
        Path(sys.argv[1], "delayed").touch()
        return method(*args, **kwargs)

    return call


def main():
    model, endpoint = sys.argv[1:]
    llm = LLM(
        model,
        dtype="float32",
        enforce_eager=True,
        skip_tokenizer_init=True,
        max_model_len=2048,
        kv_cache_memory_bytes=64 << 20,
        kv_transfer_config=KVTransferConfig(
            **kvorum_config(endpoints=endpoint, transfer_threads=1)
        ),
    )
    llm.generate([{"prompt_token_ids": prompt} for prompt in PROMPTS], SamplingParams(max_tokens=1))
    Path(model, "generated").touch()
    llm.llm_engine.engine_core.shutdown(timeout=120)


if __name__ in ("__main__", "__mp_main__"):  # also in the engine's spawned processes
    Saver._store = delayed(Saver._store)
    scheduler._SAVE_BASE_S = 600
if __name__ == "__main__":
    main()
