"""H6: pre-vote, stickiness, one vote per voter, transfer, and a leader that steps down in time."""

from __future__ import annotations

import pytest

from kvorum.consensus.embedded.transport.messages import (
    AppendEntries,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    NotLeaderError,
    UnavailableError,
)
from tests.unit.consensus.embedded.rig import Rig
from tests.unit.consensus.embedded.stock import Stock
from tests.unit.consensus.embedded.world import World


def test_h6_stock_counts_one_voter_twice() -> None:
    stock = Stock(peers=4)
    stock.campaign()
    for _ in range(2):
        stock.receive("p1", type="response_vote", term=stock.raftCurrentTerm)
    assert stock._isLeader()


def test_h6_one_voter_counts_once() -> None:
    rig = Rig(5)
    rig.world.run(1.05)
    for peer in ("n1", "n2"):
        rig.receive(peer, PreVoteReply(0, 0, granted=True))
    rig.settle()
    assert rig.term == 1
    for _ in range(3):
        rig.receive("n1", VoteReply(1, granted=True))
    rig.settle()
    assert not rig.replica.raft.is_leader
    rig.receive("n2", VoteReply(1, granted=True))
    rig.settle()
    assert rig.replica.raft.is_leader


def test_h6_stock_starts_a_term_without_pre_vote() -> None:
    stock = Stock()
    stock.campaign()
    assert stock.raftCurrentTerm == 1


def test_h6_term_starts_only_after_a_pre_vote_quorum() -> None:
    rig = Rig()
    rig.settle(5.0)
    assert rig.term == 0
    assert {type(m) for m in (message for _, message in rig.sent)} >= {PreVote}
    rig.receive("n1", PreVoteReply(0, 0, granted=False))
    rig.settle()
    assert rig.term == 0


@pytest.mark.parametrize(
    "stale", [PreVoteReply(0, 5, granted=True), PreVoteReply(0, 1, granted=True)]
)
def test_h6_stale_pre_vote_reply_is_ignored(stale: PreVoteReply) -> None:
    rig = Rig()
    rig.settle(1.05)
    rig.receive("n1", stale)
    rig.settle()
    assert rig.term == 0


def test_h6_stock_deposes_an_active_leader() -> None:
    stock = Stock()
    stock.receive("p1", type="append_entries", term=1, commit_index=1)
    stock.receive("p2", type="request_vote", term=9, last_log_index=9, last_log_term=1)
    assert (stock.raftCurrentTerm, stock._getLeader()) == (9, None)


def test_h6_votes_are_denied_while_the_leader_is_active() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.receive("n2", RequestVote(9, 9, 1, transfer=False))
    rig.receive("n2", PreVote(8, 9, 1))
    (vote,) = rig.take(VoteReply)
    (pre_vote,) = rig.take(PreVoteReply)
    assert isinstance(vote, VoteReply)
    assert isinstance(pre_vote, PreVoteReply)
    assert (vote.granted, pre_vote.granted, rig.term) == (False, False, 1)


def test_votes_are_granted_once_the_leader_is_silent() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.settle(0.501)
    rig.receive("n2", PreVote(1, 9, 1))
    (pre_vote,) = rig.take(PreVoteReply)
    rig.receive("n2", RequestVote(2, 9, 1, transfer=False))
    (vote,) = rig.take(VoteReply)
    assert isinstance(vote, VoteReply)
    assert isinstance(pre_vote, PreVoteReply)
    assert (vote.granted, vote.term, pre_vote.granted) == (True, 2, True)


def test_candidate_with_an_outdated_log_gets_no_vote() -> None:
    rig = Rig()
    rig.append("n1", 2, (1, 0), 1, 2)
    rig.settle(0.501)
    rig.receive("n2", PreVote(2, 9, 1))
    rig.receive("n2", RequestVote(3, 2, 2, transfer=False))
    (pre_vote,) = rig.take(PreVoteReply)
    (vote,) = rig.take(VoteReply)
    assert isinstance(vote, VoteReply)
    assert isinstance(pre_vote, PreVoteReply)
    assert (vote.granted, pre_vote.granted) == (False, False)


def test_replica_votes_once_per_term_across_a_restart() -> None:
    rig = Rig()
    rig.receive("n1", RequestVote(3, 9, 1, transfer=False))
    (first,) = rig.take(VoteReply)
    rig.world.crash("n0")
    rig.world.boot("n0")
    for peer in rig.peers:
        rig.connect(peer)
    rig.settle()
    rig.receive("n2", RequestVote(3, 9, 1, transfer=False))
    (second,) = rig.take(VoteReply)
    assert isinstance(first, VoteReply)
    assert isinstance(second, VoteReply)
    assert (first.granted, second.granted, rig.term) == (True, False, 3)


