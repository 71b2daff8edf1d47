"""H10: linearizable reads through read barriers."""

from __future__ import annotations

from kvorum.consensus.embedded.transport.messages import AppendEntries, AppendEntriesReply
from kvorum.core.errors import DeadlineError, NotLeaderError, OverloadedError
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World


def test_h10_stock_has_no_read_index() -> None:
    stock = Stock()
    stock.lead()
    assert not [name for name in dir(stock) if "read" in name.lower() and "index" in name.lower()]
    assert stock._isLeader()  # and keeps serving reads even if deposed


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
    """Make a peer acknowledge its latest message and the entries up to `index`."""
    rig.settle()
    last = [m for p, m in rig.sent if p == peer and isinstance(m, AppendEntries)][-1]
    rig.receive(
        peer, AppendEntriesReply(rig.term, last.seq, index + 1, matches=True, rejected=False)
    )
    rig.settle()


def test_h10_reply_to_an_earlier_message_does_not_confirm_a_barrier() -> None:
    rig = Rig()
    rig.lead()
    answer(rig, "n1", 2)
    before = rig.replica.raft.seq
    outcomes: list[object] = []
    rig.replica.read_barrier(5.0, outcomes.append)
    rig.settle()
    rig.receive("n1", AppendEntriesReply(rig.term, before, 3, matches=True, rejected=False))
    rig.settle()
    assert outcomes == []
    answer(rig, "n1", 2)
    assert outcomes == [2]


def test_h10_new_leader_serves_no_read_before_its_first_commit() -> None:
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


def test_h10_isolated_leader_serves_no_read() -> None:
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


def test_barriers_are_refused_on_followers_and_over_the_limit() -> None:
    rig = Rig(reads_max=2)
    outcomes: list[object] = []
    rig.replica.read_barrier(1.0, outcomes.append)
    rig.lead()
    for _ in range(3):
        rig.replica.read_barrier(1.0, outcomes.append)
    assert [type(each) for each in outcomes] == [NotLeaderError, OverloadedError]
