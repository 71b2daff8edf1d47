"""H1, H2, H5, H9, H11: log replication from leader to follower."""

from __future__ import annotations

import pytest

from kvorum.consensus.embedded.pysyncobj_loader import NO_OP
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
)
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World


def test_h1_stock_commits_an_unchecked_tail_on_a_snapshot_chunk() -> None:
    stock = Stock()
    stock.entries(1, 1, 1)
    stock.receive(
        "p1", type="append_entries", term=2, commit_index=99, serialized=(b"part", True, False)
    )
    assert stock.raftCommitIndex == 4


def test_h1_snapshot_chunk_does_not_advance_the_commit_index() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    before = rig.replica.raft.commit_index
    rig.receive("n2", InstallSnapshot(2, 50, 2, 1000, 0, b"part"))
    rig.settle()
    assert rig.replica.raft.commit_index == before == 1


def test_h1_bare_heartbeat_does_not_advance_the_commit_index() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    rig.receive("n2", AppendEntries(2, 1, 99, 0, 0, []))
    rig.settle()
    assert (rig.replica.raft.commit_index, rig.replica.raft.leader_name) == (1, "n2")


def test_h2_stock_truncates_matching_entries() -> None:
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


def test_h2_delayed_append_does_not_truncate_the_log() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, 1)
    rig.append("n1", 1, (2, 1), 1)
    assert rig.terms() == [0, 1, 1, 1, 1]
    last = rig.take(AppendEntriesReply)[-1]
    assert isinstance(last, AppendEntriesReply)
    assert (last.next_index, last.matches) == (4, True)


def test_h2_heartbeat_does_not_truncate_the_log() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1)
    rig.append("n1", 1, (2, 1))
    assert rig.terms() == [0, 1, 1, 1]


def test_conflicting_entries_replace_uncommitted_ones() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, commit=2)
    rig.append("n2", 2, (2, 1), 2)
    assert rig.terms() == [0, 1, 2]


def test_follower_halts_instead_of_truncating_committed_entries() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), 1, 1, 1, commit=4)
    assert rig.replica.raft.commit_index == 4
    try:
        rig.append("n2", 2, (2, 1), 2)
    except AssertionError:
        assert "committed" in rig.replica.halted
    else:
        raise AssertionError("it went on")


def test_h5_stock_counts_a_reply_from_an_earlier_term() -> None:
    stock = Stock()
    stock.lead()
    stock.receive("p1", type="next_node_idx", reset=False, success=True, next_node_idx=3)
    assert stock._SyncObj__raftMatchIndex[stock.nodes["p1"]] == 2


def test_h5_reply_from_an_earlier_term_is_ignored() -> None:
    rig = Rig()
    rig.lead()
    rig.receive("n1", AppendEntriesReply(rig.term - 1, 99, 3, matches=True, rejected=False))
    rig.settle()
    assert rig.replica.raft.match_index("n1") == 0
    assert rig.replica.raft.commit_index == 1


def test_h5_reply_from_a_later_term_deposes_the_leader() -> None:
    rig = Rig()
    rig.lead()
    rig.receive("n1", AppendEntriesReply(7, 1, 0, matches=False, rejected=False))
    rig.settle()
    assert (rig.replica.raft.is_leader, rig.term) == (False, 7)


def test_h5_stale_leader_receives_the_current_term() -> None:
    rig = Rig()
    rig.append("n1", 5, (1, 0))
    rig.take(AppendEntriesReply)
    rig.append("n2", 3, (1, 0), 3)
    (reply,) = rig.take(AppendEntriesReply)
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.term, reply.matches, rig.terms()) == (5, False, [0])


def test_h9_stock_backtracks_one_entry_at_a_time() -> None:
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


def test_h9_follower_hint_skips_the_conflicting_term() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), *[1] * 100)
    rig.take(AppendEntriesReply)
    rig.append("n2", 3, (101, 2))
    (reply,) = rig.take(AppendEntriesReply)
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.rejected, reply.next_index) == (True, 2)


