"""ReplicationQueue: order, limits, windows, acknowledgement and reconnection."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events.base import NamespaceId, Replicate, ReplicateTombstone
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.engine.replication_queue import QueueEntry, QueueLag, ReplicationQueue

SPACE = NamespaceId("t", "n")


def store(key: int, size_bytes: int = 10) -> Replicate:
    return Replicate(SPACE, bytes([key]), 0, 2, 1, size_bytes, overwrite=False)


def tombstone(key: int) -> ReplicateTombstone:
    return ReplicateTombstone(SPACE, (bytes([key]),), 0, 2, 1)


def sequences(entries: tuple[QueueEntry, ...]) -> list[int]:
    return [entry.sequence for entry in entries]


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["push", "push", "push", "bury", "take", "acknowledge", "reconnect"]),
        st.integers(0, 5),
        st.integers(0, 40),
    ),
    max_size=80,
)


class NaiveQueue:
    """A list-based model of a queue of 8 entries and 120 bytes, with a window of 3 and 60."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, Replicate | ReplicateTombstone]] = []
        self.sent: set[int] = set()
        self.pushed = self.overflowed = self.last_sent = 0

    def bytes(self, *, sent: bool = False) -> int:
        return sum(
            one.size_bytes
            for at, one in self.entries
            if isinstance(one, Replicate) and (at in self.sent or not sent)
        )

    def push(self, effect: Replicate | ReplicateTombstone) -> None:
        self.pushed += 1
        if isinstance(effect, Replicate):
            self.entries = [
                (at, one)
                for at, one in self.entries
                if at in self.sent or not isinstance(one, Replicate) or one.key != effect.key
            ]
        self.entries.append((self.pushed, effect))
        while len(self.entries) > 8 or self.bytes() > 120:
            waiting = [pair for pair in self.entries if pair[0] not in self.sent]
            if not waiting:
                break
            stores = [pair for pair in waiting if isinstance(pair[1], Replicate)]
            self.entries.remove((stores or waiting)[0])
            self.overflowed += 1

    def take(self) -> list[int]:
        taken = []
        for at, one in self.entries:
            size = one.size_bytes if isinstance(one, Replicate) else 0
            if at in self.sent:
                continue
            if len(self.sent) >= 3 or (self.sent and self.bytes(sent=True) + size > 60):
                break
            self.sent.add(at)
            self.last_sent = max(self.last_sent, at)
            taken.append(at)
        return taken

    def acknowledge(self, position: int) -> int:
        before = len(self.entries)
        self.sent = {at for at in self.sent if at > position}
        self.entries = [pair for pair in self.entries if pair[0] > position]
        return before - len(self.entries)

    def reconnect(self) -> None:
        stores = [(at, one) for at, one in self.entries if isinstance(one, Replicate)]
        again = {at for at, one in stores if any(o.key == one.key and a > at for a, o in stores)}
        self.entries = [pair for pair in self.entries if pair[0] not in again]
        self.sent.clear()


@given(STEPS)
def test_random_use_agrees_with_a_naive_list(steps: list[tuple[str, int, int]]) -> None:
    """Goal: every dropped entry is counted, order is preserved, and limits hold."""
    queue, naive = ReplicationQueue(8, 120, window_entries=3, window_bytes=60), NaiveQueue()
    for step, key, number in steps:
        if step in {"push", "bury"}:
            effect = store(key, number) if step == "push" else tombstone(key)
            naive.push(effect)
            assert queue.push(effect, 0) == naive.pushed
        elif step == "take":
            assert sequences(queue.take()) == naive.take()
        elif step == "acknowledge" and naive.last_sent:
            position = max(queue.acknowledged, naive.last_sent - number % 4)
            assert queue.acknowledge(position) == naive.acknowledge(position)
            assert queue.acknowledged == position
        elif step == "reconnect":
            queue.reconnect()
            naive.reconnect()
        assert len(queue) == len(naive.entries)
        assert queue.overflowed == naive.overflowed
        assert queue.lag(0).bytes == naive.bytes()


def test_unacknowledged_entries_are_resent_in_order_after_a_reconnect() -> None:
    queue = ReplicationQueue(8, 1_000, window_entries=2)
    for key in range(4):
        queue.push(store(key), key)
    assert sequences(queue.take()) == [1, 2]
    queue.acknowledge(1)
    queue.reconnect()
    assert sequences(queue.take()) == [2, 3]
    assert sequences(queue.take()) == []


