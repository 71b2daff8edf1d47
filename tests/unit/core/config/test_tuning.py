"""The tuning's validation and encoding."""

from __future__ import annotations

import pytest

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import InvalidArgumentError


@pytest.mark.parametrize("tuning", [Tuning(), Tuning(compact=True, eviction="lru", warm=True)])
def test_tuning_round_trips(tuning):
    assert Tuning.decode(tuning.encode()) == tuning


def test_keys_of_a_later_release_are_ignored():
    assert Tuning.decode(b'{"warm": true, "later": 1}') == Tuning(warm=True)


@pytest.mark.parametrize(
    "value",
    [b"\xff", b"[]", b"[" * 60_000, b'{"eviction": "fifo"}', b'{"eviction": []}', b'{"warm": 1}'],
    ids=range(6),
)
def test_a_malformed_value_is_a_typed_error(value):
    with pytest.raises(InvalidArgumentError):
        Tuning.decode(value)
