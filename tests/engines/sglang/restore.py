"""Passes a real model's KV through two host pools and Kvorum; prints the outcome as JSON.

The pools have SGLang's default layout, which its engine fills only on a GPU. So transformers
computes the KV and continues from the restored pages.
"""

import json
import sys
import time
from contextlib import closing
from importlib.metadata import version

import torch
from transformers import AutoModelForCausalLM, DynamicCache

from tests.engines.environments import MODEL
from tests.engines.prompts import KINDS, prompt
from tests.engines.sglang.hicache import attach, indices, mha_pool

PAGE_TOKENS, PAGES, NEW_TOKENS = 64, 8, 16


def main(endpoints):
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    config, cached = model.config, PAGES * PAGE_TOKENS
    shape = (config.num_hidden_layers, config.num_key_value_heads, config.head_dim)
    source, target = (
        mha_pool(shape=shape, dtype=torch.float32, page=PAGE_TOKENS, pages=PAGES) for _ in range(2)
    )
    slots, options = indices(source, *range(PAGES)), {"endpoints": endpoints}

    def generate(ids, cache):
        output = model.generate(
            ids, past_key_values=cache, max_new_tokens=NEW_TOKENS, do_sample=False
        )
        return output.tolist()

    identical, restored, load_s = True, [], []
    with closing(attach(source, options)) as writer, closing(attach(target, options)) as reader:
        for kind in KINDS:
            ids, cache = torch.tensor([prompt(kind, cached + 16, 1)]), DynamicCache(config=config)
            keys, expected = [f"{kind} {at}" for at in range(PAGES)], generate(ids, cache)
            for at, layer in enumerate(cache.layers):  # the pool is [K or V, token, layer, ...]
                both = torch.cat([layer.keys, layer.values])
                source.kv_buffer[:, :, at] = both[:, :, :cached].transpose(1, 2)
            writer.batch_set_v1(keys, slots)

            started = time.perf_counter()
            restored.append(sum(reader.batch_get_v1(keys, slots)) * PAGE_TOKENS)
            load_s.append(time.perf_counter() - started)
            cache = DynamicCache(config=config)
            for at in range(len(cache.layers)):
                cache.update(*target.kv_buffer[:, :, at].transpose(1, 2).split(1), at)
            identical &= generate(ids, cache) == expected
    outcome = {
        "version": version("sglang"),
        "identical": identical,
        "all_restored": set(restored) == {cached},
        "restored_tokens": restored,
        "load_mib_per_s": round(target.kv_buffer.nbytes / sorted(load_s)[1] / (1 << 20)),
    }
    sys.stdout.write(json.dumps(outcome) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
