"""What time does to a replica."""

from __future__ import annotations

from kvorum.consensus.embedded.transport.messages import AppendEntriesReply, PreVote
from tests.unit.consensus.embedded.rig import Rig


def stall(rig: Rig, seconds: float) -> None:
    """Let time pass without the loop; then its timers come first."""
    rig.world.clock.time_s += seconds
    rig.world.run(0.0)


def test_a_leader_doesn_t_take_its_own_stall_for_silence() -> None:
    rig = Rig()
    rig.lead()
    stall(rig, 5.0)
    rig.settle(0.1)
    assert rig.replica.raft.is_leader
    rig.settle(0.9)
    assert not rig.replica.raft.is_leader


def test_a_leader_that_hears_answers_after_a_stall_goes_on() -> None:
    rig = Rig()
    rig.lead()
    stall(rig, 0.9)
    for _ in range(10):
        rig.settle(0.2)
        seq = rig.replica.raft.seq
        rig.say("n1", AppendEntriesReply(rig.term, seq, 0, matches=False, rejected=False))
    assert rig.replica.raft.is_leader


def test_a_follower_doesn_t_take_its_own_stall_for_silence() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.take(PreVote)
    stall(rig, 5.0)
    rig.settle(0.3)
    assert rig.take(PreVote) == []
    rig.settle(0.9)
    assert len(rig.take(PreVote)) >= 2
