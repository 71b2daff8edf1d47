"""RepairQueue: only a newer version changes the due time of a queued entry."""

from __future__ import annotations

from kvorum.node.member.strong.repair import QUEUED_MAX, RepairQueue

ONE, OTHER = (1, b"one"), (2, b"one")


def test_put_replaces_or_removes_an_entrys_due_time() -> None:
    queue = RepairQueue()
    queue.put(ONE, 1.0)
    queue.put(OTHER, 1.5)
    queue.put(ONE, 2.0)
    assert queue.due(0.5) == []
    assert queue.due(1.9) == [OTHER]
    assert queue.due(2.0) == [OTHER, ONE]
    queue.put(OTHER, None)
    assert queue.due(9.0) == [ONE]


def test_add_does_not_bring_a_queued_entry_forward() -> None:
    queue = RepairQueue()
    queue.put(ONE, 1.0)
    queue.add(ONE)
    queue.add(OTHER)
    assert queue.due(0.5) == [OTHER]


def test_full_queue_drops_new_entries_but_still_reschedules_queued_ones() -> None:
    queue = RepairQueue()
    for number in range(QUEUED_MAX + 1):
        queue.put((1, number.to_bytes(4, "big")), 1.0)
    queue.put((1, bytes(4)), 2.0)
    assert len(queue.due(1.0)) == QUEUED_MAX - 1
    assert len(queue.due(2.0)) == QUEUED_MAX
