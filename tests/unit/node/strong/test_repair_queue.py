"""What waits for its time is moved on by what is newer, and by nothing else."""

from __future__ import annotations

from kvorum.node.strong.repair import QUEUED_MAX, RepairQueue

ONE, OTHER = (1, b"one"), (2, b"one")


def test_a_later_version_is_given_as_long_as_the_one_before_it() -> None:
    agenda = RepairQueue()
    agenda.put(ONE, 1.0)
    agenda.put(OTHER, 1.5)
    agenda.put(ONE, 2.0)
    assert agenda.due(0.5) == []
    assert agenda.due(1.9) == [OTHER]
    assert agenda.due(2.0) == [OTHER, ONE]
    agenda.put(OTHER, None)
    assert agenda.due(9.0) == [ONE]


def test_a_round_hurries_nothing_that_waits_for_its_time() -> None:
    agenda = RepairQueue()
    agenda.put(ONE, 1.0)
    agenda.add(ONE)
    agenda.add(OTHER)
    assert agenda.due(0.5) == [OTHER]


def test_it_is_bounded_and_still_moves_what_it_has() -> None:
    agenda = RepairQueue()
    for number in range(QUEUED_MAX + 1):
        agenda.put((1, number.to_bytes(4, "big")), 1.0)
    agenda.put((1, bytes(4)), 2.0)
    assert len(agenda.due(1.0)) == QUEUED_MAX - 1
    assert len(agenda.due(2.0)) == QUEUED_MAX
