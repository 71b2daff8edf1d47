"""Hazards and Gittins' index against cases that can be worked out by hand."""

from __future__ import annotations

from bisect import bisect_right

import numpy as np
import pytest

from kvorum.node.engine.eviction.reuse_model import (
    AGES,
    BINS,
    FINE_AFTER,
    OLD,
    STARTS_MS,
    WIDTHS_MS,
    Feature,
    HazardSampler,
    age_bin,
    age_bins,
    fine_ages,
    gittins,
    hazards,
)


def test_every_age_maps_to_the_bin_that_contains_it() -> None:
    ages = np.array([edge + by for edge in STARTS_MS[:BINS] for by in (0, 1)], np.int64)
    want = [number for number in range(BINS) for _ in (0, 1)]
    assert [age_bin(int(age)) for age in ages] == want
    assert age_bins(ages).tolist() == want
    assert age_bin(1 << 60) == BINS - 1


def test_index_decreases_with_age_without_observations() -> None:
    nothing = np.zeros((2, BINS))
    index = gittins(hazards(nothing, nothing, np.zeros(2, np.int64), (Feature(np.arange(2)),)))
    assert (np.diff(index[:, 1:], axis=1) < 0).all()
    assert index[0].tolist() == index[1].tolist()


def test_index_accounts_for_likely_reuse_at_a_later_age() -> None:
    hazard = np.full((1, BINS), 1e-6)
    hazard[0, 6] = 0.9
    index = gittins(hazard)[0]
    wait = sum(WIDTHS_MS[4:6]) + WIDTHS_MS[6] * 0.55
    assert index[4] == pytest.approx(0.9 / wait, rel=1e-3)
    assert index[7] < index[4] < index[6]


def test_predictive_feature_raises_the_hazard_of_every_state_that_has_it() -> None:
    """States 0 and 1 are reused ten times as often as 2 and 3; state 1 has few observations."""
    features = (Feature(np.array([0, 0, 1, 1])), Feature(np.array([0, 1, 0, 1])))
    exposed = np.full((4, BINS), 1_000.0)
    exposed[1] = 1.0
    used = exposed * np.array([0.2, 0.2, 0.02, 0.02])[:, None]
    share = hazards(exposed, used, np.zeros(4, np.int64), features)
    assert share[1, 3] > 3 * share[2, 3]
    assert share[0, 3] == pytest.approx(0.2, rel=0.25)


def test_rarely_reused_kind_has_its_own_hazard_rates() -> None:
    """Kind 1 is reused within seconds or never; kind 0 is reused at all ages."""
    exposed = np.full((2, BINS), 1_000.0)
    used = np.full((2, BINS), 200.0)
    used[1, 2:] = 0.0
    share = hazards(exposed, used, np.array([0, 1]), ())
    assert share[1, 1] > 10 * share[1, 4]
    assert share[0, 4] > 10 * share[1, 4]


def test_feature_effect_fades_at_old_ages_without_observations() -> None:
    level = np.array([0, 1])
    exposed = np.full((2, BINS), 500.0)
    exposed[:, 8:] = 0.0
    used = exposed * np.array([0.2, 0.02])[:, None]
    kind = np.zeros(2, np.int64)
    share = hazards(exposed, used, kind, (Feature(level, 8_000),))
    assert share[0, 1] > 4 * share[1, 1]
    assert share[0, 20] < 1.1 * share[1, 20]


def test_vectorised_fine_ages_match_the_scalar_result() -> None:
    ages = np.array([edge + by for edge in FINE_AFTER for by in (-1, 0, 40_000)], np.int64)
    assert fine_ages(ages).tolist() == [bisect_right(FINE_AFTER, age) for age in ages]
    young = ages[ages < STARTS_MS[OLD]]
    assert fine_ages(young).tolist() == age_bins(young).tolist()
    assert fine_ages(np.array([1 << 60])).tolist() == [AGES - 1]


def test_sampler_counts_a_reuse_fully_and_a_pending_wait_in_part() -> None:
    returns = HazardSampler(2, 64)
    returns.enter(7, 1, since_ms=0, now_ms=0)
    returns.enter(8, 1, since_ms=0, now_ms=0)
    returns.use(7, 3_000)
    exposed, used = returns.counts(3_000)
    now = age_bin(3_000)
    assert exposed[1, :now].tolist() == [2.0] * now
    assert exposed[1, now] == pytest.approx(1 + (3_000 - STARTS_MS[now]) / WIDTHS_MS[now])
    assert used.sum() == used[1, now] == 1.0
    assert not exposed[0].any()


def test_a_row_is_at_risk_in_a_state_only_while_it_has_it() -> None:
    returns = HazardSampler(2, 64)
    returns.enter(7, 0, since_ms=0, now_ms=16)
    returns.enter(7, 1, since_ms=0, now_ms=96)
    returns.use(7, 140)
    exposed, used = returns.counts(100_000)
    assert exposed[:, :4].tolist() == [[0.75, 0.5, 0, 0], [0, 0.5, 1, 0]]
    assert used.sum() == used[1, 2] == 1


def test_every_wait_counts_once_although_sampler_slots_are_reused() -> None:
    returns = HazardSampler(1, 64)
    for key in range(1_000):
        returns.enter(key, 0, 0, 0)
        returns.use(key, 1)
    exposed, used = returns.counts(1)
    assert exposed.sum() == used.sum() == 1_000


def test_high_hazard_is_estimated_as_observed() -> None:
    exposed = np.full((1, BINS), 500.0)
    share = hazards(exposed, 0.6 * exposed, np.zeros(1, np.int64), ())
    assert share[0, 3] == pytest.approx(0.6, rel=0.02)


def test_feature_effect_at_one_age_carries_over_to_the_next() -> None:
    exposed, used = np.zeros((2, 2, BINS))
    exposed[:, 8], used[:, 8] = 500, (200, 20)
    share = hazards(exposed, used, np.zeros(2, np.int64), (Feature(np.arange(2), 1, by_age=True),))
    assert share[0, 9] > 2 * share[1, 9]


def test_a_full_sample_is_halved_and_stays_bounded() -> None:
    returns = HazardSampler(1, 64)
    for key in range(5_000):
        returns.enter(key, 0, 0, 0)
    assert 0 < len(returns) <= 64