def test_overflow_drops_and_counts_the_oldest_unsent_entry() -> None:
    queue = ReplicationQueue(3, 1_000, window_entries=1)
    for key in range(3):
        queue.push(store(key), 0)
    assert sequences(queue.take()) == [1]
    queue.push(store(9), 0)
    assert queue.overflowed == 1
    queue.acknowledge(1)
    assert sequences(queue.take()) == [3]


def test_overflow_drops_blocks_before_tombstones() -> None:
    """Goal: a peer that was unreachable for long still receives the deletes that it missed."""
    queue = ReplicationQueue(10, 100)
    queue.push(tombstone(1), 0)
    for key in range(2, 20):
        queue.push(store(key, 30), 0)
    assert sequences(queue.take()) == [1, 17, 18, 19]
    assert queue.overflowed == 15


def test_a_busy_namespace_does_not_displace_the_invalidation_of_another() -> None:
    queue = ReplicationQueue(3, 100)
    quiet = DropOverwritten(NamespaceId("t", "quiet"), b"q", 0, 1)
    queue.push(quiet, 0)
    queue.take()
    queue.reconnect()
    for key in range(5):
        queue.push(tombstone(key), 0)
        queue.push(DropOverwritten(SPACE, bytes([key]), 0, 1), 0)
    assert queue.lost_changes == 2 + 3
    queue.acknowledge(queue.take()[-1].sequence)
    assert quiet in [entry.effect for entry in queue.take()]


def test_block_queued_twice_is_sent_once_and_its_tombstone_is_kept() -> None:
    queue = ReplicationQueue(8, 1_000)
    queue.push(store(1), 0)
    queue.push(tombstone(1), 0)
    queue.push(store(1), 0)
    entries = queue.take()
    assert sequences(entries) == [2, 3]
    assert isinstance(entries[0].effect, ReplicateTombstone)


def test_block_larger_than_the_window_is_sent_alone() -> None:
    queue = ReplicationQueue(8, 1_000, window_bytes=50)
    queue.push(store(1, 200), 0)
    queue.push(store(2, 10), 0)
    assert sequences(queue.take()) == [1]
    assert sequences(queue.take()) == []
    queue.acknowledge(1)
    assert sequences(queue.take()) == [2]


def test_lag_reports_unacknowledged_entries_bytes_and_oldest_age() -> None:
    queue = ReplicationQueue(8, 1_000, window_entries=1)
    assert queue.lag(5) == QueueLag(0, 0, 0)
    queue.push(store(1, 7), 100)
    queue.push(store(2, 8), 200)
    queue.take()
    assert queue.lag(250) == QueueLag(2, 15, 150)
    queue.acknowledge(1)
    assert queue.lag(250) == QueueLag(1, 8, 50)


def test_refused_entries_are_counted_once_and_only_if_they_were_sent() -> None:
    queue = ReplicationQueue(8, 1_000)
    for key in range(3):
        queue.push(store(key), 0)
    queue.take()
    queue.acknowledge(2, refused=[2, 77])
    queue.acknowledge(2, refused=[2])
    assert queue.refused == 1
    assert list(queue.refusals) == [store(1)]


def test_late_acknowledgement_avoids_resending() -> None:
    queue = ReplicationQueue(8, 1_000)
    for key in range(3):
        queue.push(store(key), 0)
    queue.take()
    queue.reconnect()
    assert queue.acknowledge(2, refused=[1]) == 2
    assert queue.refused == 1
    assert sequences(queue.take()) == [3]


def test_acknowledgement_of_an_unsent_entry_is_refused() -> None:
    queue = ReplicationQueue(8, 1_000, window_entries=1)
    queue.push(store(1), 0)
    queue.push(store(2), 0)
    queue.take()
    with pytest.raises(InvalidArgumentError):
        queue.acknowledge(2)
    assert len(queue) == 2


@pytest.mark.parametrize(("entries", "size_bytes", "window"), [(4, 0, 1), (4, 100, 0), (0, 100, 1)])
def test_invalid_queue_limits_are_refused(entries: int, size_bytes: int, window: int) -> None:
    with pytest.raises(InvalidArgumentError):
        ReplicationQueue(entries, size_bytes, window_entries=window)


@pytest.mark.parametrize(("size_bytes", "needed"), [(40, 3), (1, 4)])
def test_batch_is_full_by_unsent_bytes_or_entries(size_bytes, needed):
    queue = ReplicationQueue(100, 1000, window_entries=8, batch_bytes=100)
    for key in range(needed):
        assert not queue.has_batch
        queue.push(store(key, size_bytes), 0)
    assert queue.has_batch
    queue.take()
    assert not queue.has_batch
