"""Which limits the pins would exceed after slots have moved."""

import pytest

from kvorum.core.limits import SLOTS
from kvorum.placement.pin_room import PINNED_MAX, PinUsage, Shortfall, shortfalls
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member

A0, A1, B0, B1 = (Member(f"{z}{n}", z, n, f"{z}{n}:1") for z in "ab" for n in (0, 1))
TWO, ONE = SlotMap.even(2), SlotMap.even(1)
LAST = SLOTS - 1


def usage(limit_bytes, slot_bytes):
    return {PINNED_MAX: PinUsage(limit_bytes, slot_bytes)}


@pytest.mark.parametrize(
    ("limit_bytes", "fill_max", "fits"), [(100, 1.0, True), (99, 1.0, False), (100, 0.8, False)]
)
def test_own_and_incoming_pins_must_fit_in_the_limit_of_the_target(limit_bytes, fill_max, fits):
    usages = {A0: usage(limit_bytes, {0: 60}), A1: usage(1_000, {LAST: 40})}
    expected = [] if fits else [Shortfall(A0, PINNED_MAX, limit_bytes, 60, 40)]
    assert shortfalls(usages, TWO, ONE, fill_max) == expected


def test_zones_are_separate_and_a_slot_counts_only_at_its_owner():
    both = usage(100, {0: 50, LAST: 50})
    assert not shortfalls(dict.fromkeys((A0, A1, B0, B1), both), TWO, ONE)


def test_a_new_shard_with_smaller_members_is_checked():
    usages = {A0: usage(100, {0: 60, LAST: 40}), A1: usage(30, {})}
    assert shortfalls(usages, ONE, TWO) == [Shortfall(A1, PINNED_MAX, 30, 0, 40)]


def test_a_full_member_that_gets_no_pins_is_no_obstacle():
    assert not shortfalls({A0: usage(100, {0: 100}), A1: usage(100, {})}, TWO, ONE, 0.8)


def test_a_quota_applies_to_a_target_that_has_no_pins_under_it():
    usages = {A0: usage(100, {}), A1: {"quota": PinUsage(10, {LAST: 20})}}
    assert shortfalls(usages, TWO, ONE) == [Shortfall(A0, "quota", 10, 0, 20)]
