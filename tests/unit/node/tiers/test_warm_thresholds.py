"""Warm-tier thresholds: memory pressure, minimum savings, and suspension."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.warm import MemoryPressure, SavingsTracker, WarmSettings

SETTINGS = WarmSettings(
    start_above=0.9, stop_below=0.7, gain_min=0.1, sample_bytes=100, retry_s=60.0
)


def test_memory_pressure_has_hysteresis() -> None:
    pressure = MemoryPressure(SETTINGS)
    shares = [0.8, 0.9, 0.91, 0.8, 0.71, 0.7, 0.8, 0.95]
    assert [pressure.update(share) for share in shares] == [
        False, False, True, True, True, False, False, True,
    ]  # fmt: skip


def test_block_stays_encoded_only_if_it_saves_at_least_gain_min() -> None:
    gain = SavingsTracker(SETTINGS)
    assert gain.saves(100, 90)
    assert not gain.saves(100, 91)


def test_namespace_with_low_savings_is_suspended_and_retried() -> None:
    gain = SavingsTracker(SETTINGS)
    gain.record(1.0, 50, 100)
    assert gain.is_enabled(1.0)  # the sample is still too small
    gain.record(2.0, 50, 41)
    assert not gain.is_enabled(2.0)
    assert not gain.is_enabled(61.9)
    assert gain.is_enabled(62.0)
    gain.record(63.0, 100, 90)
    assert gain.is_enabled(63.0)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("stop_below", 0.95),
        ("start_above", 1.1),
        ("gain_min", 1.0),
        ("sample_bytes", 0),
        ("round_bytes_max", 0),
        ("round_blocks_max", -1),
        ("period_s", 0.0),
        ("retry_s", 90_000.0),
        ("rest", -1.0),
    ],
)
def test_out_of_range_warm_setting_is_refused(name: str, value: Any) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        WarmSettings(**{name: value})
    assert caught.value.limit
