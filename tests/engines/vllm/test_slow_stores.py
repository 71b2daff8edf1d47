"""Saves when the engine prefills three times as fast as the cluster stores."""

import threading

import pytest

from kvorum.client import Client, KeyExtras
from kvorum.client.engines.shared.keyed import KeyedStore
from tests.engines.vllm.engine import intercept, metric, sampling, save_model, start, tokens

pytestmark = pytest.mark.slow

PROMPTS, BLOCKS = 120, 9


class Link:
    """Carries a third of a prompt's blocks per prefill. Unused capacity is lost."""

    def __init__(self):
        self._changed = threading.Condition()
        self._free = 0
        self._is_open = False

    def carry(self, blocks):
        with self._changed:
            for _ in range(blocks):
                assert self._changed.wait_for(lambda: self._free or self._is_open, 60)
                self._free -= 1

    def advance(self, *, is_open=False):
        with self._changed:
            self._free, self._is_open = BLOCKS // 3, is_open
            self._changed.notify_all()


@pytest.mark.parametrize("route", ["direct", "tier"])
def test_the_link_is_spent_on_whole_prompts(cluster, tmp_path, monkeypatch, route):
    for module in ("direct.scheduler", "tier.scheduler"):
        monkeypatch.setattr(f"kvorum.client.engines.vllm.{module}._HELD_SHARE_MAX", 0.25)
    link, prompts = Link(), [tokens(BLOCKS * 128 + 1, f"{route} {at}") for at in range(PROMPTS)]
    model = save_model(tmp_path, seed=40)
    # Each prompt takes three steps, and so three saves.
    options = {"kv_cache_memory_bytes": 8 << 20, "max_num_batched_tokens": 512}
    with start(model, cluster, {"route": route}, **options) as engine:
        intercept(monkeypatch, "store", lambda _, blocks, **__: link.carry(len(blocks)), Client)
        intercept(monkeypatch, "put", lambda values, *_: link.carry(len(values)), KeyedStore)
        unsaved = metric("kvorum_client_unsaved_tokens_total")
        for prompt in prompts:
            engine.llm.generate({"prompt_token_ids": prompt}, sampling(1), use_tqdm=False)
            link.advance()
        link.advance(is_open=True)
        engine.settle()
        stored = [engine.scheduler.finder.find(prompt, KeyExtras()).tokens for prompt in prompts]
    whole = stored.count(BLOCKS * 128)
    assert 0.8 * PROMPTS / 3 <= whole < PROMPTS / 2
    assert whole + stored.count(0) == PROMPTS
    unsaved = metric("kvorum_client_unsaved_tokens_total") - unsaved
    assert unsaved == PROMPTS * BLOCKS * 128 - sum(stored)
