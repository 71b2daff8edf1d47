"""Proposal outcomes for each way in which an etcd response can be lost or fail."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.state import PendingProposal
from kvorum.consensus.interface import Applied
from kvorum.core.errors import (
    NotLeaderError,
    OutcomeUnknownError,
    OverloadedError,
    ReplicaStoppedError,
    TooLargeError,
)
from tests.unit.consensus.etcd.fake import ProposerHarness

GONE = (grpc.StatusCode.UNAVAILABLE, "gone")
FULL = (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
MANY = (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
LARGE = (grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: request is too large")


async def test_queued_proposals_share_one_transaction() -> None:
    bench = ProposerHarness()
    outcomes = await bench.settle(*(bench.propose(f"k{n}=v".encode()) for n in range(10)))
    assert [each.index for each in outcomes if isinstance(each, Applied)] == list(range(1, 11))
    assert bench.etcd.writes == 1


async def test_batches_are_bounded() -> None:
    bench = ProposerHarness()
    await bench.settle(*(bench.propose(f"k{n}=v".encode()) for n in range(121)))
    assert bench.etcd.writes == 2
    await bench.settle(*(bench.propose(b"k=" + bytes(600_000)) for _ in range(3)))
    assert bench.etcd.writes == 5


@pytest.mark.parametrize("is_after", [False, True])
@pytest.mark.parametrize("times", [1, 3])
async def test_lost_response_does_not_duplicate_a_command(is_after: bool, times: int) -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*GONE, is_after)] * times
    first = await bench.settle(bench.propose(b"a=1"), bench.propose(b"b=2"))
    bench.etcd.arrive()
    second = await bench.settle(bench.propose(b"c=3"))
    assert [each.index for each in (*first, *second) if isinstance(each, Applied)] == [1, 2, 3]
    assert [command for _, command in bench.machine.applied] == [b"a=1", b"b=2", b"c=3"]


async def test_deposed_leader_fails_with_not_leader_and_writes_nothing() -> None:
    bench = ProposerHarness()
    bench.depose()
    (outcome,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(outcome, NotLeaderError)
    assert bench.machine.applied == []


async def test_attempt_that_arrives_after_the_refusal_writes_nothing() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*GONE, False)]
    deposed = iter([False, True])
    bench.etcd.before_write = lambda: bench.depose() if next(deposed, False) else None
    (outcome,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(outcome, NotLeaderError)
    bench.etcd.arrive()
    bench.follow()
    assert bench.machine.applied == []


async def test_command_written_before_losing_leadership_is_applied() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*GONE, True)]
    deposed = iter([False, True])
    bench.etcd.before_write = lambda: bench.depose() if next(deposed, False) else None
    (outcome,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(outcome, Applied)


async def test_another_leaders_entry_at_the_index_is_not_mistaken_for_the_proposal() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*GONE, False)]
    tries = iter([False, True])
    keys = bench.keys

    def another() -> None:
        if next(tries, False):
            bench.depose()
            entry = schema.Entry(99, b"x" * 16, b"theirs=1")
            bench.etcd.put(keys.entry(1), schema.pack_entry(keys.entry(1), entry))
            bench.etcd.put(keys.head, schema.pack(keys.head, schema.LogHead(1)))

    bench.etcd.before_write = another
    (outcome,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(outcome, NotLeaderError)
    bench.etcd.arrive()
    bench.follow()
    assert bench.machine.values == {"theirs": "1"}


async def test_proposal_compacted_into_a_snapshot_has_unknown_outcome() -> None:
    bench = ProposerHarness()
    proposal = bench.propose(b"a=1")
    bench.etcd.faults = [(*GONE, True)]
    tries = iter([False, True])

    def compact() -> None:
        if next(tries, False):
            bench.etcd.keys.pop(bench.keys.entry(1))

    bench.etcd.before_write = compact
    bench.follow = lambda: None  # type: ignore[method-assign]
    (outcome,) = await bench.settle(proposal)
    assert isinstance(outcome, OutcomeUnknownError)


async def test_no_space_error_is_a_refusal_unless_the_command_was_written() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*FULL, False)]
    (refused,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(refused, OverloadedError)
    bench.etcd.late.clear()
    bench.etcd.faults = [(*FULL, True)]
    (taken,) = await bench.settle(bench.propose(b"b=2"))
    assert isinstance(taken, Applied)
    assert bench.machine.values == {"b": "2"}


async def test_no_space_error_is_not_final_while_an_earlier_attempt_is_in_flight() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*GONE, False), (*FULL, False)]
    (outcome,) = await bench.settle(bench.propose(b"a=1"))
    assert isinstance(outcome, Applied)


async def test_etcd_request_limits_shrink_batches() -> None:
    bench = ProposerHarness()
    bench.etcd.faults = [(*MANY, False)]
    first = await bench.settle(*(bench.propose(f"k{n}=v".encode()) for n in range(3)))
    assert {type(each) for each in first} == {OverloadedError}
    bench.etcd.late.clear()
    bench.etcd.faults = [(*LARGE, False)]
    second = await bench.settle(*(bench.propose(f"k{n}=v".encode()) for n in range(3)))
    assert [type(each) for each in second] == [TooLargeError, Applied, Applied]


async def test_proposal_cancelled_before_sending_is_not_written() -> None:
    bench = ProposerHarness()
    gone, here = bench.propose(b"a=1"), bench.propose(b"b=2")
    gone.future.cancel()
    await bench.settle(here)
    assert bench.machine.values == {"b": "2"}


async def test_halt_refuses_unsent_proposals_and_leaves_sent_ones_unknown() -> None:
    bench = ProposerHarness()
    sent, waiting = bench.propose(b"a=1"), PendingProposal(b"y" * 16, b"b=2")
    bench.follow = lambda: None  # type: ignore[method-assign]
    with pytest.raises(TimeoutError):
        await settle_briefly(bench, sent)
    bench.proposer.enqueue(waiting)
    bench.state.halt("for a reason")
    bench.proposer.fail_all()
    assert isinstance(sent.future.exception(), OutcomeUnknownError)
    assert isinstance(waiting.future.exception(), ReplicaStoppedError)


async def settle_briefly(bench: ProposerHarness, proposal: PendingProposal) -> None:
    running = asyncio.create_task(bench.proposer.run())
    try:
        async with asyncio.timeout(0.1):
            await asyncio.shield(proposal.future)
    finally:
        running.cancel()
