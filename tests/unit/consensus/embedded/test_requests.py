"""H7, H8: proposal outcomes, and exceptions in the state machine."""

from __future__ import annotations

import logging

import pytest

from kvorum.consensus.interface import Applied, AppliedThrough, Halted
from kvorum.core.errors import (
    DeadlineError,
    InternalError,
    InvalidArgumentError,
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    ReplicaStoppedError,
    TooLargeError,
)
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.transport.test_handshake import lose_disk
from tests.unit.consensus.embedded.world import World


def test_h7_stock_is_blocked_by_one_exception() -> None:
    stock = Stock(peers=0)
    stock.campaign()
    stock.put("poison")
    stock.put("fine")
    failures = 0
    for _ in range(5):
        try:
            stock.doTick()
        except KeyError:
            failures += 1
    assert failures >= 3
    assert stock.values == []


def test_h7_log_continues_after_an_exception(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    world = World()
    world.boot()
    leader = world.leader()
    (poison,) = [world.propose(leader, "!poison")]
    world.write(leader, "a=1")
    assert isinstance(poison[0], InternalError)
    world.run(0.5)
    assert [machine.values for machine in world.machines.values()] == [{"a": "1"}] * 3
    assert all(not replica.halted for replica in world.replicas.values())


def test_h7_an_unknown_command_halts_rather_than_diverge() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    outcomes = world.propose(leader, "!unknown")
    world.run(3.0)
    halted = [name for name, replica in world.replicas.items() if "later version" in replica.halted]
    assert leader in halted
    assert len(halted) == 2  # and the next leader; then there is no quorum that could commit more
    assert isinstance(outcomes[0], OutcomeUnknownError)
    assert [type(each) for each in world.events[leader]][-1] is Halted
    assert world.replicas[leader].status().halted


def test_commands_are_applied_once_and_in_order() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, *[f"k{number}=v" for number in range(600)])
    for machine in world.machines.values():
        indexes = [index for index, _ in machine.applied]
        assert indexes == sorted(set(indexes))
        assert len(indexes) == 600


def test_proposal_returns_index_term_and_result() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    outcomes = world.propose(leader, "a=1")
    world.run(0.5)
    assert outcomes == [Applied(3, 1, b"1")]
    assert AppliedThrough(3) in world.events[leader]


def test_proposals_are_refused_on_followers_and_over_limits() -> None:
    rig = Rig(command_bytes_max=10, proposals_bytes_max=25, proposals_max=3)
    (follower,) = rig.world.propose("n0", "a=1")
    assert isinstance(follower, NotLeaderError)
    rig.append("n1", 1, (1, 0))
    (hinted,) = rig.world.propose("n0", "a=1")
    assert isinstance(hinted, NotLeaderError)
    assert hinted.leader == "n1"
    rig = Rig(command_bytes_max=10, proposals_bytes_max=25, proposals_max=3)
    rig.lead()
    (empty,) = rig.world.propose("n0", "")
    (large,) = rig.world.propose("n0", "12345678901")
    assert isinstance(empty, InvalidArgumentError)
    assert isinstance(large, TooLargeError)
    assert (large.field, large.limit) == ("command", "10 bytes")
    waiting = [rig.world.propose("n0", "1234567890") for _ in range(2)]
    (bytes_full,) = rig.world.propose("n0", "123456")
    waiting.append(rig.world.propose("n0", "1"))
    (count_full,) = rig.world.propose("n0", "1")
    assert isinstance(bytes_full, OverloadedError)
    assert isinstance(count_full, OverloadedError)
    assert waiting == [[], [], []]
    assert rig.replica.status().pending == 3


def test_almost_full_disk_refuses_proposals_but_serves_reads() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.disks[leader].free = 1 << 20
    world.run(1.5)
    (refusal,) = world.propose(leader, "a=1")
    assert isinstance(refusal, OverloadedError)
    assert "disk" in refusal.message
    outcomes: list[object] = []
    world.replicas[leader].read_barrier(1.0, outcomes.append)
    world.run(0.2)
    assert outcomes == [2]


def test_free_space_estimate_includes_writes_since_the_last_check() -> None:
    rig = Rig(disk_reserve_bytes=1_000)
    rig.disk.free = 3_000
    rig.lead()
    waiting = []
    for _ in range(10):
        waiting.append(rig.world.propose("n0", "a=" + "1" * 500))
        rig.settle()
    refused = [each for each in waiting if each]
    assert 6 <= len(refused) <= 8
    assert all(isinstance(each[0], OverloadedError) for each in refused)


def test_a_log_that_is_full_refuses_proposals() -> None:
    rig = Rig(log_bytes_max=601, snapshot_log_bytes=600, segment_bytes=600)
    rig.lead()
    rig.world.propose("n0", "a=" + "1" * 500)
    rig.settle()
    (refusal,) = rig.world.propose("n0", "a=1")
    assert isinstance(refusal, OverloadedError)
    assert "log is full" in refusal.message


