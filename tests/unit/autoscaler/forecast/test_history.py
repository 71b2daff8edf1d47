"""The demand history: gaps, clock jumps, its limit and its stored form."""

import numpy as np
import pytest

from kvorum.autoscaler.forecast.forecaster import BUCKETS_MAX
from kvorum.autoscaler.forecast.history import History
from kvorum.consensus.machines.control.commands import POLICY_BYTES_MAX
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, InvalidArgumentError

NAN = np.nan


def history_of(*samples):
    history = History(10, 5)
    for time_s, demand in samples:
        history.add(time_s, demand)
    return history


@pytest.mark.parametrize(
    ("samples", "closed"),
    [
        ([(100, 1), (105, 3), (109, 2), (130, 4), (140, 5)], [3, NAN, NAN, 4]),
        ([(10 * n, n) for n in range(9)], [3, 4, 5, 6, 7]),
        ([(100, 1), (110, 2), (1e15, 3)], []),
        ([(100, 1), (110, 2), (109, 3), (120, 4)], [1, 3]),
        ([(100, 1), (110, 2), (120, 3), (130, 4), (110, 5), (120, 6)], [1, 5]),
    ],
    ids=["gap", "limit", "jump", "small step back", "large step back"],
)
def test_buckets_handle_gaps_the_limit_and_clock_jumps(samples, closed):
    history = history_of(*samples)
    np.testing.assert_array_equal(history.closed, closed)
    np.testing.assert_array_equal(History.from_bytes(history.to_bytes(), 10, 5).closed, closed)


def test_the_stored_form_is_stable_and_can_be_read_with_other_buckets():
    data = history_of((100, 1), (110, 2), (120, 3), (140, 0.5)).to_bytes()
    assert data[:-4].hex() == "4b564648010000000000000024400e00000000000000003c00400042007e0038"
    np.testing.assert_array_equal(History.from_bytes(data, 20, 5).closed, [2, 3])
    assert not len(History.from_bytes(History(10, 5).to_bytes(), 10, 5).closed)


def test_the_largest_history_fits_in_a_policy():
    history = History(1, BUCKETS_MAX)
    for time_s in (1, BUCKETS_MAX, 2 * BUCKETS_MAX):
        history.add(time_s, 1e9)
    assert 2 * BUCKETS_MAX < len(history.to_bytes()) <= POLICY_BYTES_MAX


def test_damage_and_unknown_versions_are_refused():
    data = history_of((100, 1), (110, 2)).to_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(ChecksumError):
                History.from_bytes(damaged, 10, 5)
    body = data[:4] + b"\x02" + data[5:-4]
    with pytest.raises(InvalidArgumentError, match="version 2"):
        History.from_bytes(body + crc32c(body).to_bytes(4, "little"), 10, 5)
