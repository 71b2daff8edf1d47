"""H10: reads that see all that was acknowledged before them."""

from __future__ import annotations

from kvorum.consensus.embedded.transport.messages import AppendEntries, AppendEntriesReply
from kvorum.core.errors import DeadlineError, NotLeaderError, OverloadedError
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World


def test_h10_stock_has_no_way_to_know_that_a_read_is_current() -> None:
    stock = Stock()
    stock.lead()
    assert not [name for name in dir(stock) if "read" in name.lower() and "index" in name.lower()]
    assert stock._isLeader()  # and goes on to answer, whoever leads by now


def test_h10_a_barrier_waits_for_a_quorum() -> None:
    rig = Rig()
    rig.lead()
    outcomes: list[object] = []
    rig.replica.read_barrier(5.0, outcomes.append)
    answer(rig, "n1", 2)  # the term's first entry commits, and a round begins
    assert outcomes == []
    answer(rig, "n1", 2)
    assert outcomes == [2]


def answer(rig: Rig, peer: str, index: int) -> None:
    """Let a peer confirm the last message that it got, and have entries up to `index`."""
    rig.settle()
    last = [m for p, m in rig.heard if p == peer and isinstance(m, AppendEntries)][-1]
    rig.say(peer, AppendEntriesReply(rig.term, last.seq, index + 1, matches=True, rejected=False))
    rig.settle()


def test_h10_an_answer_to_an_earlier_message_confirms_nothing() -> None:
    rig = Rig()
    rig.lead()
    answer(rig, "n1", 2)
    before = rig.replica.raft.seq
    outcomes: list[object] = []
    rig.replica.read_barrier(5.0, outcomes.append)
    rig.settle()
    rig.say("n1", AppendEntriesReply(rig.term, before, 3, matches=True, rejected=False))
    rig.settle()
    assert outcomes == []
    answer(rig, "n1", 2)
    assert outcomes == [2]


def test_h10_a_new_leader_reads_nothing_before_it_has_committed() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1)
    rig.lead()
    outcomes: list[object] = []
    rig.replica.read_barrier(5.0, outcomes.append)
    answer(rig, "n1", 2)
    assert outcomes == []
    answer(rig, "n1", 3)
    answer(rig, "n1", 3)
    assert outcomes == [3]


def test_h10_a_leader_cut_off_answers_no_read() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    world.isolate(leader)
    outcomes: list[object] = []
    world.replicas[leader].read_barrier(0.2, outcomes.append)
    world.run(0.3)
    assert isinstance(outcomes[0], DeadlineError)
    later: list[object] = []
    world.replicas[leader].read_barrier(5.0, later.append)
    world.run(1.0)
    assert isinstance(later[0], NotLeaderError)


def test_many_barriers_share_one_round() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.run(0.3)
    world.sent.clear()
    outcomes: list[object] = []
    for _ in range(500):
        world.replicas[leader].read_barrier(1.0, outcomes.append)
    world.run(0.02)
    assert outcomes == [2] * 500
    assert len([each for each in world.sent if each[0] == leader]) <= 6


def test_a_follower_refuses_and_too_many_are_refused() -> None:
    rig = Rig(reads_max=2)
    outcomes: list[object] = []
    rig.replica.read_barrier(1.0, outcomes.append)
    rig.lead()
    for _ in range(3):
        rig.replica.read_barrier(1.0, outcomes.append)
    assert [type(each) for each in outcomes] == [NotLeaderError, OverloadedError]
