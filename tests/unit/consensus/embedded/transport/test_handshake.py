"""The handshake: rejection of unknown peers and incarnations, and readmission of lost disks."""

from __future__ import annotations

import pytest

from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage.wal_format import Admission, VoterState
from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    AppendEntriesReply,
    Hello,
    PreVoteReply,
    Reject,
    RejectReason,
    RequestVote,
    VoteReply,
    Welcome,
    encode,
)
from kvorum.consensus.interface import Applied
from kvorum.core.errors import InvalidArgumentError
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.world import MemoryDisk, World

VOTERS = ("n0", "n1", "n2")


def hello(**changes: object) -> Hello:
    fields = {
        "version": FORMAT_VERSION,
        "cluster": "c",
        "group": "g",
        "node": "n1",
        "voters": VOTERS,
        "incarnation": 1001,
        "readmitted": 0,
    }
    return Hello(**(fields | changes))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"version": FORMAT_VERSION + 1}, RejectReason.VERSION),
        ({"cluster": "other"}, RejectReason.CLUSTER),
        ({"group": "other"}, RejectReason.GROUP),
        ({"node": "n2"}, RejectReason.NAME),
        ({"voters": ("n0", "n1")}, RejectReason.VOTERS),
        ({"incarnation": 5}, RejectReason.INCARNATION),
    ],
)
def test_mismatched_hello_is_rejected_with_a_reason(
    wrong: dict[str, object], reason: RejectReason
) -> None:
    rig = Rig()
    rig.settle()
    rig.take(Reject)
    rig.epoch += 1
    rig.world.epochs[frozenset(("n0", "n1"))] = rig.epoch
    rig.replica.connected("n1", rig.epoch)
    rig.receive("n1", hello(**wrong))
    rig.receive("n1", Welcome(ready=True))
    (refuse,) = rig.take(Reject)
    assert isinstance(refuse, Reject)
    assert refuse.reason is reason
    assert refuse.text == rig.replica.status().peers["n1"].refused
    assert not rig.replica.status().peers["n1"].connected
    rig.receive("n1", AppendEntries(9, 1, 1, 1, 0, [(9, b"\x01")]))
    rig.settle()
    assert rig.term == 0


def test_repeated_rejections_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    world.boot()
    leader = world.leader()
    lost = next(name for name in world.names if name != leader)
    lose_disk(world, lost)
    world.boot(lost, rejoin=True)
    world.run(10.0)
    assert 2 <= len([r for r in caplog.records if "rejected" in r.getMessage()]) <= 4
    for one, other in ((leader, lost), (lost, leader)):
        assert "lost its disk" in world.replicas[one].status().peers[other].refused


def test_message_before_hello_is_ignored() -> None:
    rig = Rig()
    rig.epoch += 1
    rig.world.epochs[frozenset(("n0", "n1"))] = rig.epoch
    rig.replica.connected("n1", rig.epoch)
    rig.receive("n1", RequestVote(9, 9, 9, transfer=True))
    assert rig.take(VoteReply) == []
    assert rig.term == 0


def test_welcome_is_sent_only_after_the_peers_incarnation_is_durable() -> None:
    rig = Rig()
    rig.world.crash("n0")
    rig.world.disks["n0"] = MemoryDisk(rig.world.clock)
    rig.world.boot("n0")
    rig.take(Welcome)
    rig.disk.sync_s = 0.2
    rig.connect("n1")
    assert rig.take(Welcome) == []
    rig.settle(0.25)
    assert len(rig.take(Welcome)) == 1
    assert rig.replica.wal.admissions == {"n1": Admission(1001, 0)}


def test_bootstrap_waits_until_all_voters_have_accepted_each_other() -> None:
    world = World()
    world.boot("n0", "n1")
    world.run(10.0)
    assert {r.wal.voter_state for r in world.replicas.values()} == {VoterState.BOOTSTRAPPING}
    assert {r.raft.term for r in world.replicas.values()} == {0}
    world.boot("n2")
    world.leader()
    assert {r.wal.voter_state for r in world.replicas.values()} == {VoterState.MEMBER}
    world.crash("n2")
    world.crash("n0", "n1")
    world.boot("n0", "n1")
    world.write(world.leader(), "a=1")


def test_bootstrapping_replica_ignores_append_entries() -> None:
    rig = Rig()
    rig.world.crash("n0")
    rig.world.disks["n0"] = MemoryDisk(rig.world.clock)
    rig.world.boot("n0")
    rig.connect("n1")
    rig.settle()
    rig.append("n1", 5, (1, 0), 5)
    assert rig.take(AppendEntriesReply) == []
    assert (rig.term, rig.terms()) == (0, [0])
    rig.connect("n2")
    rig.settle()
    rig.append("n1", 5, (1, 0), 5)
    assert len(rig.take(AppendEntriesReply)) == 1


