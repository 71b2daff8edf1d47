"""The change feed: bounded, ordered, and explicit about discarded history."""

from __future__ import annotations

from kvorum.consensus.machines.change_feed import Change, ChangeFeed


def change(revision: int, name: bytes = b"n", value: bytes = b"") -> Change:
    return Change(revision, 1, name, value)


def numbers(changes: list[Change] | None) -> list[int] | None:
    return None if changes is None else [one.revision for one in changes]


def test_since_returns_newer_changes_in_pages() -> None:
    feed = ChangeFeed()
    for revision in range(1, 6):
        feed.add(change(revision))
    assert numbers(feed.since(0, 3)) == [1, 2, 3]
    assert numbers(feed.since(3, 3)) == [4, 5]
    assert numbers(feed.since(5, 3)) == []


def test_changes_of_one_revision_are_not_split() -> None:
    feed = ChangeFeed()
    for revision in (1, 2, 2, 2, 3):
        feed.add(change(revision))
    assert numbers(feed.since(0, 2)) == [1, 2, 2, 2]


def test_since_returns_none_for_discarded_history() -> None:
    feed = ChangeFeed(changes_max=3)
    for revision in (1, 2, 2, 3, 4):
        feed.add(change(revision))
    assert feed.after == 2
    assert feed.since(1, 9) is None  # part of revision 2 was discarded
    assert numbers(feed.since(2, 9)) == [3, 4]


def test_feed_is_bounded_in_bytes() -> None:
    feed = ChangeFeed(bytes_max=1_000)
    for revision in range(1, 10):
        feed.add(change(revision, value=bytes(300)))
    assert numbers(feed.since(feed.after, 9)) == [8, 9]


def test_a_restored_feed_begins_at_its_revision() -> None:
    feed = ChangeFeed()
    feed.add(change(1))
    feed.reset(7)
    assert feed.since(6, 9) is None
    assert feed.since(7, 9) == []
