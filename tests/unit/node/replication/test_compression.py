"""Thrift goes on where compression pays, stops where it does not, and tries again in time."""

from __future__ import annotations

import pytest

from kvorum.node.replication.compression import (
    REST_S_MAX,
    REST_S_MIN,
    SAMPLE_BYTES,
    CompressionPolicy,
)


def test_a_namespace_is_judged_once_there_is_enough_of_it() -> None:
    thrift = CompressionPolicy()
    thrift.note(0.0, SAMPLE_BYTES - 1, 0, 0.001)
    assert thrift.is_worth(0.0)
    thrift.note(0.0, 1, 0, 0.001)
    assert not thrift.is_worth(REST_S_MIN - 1)
    assert thrift.is_worth(REST_S_MIN)


@pytest.mark.parametrize(
    ("saved_share", "took_s", "pays"), [(0.33, 0.01, True), (0.33, 1.0, False), (0.01, 0.0, False)]
)
def test_what_counts_is_the_share_and_what_a_second_saves(
    saved_share: float, took_s: float, pays: bool
) -> None:
    thrift = CompressionPolicy()
    thrift.note(5.0, SAMPLE_BYTES, int(saved_share * SAMPLE_BYTES), took_s)
    assert thrift.is_worth(5.0) is pays


def test_the_rests_double_until_it_pays_again() -> None:
    thrift, now_s, rests = CompressionPolicy(), 0.0, []
    for _ in range(9):
        thrift.note(now_s, SAMPLE_BYTES, 0, 0.1)
        rests.append(next(s for s in range(2_000) if thrift.is_worth(now_s + s)))
        now_s += rests[-1]
    assert rests[:3] == [REST_S_MIN, 2 * REST_S_MIN, 4 * REST_S_MIN]
    assert rests[-1] == REST_S_MAX
    thrift.note(now_s, SAMPLE_BYTES, SAMPLE_BYTES // 2, 0.001)
    thrift.note(now_s, SAMPLE_BYTES, 0, 0.1)
    assert thrift.is_worth(now_s + REST_S_MIN)