def test_events_from_an_earlier_connection_are_ignored() -> None:
    rig = Rig()
    epoch = rig.world.epochs[frozenset(("n0", "n1"))]
    rig.connect("n1")
    rig.settle()
    rig.replica.received("n1", epoch, encode(AppendEntries(9, 1, 1, 1, 0, [])))
    rig.replica.disconnected("n1", epoch)
    rig.settle()
    assert rig.term == 0
    assert rig.replica.status().peers["n1"].connected


def lose_disk(world: World, name: str) -> None:
    world.crash(name)
    world.disks[name] = MemoryDisk(world.clock)


def test_a_voter_that_lost_its_disk_is_refused_and_waits_for_readmission() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    lost = next(name for name in world.names if name != leader)
    lose_disk(world, lost)
    world.boot(lost)
    world.run(2.0)
    assert world.replicas[lost].awaits_readmission
    assert not world.replicas[lost].status().is_voter
    assert world.machines[lost].values == {}
    world.write(leader, "b=2")


def test_automatic_readmission_needs_a_silent_old_disk_and_a_healthy_majority() -> None:
    world = World()
    world.boot()
    name = world.leader()
    leader = world.replicas[name]
    lost, other = [one for one in world.names if one != name]
    assert "still be in use" in leader.readmission_blocker(lost, 777)
    lose_disk(world, lost)
    world.boot(lost)
    fresh = world.replicas[lost].identity.incarnation
    world.run(1.0)
    assert "still be in use" in leader.readmission_blocker(lost, fresh)
    world.run(3.0)
    assert leader.readmission_blocker(lost, fresh) == ""
    assert "does not lead" in world.replicas[other].readmission_blocker(lost, fresh)
    world.crash(other)
    world.run(0.1)
    assert leader.readmission_blocker(lost, fresh) == "only 1 of 3 voters are healthy"


def test_two_empty_disks_never_outvote_the_one_that_has_the_data() -> None:
    world = World()
    world.boot()
    world.write(world.leader(), "a=1")
    for name in ("n0", "n1"):
        lose_disk(world, name)
    world.boot("n0", "n1")
    world.run(10.0)
    assert not any(replica.raft.is_leader for replica in world.replicas.values())
    assert [world.replicas[name].awaits_readmission for name in VOTERS] == [True, True, False]


def test_readmitted_voter_catches_up_and_counts_toward_the_quorum() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, *[f"k{number}=v" for number in range(50)])
    lost, other = [name for name in world.names if name != leader]
    lose_disk(world, lost)
    world.boot(lost, rejoin=True)
    world.run(2.0)
    assert not world.replicas[lost].halted
    assert not world.replicas[lost].status().is_voter
    assert not world.replicas[leader].status().peers[lost].connected
    outcomes: list[object] = []
    fresh = world.replicas[lost].identity.incarnation
    world.replicas[leader].propose_readmission(lost, fresh, 2.0, outcomes.append)
    world.run(3.0)
    assert len(outcomes) == 1
    assert not isinstance(outcomes[0], Exception)
    assert world.replicas[lost].status().is_voter
    assert world.machines[lost].values == world.machines[leader].values
    # It now counts toward the quorum: the group survives the loss of another voter.
    world.crash(other)
    world.write(world.leader(), "last=1")
    world.crash(lost)
    world.boot(lost)
    world.run(2.0)
    assert world.replicas[lost].status().is_voter


def test_voter_learns_of_its_readmission_from_a_snapshot() -> None:
    world = World(settings={"snapshot_entries": 20, "keep_entries": 0, "segment_bytes": 500})
    world.boot()
    leader = world.leader()
    lost = next(name for name in world.names if name != leader)
    lose_disk(world, lost)
    world.boot(lost, rejoin=True)
    fresh = world.replicas[lost].identity.incarnation
    world.isolate(lost)
    outcomes: list[object] = []
    world.replicas[leader].propose_readmission(lost, fresh, 2.0, outcomes.append)
    world.write(leader, *[f"k{number}=v" for number in range(60)])
    world.run(1.0)
    world.heal()
    world.run(3.0)
    assert world.replicas[lost].raft.snapshots.latest.index > 20
    assert world.replicas[lost].status().is_voter


def test_old_disk_is_refused_after_its_replacement_is_readmitted() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    lost = next(name for name in world.names if name != leader)
    world.crash(lost)
    old = world.disks[lost]
    world.disks[lost] = MemoryDisk(world.clock)
    world.boot(lost, rejoin=True)
    fresh = world.replicas[lost].identity.incarnation
    world.replicas[leader].propose_readmission(lost, fresh, 2.0, lambda _: None)
    world.run(3.0)
    world.crash(lost)
    world.disks[lost] = old
    world.boot(lost)
    world.run(3.0)
    assert "knows it as" in world.replicas[lost].halted


