"""Loans: what arrived stays until the peer was heard, or for a while, and within a bound."""

from __future__ import annotations

from kvorum.node.bulk.limits import Bound
from kvorum.node.bulk.outbox import Counters, Loans, Outbox, Outgoing
from tests.unit.node.bulk.test_outbox import Kernel


class Stand:
    """An outbox that lends at most 50 bytes."""

    def __init__(self) -> None:
        self.kernel = Kernel()
        self.kernel.room = 1_000
        self.granted = Bound("granted", 100)
        self.ended: list[int] = []
        self.loans = Loans(self._let_go, 50, self.ended.append)
        self.box = Outbox(self.kernel, self._end, Counters(), self.loans)  # type: ignore[arg-type]

    def _let_go(self, grant_id: int, size: int) -> None:  # noqa: ARG002  # there is one reader
        self.granted.held -= size

    def _end(self, grant_id: int, size: int) -> None:
        self._let_go(grant_id, size)
        self.ended.append(grant_id)

    def send(self, grant_id: int, size: int) -> None:
        self.granted.held += size
        self.box.push(Outgoing(b"head", [(0, size)], grant_id, size))
        self.box.send(1_000)


def test_what_arrived_is_lent_until_the_peer_is_heard() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.kernel.flying = 0
    stand.box.settle()
    assert (stand.ended, stand.granted.held, stand.loans.held) == ([], 0, 30)
    stand.box.hear()
    stand.box.settle()
    assert (stand.ended, stand.loans.held) == ([1], 0)


def test_what_has_not_arrived_does_not_end_though_the_peer_is_heard() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.box.hear()
    stand.box.settle()
    assert (stand.ended, stand.granted.held) == ([], 30)
    stand.kernel.flying = 0
    stand.box.hear()
    stand.box.settle()
    assert stand.ended == [1]


def test_a_loan_ends_at_the_second_look_and_a_bound_ends_it_at_once() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.send(2, 30)
    stand.kernel.flying = 0
    stand.box.settle()
    assert (stand.ended, stand.loans.held, stand.granted.held) == ([2], 30, 0)
    stand.box.expire()
    assert stand.ended == [2]
    stand.box.expire()
    assert (stand.ended, stand.loans.held) == ([2, 1], 0)


def test_the_end_of_the_connection_ends_loans() -> None:
    stand = Stand()
    stand.send(1, 30)
    stand.kernel.flying = 0
    stand.box.settle()
    stand.box.close()
    assert (stand.ended, stand.loans.held, stand.box.lends) == ([1], 0, False)
