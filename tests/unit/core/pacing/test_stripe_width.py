"""StripeWidth against models of a link's throughput."""

import random
from collections import Counter

import pytest

from kvorum.core.pacing.stripe_width import StripeWidth


def run(widths, rate, count, noise=0.0):
    draw, used = random.Random(1), Counter()
    for _ in range(count):
        width = widths.choose()
        used[width] += 1
        widths.record(width, rate(width) * draw.uniform(1 - noise, 1 + noise))
    return used


def test_capped_flows_keep_the_full_width_despite_noise():
    used = run(StripeWidth(8), lambda width: width * 6e8, 1_000, noise=0.25)
    assert used.keys() == {4, 8}
    assert used[8] >= 950


@pytest.mark.parametrize("useful", [1, 2, 4])
def test_the_width_settles_where_more_connections_gain_nothing(useful):
    widths = StripeWidth(8)
    used = run(widths, lambda width: min(width, useful) * 1e9, 300)
    assert used[useful] >= 270


def test_noise_does_not_keep_connections_that_gain_nothing():
    used = run(StripeWidth(8), lambda _: 1e9, 20, noise=0.08)
    assert used[1] >= 12


def test_the_width_grows_again_when_flows_become_capped():
    widths = StripeWidth(8)
    run(widths, lambda _: 1e9, 100)
    run(widths, lambda width: width * 1e8, 60)
    assert run(widths, lambda width: width * 1e8, 100)[8] >= 90


@pytest.mark.parametrize("limit", [1, 3, 32])
def test_the_width_stays_within_its_limit(limit):
    used = run(StripeWidth(limit), lambda _: 1e9, 500, noise=0.9)
    assert (min(used), max(used)) == (1, limit)
