"""Warm-tier thresholds: memory pressure, minimum savings, and the limit on futile work."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.tiers.warm import MemoryPressure, SavingsTracker, WarmSettings

SETTINGS = WarmSettings(
    start_above=0.9, stop_below=0.7, gain_min=0.1, futile_bytes_max=100, futile_bytes_s=10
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


def test_long_futile_run_is_throttled_until_a_block_compresses() -> None:
    gain = SavingsTracker(SETTINGS)
    gain.record_futile(1.0, 1_000)
    assert gain.is_enabled(1.0)  # however large one block is
    gain.record_futile(2.0, 20)
    gain.record_futile(2.0, 30)
    assert not gain.is_enabled(6.9)
    assert gain.is_enabled(7.0)
    gain.record_saving()
    assert not gain.needs_sample
    gain.record_futile(3.0, 50)
    gain.record_futile(3.0, 50)
    assert gain.is_enabled(3.0)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("stop_below", 0.95),
        ("start_above", 1.1),
        ("gain_min", 1.0),
        ("futile_bytes_max", 0),
        ("round_bytes_max", 0),
        ("round_blocks_max", -1),
        ("period_s", 0.0),
        ("futile_bytes_s", 0),
        ("rest", -1.0),
    ],
)
def test_out_of_range_warm_setting_is_refused(name: str, value: Any) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        WarmSettings(**{name: value})
    assert caught.value.limit