def test_joining_replica_neither_votes_nor_campaigns() -> None:
    rig_world = World()
    rig_world.boot("n0", rejoin=True)
    replica = rig_world.replicas["n0"]
    rig_world.run(5.0)
    assert (replica.raft.term, replica.wal.voter_state) == (0, VoterState.JOINING)
    rig = Rig(rejoin=True)
    rig.receive("n1", RequestVote(3, 99, 2, transfer=False))
    (vote,) = rig.take(VoteReply)
    assert isinstance(vote, VoteReply)
    assert (vote.granted, vote.term) == (False, 3)
    rig.settle(3.0)
    assert rig.term == 3
    rig.receive("n1", PreVoteReply(3, 3, granted=True))
    rig.settle()
    assert not rig.replica.raft.is_leader


def test_old_incarnation_is_ignored_as_soon_as_it_is_replaced() -> None:
    rig = Rig()
    rig.lead()
    rig.replica.propose_readmission("n1", 777, 9.0, lambda _: None)
    rig.settle()
    last = rig.replica.raft.journal.last_index
    seq = rig.replica.raft.seq
    epoch = rig.world.epochs[frozenset(("n0", "n1"))]
    rig.receive("n2", AppendEntriesReply(rig.term, seq, last + 1, matches=True, rejected=False))
    rig.world.run(0.0)
    rig.replica._work()
    assert rig.replica.raft.readmitted["n1"] == Admission(777, last)
    late = AppendEntriesReply(rig.term, seq + 9, last + 1, matches=True, rejected=False)
    rig.replica.received("n1", epoch, encode(late))
    assert rig.replica.raft.match_index("n1") == 0
    rig.connect("n1", 777)
    rig.settle()
    assert rig.replica.status().peers["n1"].connected


def test_returning_replica_accepts_a_leader_readmitted_in_its_absence() -> None:
    world = World(5)
    world.boot()
    leader = world.leader()
    lost, away, *_ = [name for name in world.names if name != leader]
    world.crash(away)
    lose_disk(world, lost)
    world.boot(lost, rejoin=True)
    world.run(1.0)
    fresh = world.replicas[lost].identity.incarnation
    world.replicas[leader].propose_readmission(lost, fresh, 2.0, lambda _: None)
    world.run(3.0)
    world.replicas[leader].transfer(lost, 2.0, lambda _: None)
    world.run(1.0)
    assert world.leader() == lost
    world.boot(away)
    world.write(lost, "a=1")
    world.run(2.0)
    assert world.machines[away].values == {"a": "1"}
    assert world.leader() == lost


def test_later_readmission_wins_between_two_incarnations() -> None:
    rig = Rig()
    rig.connect("n1", 777, readmitted=40)
    rig.settle()
    assert rig.replica.status().peers["n1"].connected
    for number, readmitted in ((1001, 0), (888, 39), (888, 40)):
        rig.take(Reject)
        rig.connect("n1", number, readmitted)
        rig.settle()
        assert not rig.replica.status().peers["n1"].connected
        (refuse,) = rig.take(Reject)
        assert isinstance(refuse, Reject)
        assert refuse.reason is RejectReason.INCARNATION
    rig.replica.readmit("n1", Admission(888, 39))  # an older readmission from its log
    assert rig.replica.wal.admissions["n1"] == Admission(777, 40)
    rig.connect("n1", 888, readmitted=41)
    rig.settle()
    assert rig.replica.status().peers["n1"].connected


def test_admissions_survive_a_restart() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    lost = next(name for name in world.names if name != leader)
    lose_disk(world, lost)
    world.boot(lost, rejoin=True)
    fresh = world.replicas[lost].identity.incarnation
    outcomes: list[object] = []
    world.replicas[leader].propose_readmission(lost, fresh, 2.0, outcomes.append)
    world.run(3.0)
    (applied,) = outcomes
    assert isinstance(applied, Applied)
    world.crash(*world.names)
    world.boot()
    for name in world.names:
        assert world.replicas[name].wal.admissions[lost] == Admission(fresh, applied.index)


def test_only_voters_of_the_group_are_readmitted() -> None:
    rig = Rig()
    rig.lead()
    outcomes: list[object] = []
    for node in ("n0", "nobody"):
        rig.replica.propose_readmission(node, 5, 1.0, outcomes.append)
    assert [type(each) for each in outcomes] == [InvalidArgumentError] * 2


@pytest.mark.parametrize("frame", [b"", b"\xff", b"\x94\x01", b"\xc1" * 50, b"\x93\x09\x01"])
def test_malformed_frame_closes_only_its_connection(frame: bytes) -> None:
    rig = Rig()
    key = frozenset(("n0", "n1"))
    rig.replica.received("n1", rig.world.epochs[key], frame)
    rig.settle()
    assert key not in rig.world.epochs
    assert not rig.replica.halted
    assert not rig.replica.status().peers["n1"].connected
    assert rig.replica.status().peers["n2"].connected


def test_disk_lost_before_bootstrap_completes_needs_no_readmission() -> None:
    world = World()
    world.isolate("n2")
    world.boot()
    world.run(5.0)
    assert {replica.raft.term for replica in world.replicas.values()} == {0}
    lose_disk(world, "n2")
    world.boot("n2")
    world.heal()
    world.write(world.leader(), "a=1")
    assert world.replicas["n2"].status().is_voter
