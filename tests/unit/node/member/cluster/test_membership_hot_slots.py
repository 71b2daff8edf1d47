"""HotSlots: thresholds for becoming and staying hot, and reports from other nodes."""

from __future__ import annotations

import pytest

from kvorum.node.engine.events.cluster import HOT_MAX
from kvorum.node.member.cluster.hot_slots import READS_MIN, HotSlots

ENOUGH = READS_MIN
MANY = 1_000


@pytest.mark.parametrize(
    ("count", "total", "slots", "is_hot"),
    [
        (ENOUGH, ENOUGH, 1, True),
        (ENOUGH - 1, ENOUGH, 1, False),  # too few reads to pay for copies
        (2 * ENOUGH, 40 * ENOUGH, MANY, True),
        (2 * ENOUGH, 41 * ENOUGH, MANY, False),  # too small a part of all that is read
        (2 * ENOUGH, 20 * ENOUGH, 80, True),
        (2 * ENOUGH, 20 * ENOUGH, 79, False),  # others are read nearly as much
        (5 * ENOUGH, 20 * ENOUGH, 5, True),  # there are few others
    ],
)
def test_slot_is_hot_by_its_absolute_and_relative_read_count(
    count: int, total: int, slots: int, *, is_hot: bool
) -> None:
    hot = HotSlots()
    hot.measure([(5, count)], total, slots)
    assert hot.own == hot.slots == ({5} if is_hot else set())


def test_slot_stays_hot_down_to_a_quarter_of_the_threshold() -> None:
    hot = HotSlots()
    for count, slots in ((ENOUGH, {5}), (ENOUGH // 4, {5}), (ENOUGH // 4 - 1, set())):
        hot.measure([(5, count)], ENOUGH, 1)
        assert hot.slots == slots
    hot.measure([(5, ENOUGH // 4)], ENOUGH, 1)
    assert not hot.slots


def test_a_slot_cools_once_it_is_read_like_any_other() -> None:
    hot = HotSlots()
    hot.measure([(5, 9 * ENOUGH)], 30 * ENOUGH, 30)
    assert hot.slots == {5}
    hot.measure([(slot, ENOUGH) for slot in range(30)], 30 * ENOUGH, 30)
    assert not hot.slots


def test_reads_of_copies_keep_a_slot_hot_without_reads_at_its_owner() -> None:
    """Method: all readers are in one zone, and the only copy was in another."""
    home, reader = HotSlots(), HotSlots()
    home.measure([(5, ENOUGH)], ENOUGH, 1)
    reader.record_report("home", home.own)
    reader.measure([(5, ENOUGH // 3)], ENOUGH // 3, 1)
    home.record_report("reader", reader.own)
    home.measure([], 0, 0)
    reader.record_report("home", home.own)
    assert home.own == set()
    assert home.slots == reader.slots == {5}
    reader.measure([], 0, 0)
    home.record_report("reader", reader.own)
    assert home.slots == reader.slots == set()
    assert home.reporters == ()


def test_report_is_limited_to_hot_max_slots_and_invalid_slots_are_ignored() -> None:
    hot = HotSlots()
    hot.record_report("other", [1 << 20, *range(2 * HOT_MAX)])
    assert hot.slots == set(range(HOT_MAX - 1))


def test_disabled_hot_slots_ignore_measurements_and_reports() -> None:
    hot = HotSlots(enabled=False)
    hot.measure([(5, ENOUGH)], ENOUGH, 1)
    hot.record_report("other", [5])
    assert hot.own == hot.slots == set()
