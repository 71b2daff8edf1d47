"""H1, H2, H5, H9, H11: how entries come to a follower and from a leader."""

from __future__ import annotations

from kvorum.consensus.embedded.pysyncobj_loader import NO_OP
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
)
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World


def test_h1_stock_commits_its_own_tail_because_a_snapshot_comes() -> None:
    stock = Stock()
    stock.entries(1, 1, 1)
    stock.receive(
        "p1", type="append_entries", term=2, commit_index=99, serialized=(b"part", True, False)
    )
    assert stock.raftCommitIndex == 4


def test_h1_a_piece_of_a_snapshot_commits_nothing() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    before = rig.replica.raft.commit_index
    rig.say("n2", InstallSnapshot(2, 50, 2, 1000, 0, b"part"))
    rig.settle()
    assert rig.replica.raft.commit_index == before == 1


def test_h1_a_leader_that_only_wants_to_be_heard_commits_nothing() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    rig.say("n2", AppendEntries(2, 1, 99, 0, 0, []))
    rig.settle()
    assert (rig.replica.raft.commit_index, rig.replica.raft.leader_name) == (1, "n2")


def test_h2_stock_takes_back_entries_that_match() -> None:
    stock = Stock()
    stock.entries(1, 1, 1, 1)
    stock.receive(
        "p1",
        type="append_entries",
        term=1,
        commit_index=1,
        prevLogIdx=2,
        prevLogTerm=1,
        entries=[(NO_OP, 3, 1)],
    )
    assert stock.log[-1][1] == 3


def test_h2_a_late_message_takes_nothing_back() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, 1)
    rig.append("n1", 1, (2, 1), 1)
    assert rig.terms() == [0, 1, 1, 1, 1]
    last = rig.take(AppendEntriesReply)[-1]
    assert isinstance(last, AppendEntriesReply)
    assert (last.next_index, last.matches) == (4, True)


def test_h2_a_heartbeat_takes_nothing_back() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    rig.append("n1", 1, (2, 1))
    assert rig.terms() == [0, 1, 1, 1]


def test_entries_that_contradict_take_the_place_of_those_that_were_not_committed() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, commit=2)
    rig.append("n2", 2, (2, 1), 2)
    assert rig.terms() == [0, 1, 2]


def test_a_follower_stops_rather_than_take_back_what_is_committed() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, commit=4)
    assert rig.replica.raft.commit_index == 4
    try:
        rig.append("n2", 2, (2, 1), 2)
    except AssertionError:
        assert "committed" in rig.replica.halted
    else:
        raise AssertionError("it went on")


def test_h5_stock_counts_an_answer_of_an_earlier_term() -> None:
    stock = Stock()
    stock.lead()
    stock.receive("p1", type="next_node_idx", reset=False, success=True, next_node_idx=3)
    assert stock._SyncObj__raftMatchIndex[stock.nodes["p1"]] == 2


def test_h5_an_answer_of_an_earlier_term_counts_for_nothing() -> None:
    rig = Rig()
    rig.lead()
    rig.say("n1", AppendEntriesReply(rig.term - 1, 99, 3, matches=True, rejected=False))
    rig.settle()
    assert rig.replica.raft.match_index("n1") == 0
    assert rig.replica.raft.commit_index == 1


def test_h5_an_answer_of_a_later_term_deposes_a_leader() -> None:
    rig = Rig()
    rig.lead()
    rig.say("n1", AppendEntriesReply(7, 1, 0, matches=False, rejected=False))
    rig.settle()
    assert (rig.replica.raft.is_leader, rig.term) == (False, 7)


def test_h5_a_leader_of_an_earlier_term_is_told_so() -> None:
    rig = Rig()
    rig.append("n1", 5, (1, 0))
    rig.take(AppendEntriesReply)
    rig.append("n2", 3, (1, 0), 3)
    (told,) = rig.take(AppendEntriesReply)
    assert isinstance(told, AppendEntriesReply)
    assert (told.term, told.matches, rig.terms()) == (5, False, [0])


def test_h9_stock_goes_back_one_entry_at_a_time() -> None:
    stock = Stock()
    stock.entries(*[1] * 100)
    stock.receive(
        "p1",
        type="append_entries",
        term=3,
        commit_index=1,
        prevLogIdx=101,
        prevLogTerm=2,
        entries=[],
    )
    assert stock.wire.sent[-1][1]["next_node_idx"] == 101


def test_h9_a_follower_hints_past_the_whole_term_that_contradicts() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), *[1] * 100)
    rig.take(AppendEntriesReply)
    rig.append("n2", 3, (101, 2))
    (reply,) = rig.take(AppendEntriesReply)
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.rejected, reply.next_index) == (True, 2)


