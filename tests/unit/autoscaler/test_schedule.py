"""The eviction schedule in local time."""

import datetime as dt

import pytest

from kvorum.autoscaler.schedule import EvictionSchedule
from kvorum.core.errors import InvalidArgumentError

BERLIN = {"enabled": True, "time_zone": "Europe/Berlin"}
OVERNIGHT = {"enabled": True, "peak_start": "20:00", "peak_end": "2:00"}


@pytest.mark.parametrize(
    ("settings", "moment", "policy"),
    [
        ({}, "2025-01-15T12:00Z", ""),
        (BERLIN, "2025-01-15T06:59Z", "lfu"),
        (BERLIN, "2025-01-15T07:00Z", "prefix-lru"),
        (BERLIN, "2025-07-15T06:00Z", "prefix-lru"),
        (OVERNIGHT, "2025-01-15T01:59Z", "prefix-lru"),
        (OVERNIGHT, "2025-01-15T02:00Z", "lfu"),
    ],
)
def test_policy_follows_the_local_time_of_day(settings, moment, policy):
    time_s = dt.datetime.fromisoformat(moment).timestamp()
    assert EvictionSchedule(**settings).policy_at(time_s) == policy


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("enabled", 1),
        ("time_zone", "Mars/Olympus"),
        ("time_zone", ""),
        ("peak_start", "24:00"),
        ("peak_end", "8:00"),
        ("night_policy", "random"),
    ],
)
def test_invalid_schedule_settings_are_rejected_by_name(name, value):
    with pytest.raises(InvalidArgumentError) as caught:
        EvictionSchedule(**{name: value})
    assert caught.value.field == name
