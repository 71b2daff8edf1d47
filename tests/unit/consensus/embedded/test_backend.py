"""The async interface around a replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from kvorum.consensus.embedded.backend import EmbeddedConsensus
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.interface import Applied, Consensus
from kvorum.core.errors import InvalidArgumentError, NotLeaderError


class FakeReplica:
    """A fake replica that records calls and their pending callbacks."""

    def __init__(self) -> None:
        self.calls: list[tuple[object, ...]] = []
        self.callbacks: list[Callable[[Any], None]] = []

    def __getattr__(self, name: str) -> Callable[..., None]:
        def ask(*args: Any) -> None:
            self.calls.append((name, *args[:-1]))
            self.callbacks.append(args[-1])

        return ask


@pytest.fixture
def fake() -> FakeReplica:
    return FakeReplica()


@pytest.fixture
def consensus(fake: FakeReplica) -> EmbeddedConsensus:
    return EmbeddedConsensus(cast("Replica", fake))


async def test_calls_return_the_replicas_result_or_raise_its_error(
    fake: FakeReplica, consensus: EmbeddedConsensus
) -> None:
    good = asyncio.create_task(consensus.propose(b"x", 1.0))
    bad = asyncio.create_task(consensus.read_barrier(2.0))
    move = asyncio.create_task(consensus.transfer("n1", 3.0))
    back = asyncio.create_task(consensus.readmit("n1", 5, 4.0))
    await asyncio.sleep(0)
    applied = Applied(3, 1, b"r")
    for done, outcome in zip(
        fake.callbacks, (applied, NotLeaderError("no"), None, applied), strict=True
    ):
        done(outcome)
    assert await good == applied
    with pytest.raises(NotLeaderError):
        await bad
    await move
    await back
    assert fake.calls == [
        ("propose", b"x", 1.0),
        ("read_barrier", 2.0),
        ("transfer", "n1", 3.0),
        ("propose_readmission", "n1", 5, 4.0),
    ]


async def test_result_for_a_cancelled_caller_is_dropped(
    fake: FakeReplica, consensus: EmbeddedConsensus
) -> None:
    task = asyncio.create_task(consensus.propose(b"x", 1.0))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    fake.callbacks[0](Applied(3, 1, b""))


@pytest.mark.parametrize("deadline_s", [0.0, -1.0, float("nan")])
async def test_invalid_deadline_is_refused(
    fake: FakeReplica, consensus: EmbeddedConsensus, deadline_s: float
) -> None:
    for call in (
        consensus.propose(b"x", deadline_s),
        consensus.read_barrier(deadline_s),
        consensus.transfer("n1", deadline_s),
        consensus.readmit("n1", 5, deadline_s),
    ):
        with pytest.raises(InvalidArgumentError) as caught:
            await call
        assert caught.value.field == "deadline_s"
    assert fake.calls == []


def test_backend_implements_the_consensus_interface(consensus: EmbeddedConsensus) -> None:
    narrow: Consensus = consensus
    assert narrow is consensus
