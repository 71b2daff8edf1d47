"""Coroutines around a replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from kvorum.consensus import Consensus
from kvorum.consensus.embedded.backend import EmbeddedConsensus
from kvorum.consensus.embedded.replica import Replica
from kvorum.consensus.interface import Applied
from kvorum.core.errors import InvalidArgumentError, NotLeaderError


class Fake:
    """A replica that writes down what it is asked, and whom it owes an answer."""

    def __init__(self) -> None:
        self.asked: list[tuple[object, ...]] = []
        self.owed: list[Callable[[Any], None]] = []

    def __getattr__(self, name: str) -> Callable[..., None]:
        def ask(*args: Any) -> None:
            self.asked.append((name, *args[:-1]))
            self.owed.append(args[-1])

        return ask


@pytest.fixture
def fake() -> Fake:
    return Fake()


@pytest.fixture
def consensus(fake: Fake) -> EmbeddedConsensus:
    return EmbeddedConsensus(cast("Replica", fake))


async def test_a_value_is_returned_and_an_error_is_raised(
    fake: Fake, consensus: EmbeddedConsensus
) -> None:
    good = asyncio.create_task(consensus.propose(b"x", 1.0))
    bad = asyncio.create_task(consensus.read_barrier(2.0))
    move = asyncio.create_task(consensus.transfer("n1", 3.0))
    back = asyncio.create_task(consensus.readmit("n1", 5, 4.0))
    await asyncio.sleep(0)
    applied = Applied(3, 1, b"r")
    for done, outcome in zip(
        fake.owed, (applied, NotLeaderError("no"), None, applied), strict=True
    ):
        done(outcome)
    assert await good == applied
    with pytest.raises(NotLeaderError):
        await bad
    await move
    await back
    assert fake.asked == [
        ("propose", b"x", 1.0),
        ("read_barrier", 2.0),
        ("transfer", "n1", 3.0),
        ("propose_readmission", "n1", 5, 4.0),
    ]


async def test_an_answer_to_whoever_was_cancelled_is_dropped(
    fake: Fake, consensus: EmbeddedConsensus
) -> None:
    task = asyncio.create_task(consensus.propose(b"x", 1.0))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    fake.owed[0](Applied(3, 1, b""))


@pytest.mark.parametrize("deadline_s", [0.0, -1.0, float("nan")])
async def test_a_deadline_that_is_none_is_refused(
    fake: Fake, consensus: EmbeddedConsensus, deadline_s: float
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
    assert fake.asked == []


def test_it_is_a_consensus(consensus: EmbeddedConsensus) -> None:
    narrow: Consensus = consensus
    assert narrow is consensus
