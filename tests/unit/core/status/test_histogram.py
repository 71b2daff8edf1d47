"""Buckets and quantiles follow Prometheus's conventions."""

from __future__ import annotations

import pytest

from kvorum.core.status.histogram import BOUNDS_S, Histogram


def of(*durations_s):
    histogram = Histogram()
    for duration_s in durations_s:
        histogram.observe(duration_s)
    return histogram


def test_a_bound_belongs_to_its_bucket():
    assert of(2.0).counts[BOUNDS_S.index(2.0)] == 1
    assert of(1e9).counts[-1] == 1


@pytest.mark.parametrize(
    ("durations_s", "share", "expected_s"),
    [((), 0.5, 0), ((0.6, 0.7), 0.5, 0.75), ((0.0,) * 98 + (4.0,) * 2, 0.99, 4), ((1e9,), 0.5, 60)],
)
def test_quantiles_are_interpolated_within_buckets(durations_s, share, expected_s):
    assert of(*durations_s).quantile_s(share) == pytest.approx(expected_s)


def test_a_difference_undoes_a_merge():
    assert Histogram.merged([of(1.0), of(1.0, 4.0)]).since(of(1.0)) == of(1.0, 4.0)
