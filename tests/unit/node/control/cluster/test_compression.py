"""CompressionPolicy: stays on while compression pays, is suspended otherwise, and retries."""

from __future__ import annotations

import pytest

from kvorum.node.control.cluster.compression import (
    SAMPLE_BYTES,
    SUSPEND_S_MAX,
    SUSPEND_S_MIN,
    CompressionPolicy,
)


def test_compression_is_evaluated_only_after_a_full_sample() -> None:
    policy = CompressionPolicy()
    policy.record(0.0, SAMPLE_BYTES - 1, 0, 0.001)
    assert policy.is_enabled(0.0)
    policy.record(0.0, 1, 0, 0.001)
    assert not policy.is_enabled(SUSPEND_S_MIN - 1)
    assert policy.is_enabled(SUSPEND_S_MIN)


@pytest.mark.parametrize(
    ("saved_share", "took_s", "pays"), [(0.33, 0.01, True), (0.33, 1.0, False), (0.01, 0.0, False)]
)
def test_compression_needs_enough_savings_per_byte_and_per_second(
    saved_share: float, took_s: float, pays: bool
) -> None:
    policy = CompressionPolicy()
    policy.record(5.0, SAMPLE_BYTES, int(saved_share * SAMPLE_BYTES), took_s)
    assert policy.is_enabled(5.0) is pays


def test_suspension_doubles_up_to_a_limit_and_resets_when_compression_pays() -> None:
    policy, now_s, suspensions = CompressionPolicy(), 0.0, []
    for _ in range(9):
        policy.record(now_s, SAMPLE_BYTES, 0, 0.1)
        suspensions.append(next(s for s in range(2_000) if policy.is_enabled(now_s + s)))
        now_s += suspensions[-1]
    assert suspensions[:3] == [SUSPEND_S_MIN, 2 * SUSPEND_S_MIN, 4 * SUSPEND_S_MIN]
    assert suspensions[-1] == SUSPEND_S_MAX
    policy.record(now_s, SAMPLE_BYTES, SAMPLE_BYTES // 2, 0.001)
    policy.record(now_s, SAMPLE_BYTES, 0, 0.1)
    assert policy.is_enabled(now_s + SUSPEND_S_MIN)
