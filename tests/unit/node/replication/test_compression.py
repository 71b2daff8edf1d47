"""Thrift goes on where compression pays, stops where it does not, and tries again in time."""

from __future__ import annotations

import pytest

from kvorum.node.replication.compression import (
    SAMPLE_BYTES,
    SUSPEND_S_MAX,
    SUSPEND_S_MIN,
    CompressionPolicy,
)


def test_a_namespace_is_judged_once_there_is_enough_of_it() -> None:
    thrift = CompressionPolicy()
    thrift.record(0.0, SAMPLE_BYTES - 1, 0, 0.001)
    assert thrift.is_enabled(0.0)
    thrift.record(0.0, 1, 0, 0.001)
    assert not thrift.is_enabled(SUSPEND_S_MIN - 1)
    assert thrift.is_enabled(SUSPEND_S_MIN)


@pytest.mark.parametrize(
    ("saved_share", "took_s", "pays"), [(0.33, 0.01, True), (0.33, 1.0, False), (0.01, 0.0, False)]
)
def test_what_counts_is_the_share_and_what_a_second_saves(
    saved_share: float, took_s: float, pays: bool
) -> None:
    thrift = CompressionPolicy()
    thrift.record(5.0, SAMPLE_BYTES, int(saved_share * SAMPLE_BYTES), took_s)
    assert thrift.is_enabled(5.0) is pays


def test_the_rests_double_until_it_pays_again() -> None:
    thrift, now_s, rests = CompressionPolicy(), 0.0, []
    for _ in range(9):
        thrift.record(now_s, SAMPLE_BYTES, 0, 0.1)
        rests.append(next(s for s in range(2_000) if thrift.is_enabled(now_s + s)))
        now_s += rests[-1]
    assert rests[:3] == [SUSPEND_S_MIN, 2 * SUSPEND_S_MIN, 4 * SUSPEND_S_MIN]
    assert rests[-1] == SUSPEND_S_MAX
    thrift.record(now_s, SAMPLE_BYTES, SAMPLE_BYTES // 2, 0.001)
    thrift.record(now_s, SAMPLE_BYTES, 0, 0.1)
    assert thrift.is_enabled(now_s + SUSPEND_S_MIN)
