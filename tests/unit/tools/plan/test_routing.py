"""The model of separate caches, against LRU caches that replay the same traffic."""

from collections import OrderedDict
from random import Random

import numpy as np
import pytest

from kvorum.tools.plan.reuse import curve_of_rates
from kvorum.tools.plan.routing import RoutedCaches

REUSE, REQUESTS, GAP = 0.8, 20_000, 300


def replay(count, sticky, capacity, reads_others):
    """Return the hit ratio of prompts of one token, of which one arrives each second."""
    dice, requests = Random(1), []
    for prompt in range(round(REQUESTS * (1 - REUSE))):
        now_s, place = prompt / (1 - REUSE), dice.randrange(count)
        requests.append((now_s, prompt, place))
        while dice.random() < REUSE:
            now_s += dice.expovariate(1 / GAP)
            if dice.random() >= sticky:
                place = dice.randrange(count)
            requests.append((now_s, prompt, place))
    caches, hits = [OrderedDict() for _ in range(count)], []
    for now_s, prompt, place in sorted(requests):
        own = caches[place]
        holders = [cache for cache in (own, *(caches if reads_others else ())) if prompt in cache]
        if holders:
            holders[0].move_to_end(prompt)
        own[prompt] = None
        if len(own) > capacity / count:
            own.popitem(last=False)
        if REQUESTS / 4 < now_s < REQUESTS:
            hits.append(bool(holders))
    return np.mean(hits)


@pytest.mark.parametrize("reads_others", [False, True], ids=["offload", "host nodes"])
@pytest.mark.parametrize(("count", "sticky"), [(1, 0), (4, 0.85), (16, 0)])
@pytest.mark.parametrize("capacity", [160, 640])
def test_hit_ratio_is_that_of_lru_caches(count, sticky, capacity, reads_others):
    caches = RoutedCaches(curve_of_rates(1, REUSE, GAP), count, sticky, reads_others=reads_others)
    hits = caches.hits(capacity, prompt_tokens=1)
    planned = hits.pooled if reads_others else hits.local
    assert planned == pytest.approx(replay(count, sticky, capacity, reads_others), abs=0.04)