def test_timeout_is_definite_before_append_and_unknown_after() -> None:
    rig = Rig()
    rig.lead()
    early: list[object] = []
    rig.replica.raft.proposals._enqueue(b"\x00a=1", rig.world.clock.now_s() - 1, early.append)
    rig.replica.raft.proposals.expire()
    assert isinstance(early[0], DeadlineError)
    late = rig.world.propose("n0", "a=1", 0.2)
    rig.settle(0.3)
    assert isinstance(late[0], OutcomeUnknownError)
    assert rig.replica.status().pending == 0


def test_deadlines_of_completed_proposals_are_released() -> None:
    world = World(1)
    world.boot()
    leader = world.leader()
    for _ in range(40):
        outcomes = [world.propose(leader, "a=1", 1e6) for _ in range(100)]
        world.run(0.05)
        assert all(outcomes)
    assert len(world.replicas[leader].raft.proposals._deadlines) < 1_500


def test_h8_stock_never_completes_a_proposal_covered_by_a_snapshot() -> None:
    stock = Stock()
    stock.lead()
    outcomes: list[object] = []
    stock.put("a", callback=lambda *answer: outcomes.append(answer))
    stock.doTick()
    assert len(stock._SyncObj__commandsWaitingCommit) == 1
    stock._SyncObj__raftLastApplied = 99  # as a snapshot does
    for _ in range(5):
        stock.doTick()
    assert outcomes == []


def test_h8_proposal_covered_by_a_snapshot_has_unknown_outcome() -> None:
    rig = Rig()
    rig.lead()
    outcomes = rig.world.propose("n0", "a=1", 60.0)
    rig.settle()
    rig.replica.raft.proposals.skip_to(99)
    assert isinstance(outcomes[0], OutcomeUnknownError)


def test_h8_overwritten_proposal_fails_with_not_leader() -> None:
    rig = Rig()
    rig.lead()
    outcomes = rig.world.propose("n0", "a=1", 60.0)
    rig.settle()
    rig.append("n1", 2, (2, 1), 2, commit=3)
    assert isinstance(outcomes[0], NotLeaderError)


def test_h8_deposed_leader_completes_a_proposal_that_commits_later() -> None:
    rig = Rig()
    rig.lead()
    outcomes = rig.world.propose("n0", "a=1", 60.0)
    rig.settle()
    rig.append("n1", 2, (3, 1), 2, commit=4)
    assert outcomes == [Applied(3, 1, b"1")]


def test_close_fails_all_pending_requests() -> None:
    rig = Rig()
    rig.lead()
    outcomes = rig.world.propose("n0", "a=1", 60.0)
    reads: list[object] = []
    rig.replica.read_barrier(60.0, reads.append)
    rig.settle()
    queued = rig.world.propose("n0", "a=1", 60.0)
    rig.replica.close()
    assert isinstance(outcomes[0], OutcomeUnknownError)
    assert isinstance(queued[0], ReplicaStoppedError)
    assert isinstance(reads[0], ReplicaStoppedError)
    assert isinstance(rig.world.propose("n0", "a=1")[0], ReplicaStoppedError)


SLOW = {"election_min_s": 20.0, "election_max_s": 40.0, "quorum_silence_s": 30.0}
"""Settings under which a deposed leader is slow to step down, as after a pause."""


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_readmitted_voter_learns_the_incarnations_of_unseen_peers(*, by_snapshot: bool) -> None:
    """Otherwise, as a stale leader, it could form a quorum with an empty disk."""
    often: dict[str, object] = {"snapshot_entries": 20, "keep_entries": 0, "segment_bytes": 500}
    world = World(settings=often if by_snapshot else {})
    world.boot()
    sound = world.leader()
    first, second = (name for name in world.names if name != sound)
    lose_disk(world, first)
    world.isolate(first)
    world.boot(first, rejoin=True, **SLOW)
    fresh = world.replicas[first].identity.incarnation
    world.replicas[sound].propose_readmission(first, fresh, 2.0, lambda _: None)
    world.write(sound, *[f"k{number}=v" for number in range(60)])
    world.severed.remove(frozenset((first, sound)))
    world.connect_all()
    world.run(2.0)
    world.replicas[sound].transfer(first, 2.0, lambda _: None)
    world.run(1.0)
    assert world.leader() == first

    world.isolate(first)
    world.run(3.0)
    world.write(world.leader(), "a=1")
    lose_disk(world, second)
    world.severed.remove(frozenset((first, second)))
    world.boot(second, rejoin=True)
    assert world.replicas[first].raft.is_leader
    outcomes = world.propose(first, "a=2")
    world.run(2.0)
    assert not any(isinstance(outcome, Applied) for outcome in outcomes)
    assert "lost its disk" in world.replicas[first].status().peers[second].refused
