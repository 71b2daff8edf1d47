"""Loans: what arrived stays until the peer was heard, or for a while, and within a bound."""

from __future__ import annotations

from kvorum.node.bulk.limits import ByteLimit
from kvorum.node.bulk.outbox import Counters, Outbox, OutgoingFrame, SendfilePins
from tests.unit.node.bulk.test_outbox import Kernel


class Stand:
    """An outbox that lends at most 50 bytes."""

    def __init__(self) -> None:
        self.kernel = Kernel()
        self.kernel.free_space = 1_000
        self.granted = ByteLimit("granted", 100)
        self.ended: list[int] = []
        self.pins = SendfilePins(self._uncharge, 50, self.ended.append)
        self.box = Outbox(self.kernel, self._end, Counters(), self.pins)  # type: ignore[arg-type]

    def _uncharge(self, grant_id: int, size: int) -> None:  # noqa: ARG002  # there is one reader
        self.granted.held -= size

    def _end(self, grant_id: int, size: int) -> None:
        self._uncharge(grant_id, size)
        self.ended.append(grant_id)

    def send(self, grant_id: int, size: int) -> None:
        self.granted.held += size
        self.box.push(OutgoingFrame(b"head", [(0, size)], grant_id, size))
        while self.box.frames:
            self.box.send(1_000)


def test_what_arrived_is_lent_until_the_peer_is_heard() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.kernel.flying = 0
    stand.box.reap()
    assert (stand.ended, stand.granted.held, stand.pins.held) == ([], 0, 30)
    stand.box.on_peer_frame()
    stand.box.reap()
    assert (stand.ended, stand.pins.held) == ([1], 0)


def test_what_has_not_arrived_does_not_end_though_the_peer_is_heard() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.box.on_peer_frame()
    stand.box.reap()
    assert (stand.ended, stand.granted.held) == ([], 30)
    stand.kernel.flying = 0
    stand.box.on_peer_frame()
    stand.box.reap()
    assert stand.ended == [1]


def test_a_loan_ends_at_the_second_look_and_a_bound_ends_it_at_once() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.send(2, 30)
    stand.kernel.flying = 0
    stand.box.reap()
    assert (stand.ended, stand.pins.held, stand.granted.held) == ([2], 30, 0)
    stand.box.expire()
    assert stand.ended == [2]
    stand.box.expire()
    assert (stand.ended, stand.pins.held) == ([2, 1], 0)


def test_the_end_of_the_connection_ends_loans() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.kernel.flying = 0
    stand.box.reap()
    stand.box.close()
    assert (stand.ended, stand.pins.held, stand.box.has_pins) == ([1], 0, False)