def test_h9_inflight_appends_are_limited() -> None:
    rig = Rig(inflight_max=2)
    rig.lead()
    for message in rig.take(AppendEntries):
        assert isinstance(message, AppendEntries)
        rig.receive(
            "n1", AppendEntriesReply(rig.term, message.seq, 3, matches=True, rejected=False)
        )
    rig.settle()
    rig.take(AppendEntries)
    for number in range(10):
        rig.world.propose("n0", f"k{number}=v")
        rig.world.run(0.002)
    to_n1 = [m for p, m in _appends(rig) if p == "n1" and m.entries]
    assert len(to_n1) == 2


def _appends(rig: Rig) -> list[tuple[str, AppendEntries]]:
    rig.settle()
    return [(peer, m) for peer, m in rig.sent if isinstance(m, AppendEntries)]


def test_h9_duplicate_rejections_backtrack_once() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0), *[1] * 20)
    rig.lead()
    rig.take(AppendEntries)
    seq = rig.replica.raft.seq
    for _ in range(3):  # replies to messages that were in flight together
        rig.receive("n1", AppendEntriesReply(rig.term, seq, 5, matches=False, rejected=True))
        rig.settle()
    sent = [m for p, m in _appends(rig) if p == "n1" and m.entries]
    assert [m.prev_index for m in sent] == [4]


def test_h11_stock_commits_before_its_own_copy_is_durable() -> None:
    stock = Stock()
    stock.lead()
    stock.receive("p1", type="next_node_idx", reset=False, success=True, next_node_idx=3)
    stock.doTick()
    assert stock.raftCommitIndex == 2


def test_h11_leader_counts_only_its_durable_entries() -> None:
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


def test_follower_acknowledges_only_durable_entries() -> None:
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


def test_lagging_follower_catches_up_on_200_entries() -> None:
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


def test_follower_that_lost_acknowledged_entries_is_disconnected() -> None:
    rig = Rig()
    rig.lead()
    rig.take(AppendEntries)
    rig.receive(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 3, matches=True, rejected=False)
    )
    rig.settle(0.2)
    assert rig.replica.raft.match_index("n1") == 2
    rig.receive(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 2, matches=False, rejected=True)
    )
    rig.settle()
    assert not rig.replica.status().peers["n1"].connected
    assert rig.replica.raft.is_leader
    assert rig.replica.raft.match_index("n1") == 2


def test_follower_that_acknowledges_unsent_entries_is_disconnected() -> None:
    rig = Rig()
    rig.lead()
    rig.receive(
        "n1", AppendEntriesReply(rig.term, rig.replica.raft.seq, 99, matches=True, rejected=False)
    )
    rig.settle()
    assert not rig.replica.status().peers["n1"].connected
    assert rig.replica.raft.commit_index == 1


SLOW_TIMERS = {
    "heartbeat_s": 1.0, "election_min_s": 4.0, "election_max_s": 8.0, "quorum_silence_s": 6.0,
}  # fmt: skip


def test_broadcast_commit_updates_followers_immediately() -> None:
    world = World(settings=SLOW_TIMERS)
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
        world.replicas[leader].raft.broadcast_commit()  # followers are up to date
        assert len(world.sent) == sent
    assert lagged


@pytest.mark.parametrize(("count", "is_announced"), [(1, False), (8, True)])
def test_only_a_large_commit_is_announced_before_the_next_heartbeat(count, is_announced) -> None:
    world = World(settings=SLOW_TIMERS)
    world.boot()
    world.connect_all()
    leader = world.leader(60.0)
    world.write(leader, "a=1")
    in_step = []
    for _ in range(3):  # a heartbeat may fall into one of them
        outcomes = [world.propose(leader, f"b={number}") for number in range(count)]
        while not all(outcomes):
            world.run(0.01)
        world.run(0.05)
        applied = {replica.raft.applied_index for replica in world.replicas.values()}
        in_step.append(len(applied) == 1)
    assert all(in_step) == is_announced
