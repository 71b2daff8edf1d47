"""Saves when the engine prefills three times as fast as the cluster stores."""

import threading

import pytest

from kvorum.client import KeyExtras
from kvorum.client.engines.vllm import scheduler
from tests.engines.vllm.engine import intercept_stores, metric, sampling, save_model, start, tokens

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


@pytest.mark.parametrize("stored_format", ["blocks", "rows"])
def test_the_link_is_spent_on_whole_prompts(cluster, tmp_path, monkeypatch, stored_format):
    monkeypatch.setattr(scheduler, "_HELD_SHARE_MAX", 0.25)
    link, prompts = (
        Link(),
        [tokens(BLOCKS * 128 + 1, f"{stored_format} {at}") for at in range(PROMPTS)],
    )
    model = save_model(tmp_path, seed=40)
    # Each prompt takes three steps, and so three saves.
    options = {"kv_cache_memory_bytes": 8 << 20, "max_num_batched_tokens": 512}
    with start(model, cluster, {"format": stored_format}, **options) as engine:
        intercept_stores(monkeypatch, lambda _, blocks: link.carry(len(blocks)))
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
