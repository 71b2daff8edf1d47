"""What waits to be sent until what it promises is durable."""

from __future__ import annotations

from kvorum.consensus.embedded.replica import WAITING_MAX, Outbox


class Rig:
    def __init__(self) -> None:
        self.durable = 0
        self.sent: list[tuple[str, int, bytes]] = []
        self.given_up: list[tuple[str, int]] = []
        self.outbox = Outbox(
            lambda: self.durable,
            lambda *frame: self.sent.append(frame),
            lambda *which: self.given_up.append(which),
        )
        self.outbox.open("a", 1)


def test_what_promises_nothing_leaves_at_once() -> None:
    rig = Rig()
    rig.outbox.post("a", b"1", 0)
    assert rig.sent == [("a", 1, b"1")]


def test_what_promises_something_waits_and_what_follows_waits_behind_it() -> None:
    rig = Rig()
    rig.outbox.post("a", b"1", 5)
    rig.outbox.post("a", b"2", 0)
    rig.outbox.post("a", b"3", 9)
    rig.outbox.release()
    assert rig.sent == []
    rig.durable = 5
    rig.outbox.release()
    assert [frame for _, _, frame in rig.sent] == [b"1", b"2"]
    rig.durable = 9
    rig.outbox.release()
    assert [frame for _, _, frame in rig.sent] == [b"1", b"2", b"3"]


def test_another_peer_doesn_t_wait() -> None:
    rig = Rig()
    rig.outbox.open("b", 2)
    rig.outbox.post("a", b"1", 5)
    rig.outbox.post("b", b"2", 0)
    assert rig.sent == [("b", 2, b"2")]


def test_a_new_connection_begins_with_nothing() -> None:
    rig = Rig()
    rig.outbox.post("a", b"1", 5)
    rig.outbox.open("a", 2)
    rig.durable = 5
    rig.outbox.release()
    rig.outbox.post("a", b"2", 5)
    assert rig.sent == [("a", 2, b"2")]


def test_without_a_connection_nothing_is_kept() -> None:
    rig = Rig()
    rig.outbox.close("a")
    rig.outbox.post("a", b"1", 0)
    rig.outbox.release()
    assert rig.sent == []


def test_too_much_costs_the_connection() -> None:
    rig = Rig()
    for _ in range(WAITING_MAX):
        rig.outbox.post("a", b"1", 5)
    assert rig.given_up == []
    rig.outbox.post("a", b"1", 5)
    assert rig.given_up == [("a", 1)]
