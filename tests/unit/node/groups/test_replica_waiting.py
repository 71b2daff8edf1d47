"""Waiting for an index, and barriers that are shared."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.groups.replica import AppliedIndex, CoalescedCall
from tests.integration.support.settling import eventually_async

PATIENCE_S = 30.0


async def test_who_waits_for_an_index_goes_on_when_it_is_applied() -> None:
    applied = AppliedIndex(5)
    await applied.wait_applied(5)
    later, last = (asyncio.ensure_future(applied.wait_applied(index)) for index in (7, 9))
    gone = asyncio.ensure_future(applied.wait_applied(7))
    await asyncio.sleep(0)
    gone.cancel()
    applied.advance(6)
    await asyncio.sleep(0)
    assert not later.done()
    applied.advance(8)
    async with asyncio.timeout(PATIENCE_S):
        await later
    assert not last.done()
    applied.advance(9)
    applied.advance(3)  # it never goes back
    async with asyncio.timeout(PATIENCE_S):
        await last
    assert applied.index == 9


async def test_a_round_answers_only_those_who_came_before_it_was_asked() -> None:
    """Goal: nobody gets an answer that may be older than their question."""
    answers: list[asyncio.Future[int]] = []

    async def ask() -> int:
        answers.append(asyncio.get_running_loop().create_future())
        return await answers[-1]

    rounds = CoalescedCall(ask)
    first = asyncio.ensure_future(rounds.join())
    await eventually_async(lambda: len(answers) == 1, poll_s=0)
    late = [asyncio.ensure_future(rounds.join()) for _ in range(3)]
    await asyncio.sleep(0)
    answers[0].set_result(1)
    assert await first == 1
    await eventually_async(lambda: len(answers) == 2, poll_s=0)
    assert not any(one.done() for one in late)
    answers[1].set_result(2)
    assert await asyncio.gather(*late) == [2, 2, 2]
    assert len(answers) == 2


async def test_a_round_that_fails_fails_for_all_and_the_next_is_asked_anew() -> None:
    outcomes = [UnavailableError("nobody leads"), None]

    async def ask() -> int:
        await asyncio.sleep(0)
        error = outcomes.pop(0)
        if error is not None:
            raise error
        return 3

    rounds = CoalescedCall(ask)
    failed = await asyncio.gather(rounds.join(), rounds.join(), return_exceptions=True)
    assert [type(one) for one in failed] == [UnavailableError] * 2
    assert await rounds.join() == 3


async def test_one_who_gives_up_does_not_end_the_round_of_the_others() -> None:
    answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def ask() -> int:
        return await answer

    rounds = CoalescedCall(ask)
    impatient, patient = (asyncio.ensure_future(rounds.join()) for _ in range(2))
    await asyncio.sleep(0)
    impatient.cancel()
    with pytest.raises(asyncio.CancelledError):
        await impatient
    answer.set_result(4)
    assert await patient == 4
