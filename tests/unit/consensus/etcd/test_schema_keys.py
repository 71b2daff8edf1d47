"""etcd keys: ordering, parsing and range boundaries."""

from __future__ import annotations

from kvorum.consensus.etcd.schema import Keys, snapshot_name

KEYS = Keys("kvorum", "g")


def within(key: bytes, span: tuple[bytes, bytes]) -> bool:
    return span[0] <= key < span[1]


def test_entry_keys_sort_by_index_and_round_trip() -> None:
    indexes = [1, 2, 9, 10, 255, 256, 1 << 40]
    keys = [KEYS.entry(index) for index in indexes]
    assert keys == sorted(keys)
    assert [KEYS.index(key) for key in keys] == indexes
    assert KEYS.index(KEYS.head) is None
    assert KEYS.index(KEYS.member("n0")) is None
    assert keys[0] == b"kvorum/g/log/0000000000000001"


def test_a_range_of_entries_holds_both_ends() -> None:
    span = KEYS.entries(2, 9)
    assert [within(KEYS.entry(n), span) for n in (1, 2, 9, 10)] == [False, True, True, False]
    assert within(KEYS.entry((1 << 64) - 1), KEYS.entries(2))
    assert not within(KEYS.member("n0"), KEYS.entries(2))


def test_watched_range_excludes_chunks_and_other_groups() -> None:
    watched = (KEYS.head, KEYS.leader, KEYS.newest, KEYS.entry(1), KEYS.member("n0"))
    assert all(within(key, KEYS.watched) for key in watched)
    others = (KEYS.chunk("a", 0), Keys("kvorum", "g0").head, Keys("kvorum", "f").entry(1))
    assert not any(within(key, KEYS.watched) for key in others)


def test_member_key_round_trips_its_name() -> None:
    assert KEYS.member_name(KEYS.member("n0")) == "n0"
    assert KEYS.member_name(KEYS.leader) is None
    assert within(KEYS.member("~"), KEYS.members)


def test_snapshots_except_covers_all_but_the_kept_snapshots() -> None:
    names = [snapshot_name(index, bytes([index] * 8)) for index in (3, 5, 7, 16)]
    ranges = KEYS.snapshots_except(names[3], names[1])
    gone = [any(within(KEYS.chunk(name, 1), span) for span in ranges) for name in names]
    assert gone == [True, False, True, False]
    assert not any(within(key, span) for span in ranges for key in (KEYS.newest, KEYS.entry(1)))