def test_vote_is_sent_only_after_it_is_durable() -> None:
    rig = Rig()
    rig.disk.sync_s = 0.2
    rig.receive("n1", RequestVote(3, 9, 1, transfer=False))
    assert rig.take(VoteReply) == []
    rig.settle(0.25)
    assert len(rig.take(VoteReply)) == 1


def test_vote_lost_in_a_crash_was_never_sent() -> None:
    rig = Rig()
    rig.disk.sync_s = 0.2
    rig.receive("n1", RequestVote(3, 9, 1, transfer=False))
    rig.settle(0.1)
    rig.world.crash("n0")
    rig.world.boot("n0")
    assert rig.term == 0
    assert rig.take(VoteReply) == []


def test_stock_leads_for_half_a_minute_without_a_quorum() -> None:
    stock = Stock()
    stock.lead()
    assert stock.conf.leaderFallbackTimeout == 30.0


def test_a_leader_without_a_quorum_steps_down_in_time() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.isolate(leader)
    world.run(0.9)
    assert not world.replicas[leader].raft.is_leader
    assert world.replicas[leader].raft.leader_name is None


def test_isolated_replica_does_not_disrupt_the_group_on_return() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    alone = next(name for name in world.names if name != leader)
    term = world.replicas[leader].raft.term
    world.isolate(alone)
    world.run(20.0)
    world.heal()
    world.run(3.0)
    assert [replica.raft.term for replica in world.replicas.values()] == [term] * 3
    assert world.leader() == leader


def test_an_idle_group_keeps_its_leader() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.run(60.0)
    assert (world.leader(), world.replicas[leader].raft.term) == (leader, 1)


def test_leadership_transfer_needs_no_election_timeout() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.write(leader, "a=1")
    target = next(name for name in world.names if name != leader)
    outcomes: list[object] = []
    world.replicas[leader].transfer(target, 2.0, outcomes.append)
    world.run(0.05)
    assert outcomes == [None]
    assert world.leader() == target
    world.write(target, "b=2")


def test_proposals_are_refused_during_a_leadership_transfer() -> None:
    rig = Rig()
    rig.lead()
    outcomes: list[object] = []
    rig.replica.transfer("n1", 0.3, outcomes.append)
    (refusal,) = rig.world.propose("n0", "a=1")
    assert isinstance(refusal, NotLeaderError)
    assert refusal.leader == "n1"
    assert rig.take(TimeoutNow) == []  # it lacks entries
    rig.settle(0.5)
    assert isinstance(outcomes[0], DeadlineError)


def test_invalid_leadership_transfers_are_refused() -> None:
    rig = Rig()
    refusals: list[object] = []
    rig.replica.transfer("n1", 1.0, refusals.append)
    rig.lead()
    rig.replica.transfer("n0", 1.0, refusals.append)
    rig.replica.disconnected("n2", rig.world.epochs[frozenset(("n0", "n2"))])
    rig.replica.transfer("n2", 1.0, refusals.append)
    assert [type(each) for each in refusals] == [
        NotLeaderError,
        InvalidArgumentError,
        UnavailableError,
    ]


def test_timeout_now_is_accepted_only_from_the_leader() -> None:
    rig = Rig()
    rig.append("n1", 1, (1, 0))
    rig.receive("n2", TimeoutNow(1))
    rig.settle()
    assert rig.term == 1
    rig.receive("n1", TimeoutNow(1))
    (request, _) = rig.take(RequestVote)
    assert isinstance(request, RequestVote)
    assert (request.transfer, request.term) == (True, 2)


def test_leader_change_is_published_as_an_event() -> None:
    world = World()
    world.boot()
    leader = world.leader()
    world.run(0.2)
    published = [
        (type(each).__name__, getattr(each, "leader", "")) for each in world.events[leader]
    ]
    assert ("LeaderChanged", leader) in published
    assert world.replicas[leader].status().leader == leader


def test_two_leaders_in_one_term_halt_the_replica() -> None:
    rig = Rig()
    rig.lead()
    with pytest.raises(AssertionError, match="two leaders in term 1"):
        rig.receive("n1", AppendEntries(1, 1, 1, 1, 0, []))
    assert "two leaders in term 1" in rig.replica.halted


def test_single_voter_group_elects_itself_and_recovers() -> None:
    world = World(1)
    world.boot()
    world.write(world.leader(), "a=1")
    world.crash()
    world.boot()
    leader = world.leader()
    outcomes: list[object] = []
    world.replicas[leader].read_barrier(1.0, outcomes.append)
    world.run(0.1)
    assert world.machines[leader].values == {"a": "1"}
    assert outcomes == [4]