def test_h9_no_more_messages_than_allowed_are_on_their_way() -> None:
    rig = Rig(inflight_max=2)
    rig.lead()
    for message in rig.take(AppendEntries):
        assert isinstance(message, AppendEntries)
        rig.say("n1", AppendEntriesReply(rig.term, message.seq, 3, matches=True, rejected=False))
    rig.settle()
    rig.take(AppendEntries)
    for number in range(10):
        rig.world.propose("n0", f"k{number}=v")
        rig.world.run(0.002)
    to_n1 = [m for p, m in _appends(rig) if p == "n1" and m.entries]
    assert len(to_n1) == 2


def _appends(rig: Rig) -> list[tuple[str, AppendEntries]]:
    rig.settle()
    return [(peer, m) for peer, m in rig.heard if isinstance(m, AppendEntries)]


def test_h9_one_contradiction_moves_a_leader_back_once() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), *[1] * 20)
    rig.lead()
    rig.take(AppendEntries)
    seq = rig.replica.raft.seq
    for _ in range(3):  # answers to messages that were on their way together
        rig.say("n1", AppendEntriesReply(rig.term, seq, 5, matches=False, rejected=True))
        rig.settle()
    sent = [m for p, m in _appends(rig) if p == "n1" and m.entries]
    assert [m.prev_index for m in sent] == [4]


def test_h11_stock_commits_with_its_own_copy_not_on_disk() -> None:
    stock = Stock()
    stock.lead()
    stock.receive("p1", type="next_node_idx", reset=False, success=True, next_node_idx=3)
    stock.doTick()
    assert stock.raftCommitIndex == 2


def test_h11_a_leader_counts_itself_only_by_what_is_on_disk() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    other, gone = [name for name in world.names if name != leader]
    world.isolate(gone)
    world.disks[leader].sync_s = 0.5
    outcomes = world.propose(leader, "b=2")
    world.run(0.3)
    assert (
        world.replicas[leader].raft.match_index(other)
        == world.replicas[leader].raft.journal.last_index
    )
    assert outcomes == []
    world.run(1.0)
    assert len(outcomes) == 1


def test_a_follower_answers_only_once_the_entries_are_on_its_disk() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1)
    rig.take(AppendEntriesReply)
    rig.disk.sync_s = 0.2
    rig.append("n1", 1, (2, 1), 1)
    assert [
        m for m in rig.take(AppendEntriesReply) if isinstance(m, AppendEntriesReply) and m.matches
    ] == []
    rig.settle(0.5)
    assert [
        m.next_index for m in rig.take(AppendEntriesReply) if isinstance(m, AppendEntriesReply)
    ][-1:] == [4]


def test_two_hundred_entries_reach_a_follower_that_lagged() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    world.write(leader, *[f"k{number}=v" for number in range(200)])
    world.heal()
    world.run(2.0)
    assert world.machines[lagging].values == world.machines[leader].values
    assert len(world.machines[lagging].values) == 200


def test_a_follower_that_lost_what_it_had_acknowledged_is_given_up() -> None:
    rig = Rig()
    rig.lead()
    rig.take(AppendEntries)
    rig.say(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 3, matches=True, rejected=False)
    )
    rig.settle(0.2)
    assert rig.replica.raft.match_index("n1") == 2
    rig.say(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 2, matches=False, rejected=True)
    )
    rig.settle()
    assert not rig.replica.status().peers["n1"].connected
    assert rig.replica.raft.is_leader
    assert rig.replica.raft.match_index("n1") == 2


def test_a_promise_of_what_nobody_sent_costs_the_connection() -> None:
    rig = Rig()
    rig.lead()
    rig.say(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 99, matches=True, rejected=False)
    )
    rig.settle()
    assert not rig.replica.status().peers["n1"].connected
    assert rig.replica.raft.commit_index == 1


def test_followers_hear_of_a_commit_at_once_where_the_leader_spreads_it() -> None:
    patient: dict[str, object] = {
        "heartbeat_s": 1.0, "election_min_s": 4.0, "election_max_s": 8.0, "quorum_silence_s": 6.0,
    }  # fmt: skip
    world = World(settings=patient)
    world.boot()
    world.connect_all()
    leader = world.leader(60.0)
    world.write(leader, "a=1")

    def behind() -> bool:
        applied = {replica.raft.applied_index for replica in world.replicas.values()}
        return len(applied) > 1

    lagged = 0
    for number in range(3):
        outcomes = world.propose(leader, f"b={number}")
        while not outcomes:
            world.run(0.01)
        world.run(0.05)
        lagged += behind()
        world.replicas[leader].raft.broadcast_commit()
        world.run(0.05)
        assert not behind()
        sent = len(world.sent)
        world.replicas[leader].raft.broadcast_commit()  # they know
        assert len(world.sent) == sent
    assert lagged
