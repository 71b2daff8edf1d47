"""The outbox holds each frame until the state that it depends on is durable."""

from __future__ import annotations

from kvorum.consensus.embedded.replica import WAITING_MAX, Outbox


class Rig:
    def __init__(self) -> None:
        self.durable = 0
        self.sent: list[tuple[str, int, bytes]] = []
        self.disconnected: list[tuple[str, int]] = []
        self.outbox = Outbox(
            lambda: self.durable,
            lambda *frame: self.sent.append(frame),
            lambda *which: self.disconnected.append(which),
        )
        self.outbox.open("a", 1)


def test_frame_without_a_durability_dependency_is_sent_immediately() -> None:
    rig = Rig()
    rig.outbox.post("a", b"1", 0)
    assert rig.sent == [("a", 1, b"1")]


def test_frames_wait_for_durability_in_order() -> None:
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


def test_waiting_frame_does_not_block_other_peers() -> None:
    rig = Rig()
    rig.outbox.open("b", 2)
    rig.outbox.post("a", b"1", 5)
    rig.outbox.post("b", b"2", 0)
    assert rig.sent == [("b", 2, b"2")]


def test_new_connection_discards_waiting_frames() -> None:
    rig = Rig()
    rig.outbox.post("a", b"1", 5)
    rig.outbox.open("a", 2)
    rig.durable = 5
    rig.outbox.release()
    rig.outbox.post("a", b"2", 5)
    assert rig.sent == [("a", 2, b"2")]


def test_frames_without_a_connection_are_dropped() -> None:
    rig = Rig()
    rig.outbox.close("a")
    rig.outbox.post("a", b"1", 0)
    rig.outbox.release()
    assert rig.sent == []


def test_outbox_overflow_closes_the_connection() -> None:
    rig = Rig()
    for _ in range(WAITING_MAX):
        rig.outbox.post("a", b"1", 5)
    assert rig.disconnected == []
    rig.outbox.post("a", b"1", 5)
    assert rig.disconnected == [("a", 1)]
