"""What the history recalls of prompts, also when it has room for few of their blocks."""

import numpy as np
import pytest

from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.placement.hosts.block_history import BlockHistory


@pytest.fixture
def ids():
    generator = np.random.default_rng(1)
    return lambda count: generator.integers(1 << 64, size=count, dtype=np.uint64)


def test_new_lost_and_evicted_blocks_differ(ids):
    history, prompt = BlockHistory(1 << 20), ids(30)
    assert history.recall(prompt) == Loss(Cause.NEW, 0)
    history.add(prompt[:20])
    assert history.recall(prompt) == Loss(Cause.UNREACHABLE, 20)
    history.remove(prompt[:20], 1_000)
    assert history.recall(prompt) == Loss(Cause.EVICTED, 20, 20)


def test_twice_the_size_keeps_only_the_last_turnover(ids):
    history, prompt = BlockHistory(1 << 20), ids(30)
    history.remove(prompt[10:], 1_000)
    history.remove(ids(700), 1_000)
    history.remove(prompt[:10], 1_000)
    history.remove(ids(700), 1_000)
    assert history.recall(prompt) == Loss(Cause.EVICTED, 30, 10)
    history.remove(ids(700), 1_000)
    assert history.recall(prompt) == Loss(Cause.EVICTED, 30, 0)


def test_a_full_directory_of_real_hosts_recalls_prompts_after_three_turnovers(ids):
    held = 400_000
    history = BlockHistory(held // 4)
    prompts = ids(200 * 400).reshape(200, 400)
    history.remove(prompts[:, :300].ravel(), held)
    history.remove(ids(3 * held), held)
    recalled = sum(history.recall(prompt).blocks for prompt in prompts)
    assert recalled == pytest.approx(200 * 300, rel=0.1)
    assert sum(history.recall(ids(400)).blocks for _ in range(200)) < 0.01 * recalled
