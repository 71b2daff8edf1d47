"""Raft timeouts after an event-loop stall."""

from __future__ import annotations

from kvorum.consensus.embedded.transport.messages import AppendEntriesReply, PreVote
from tests.unit.consensus.embedded.rig import Rig


def stall(rig: Rig, seconds: float) -> None:
    """Advance time without running the loop, so that overdue timers fire first."""
    rig.world.clock.time_s += seconds
    rig.world.run(0.0)


def test_leader_does_not_count_its_own_stall_as_peer_silence() -> None:
    rig = Rig()
    rig.lead()
    stall(rig, 5.0)
    rig.settle(0.1)
    assert rig.replica.raft.is_leader
    rig.settle(0.9)
    assert not rig.replica.raft.is_leader


def test_leader_keeps_leading_if_replies_arrive_after_a_stall() -> None:
    rig = Rig()
    rig.lead()
    stall(rig, 0.9)
    for _ in range(10):
        rig.settle(0.2)
        seq = rig.replica.raft.seq
        rig.receive("n1", AppendEntriesReply(rig.term, seq, 0, matches=False, rejected=False))
    assert rig.replica.raft.is_leader


def test_follower_does_not_count_its_own_stall_as_leader_silence() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.take(PreVote)
    stall(rig, 5.0)
    rig.settle(0.3)
    assert rig.take(PreVote) == []
    rig.settle(0.9)
    assert len(rig.take(PreVote)) >= 2
