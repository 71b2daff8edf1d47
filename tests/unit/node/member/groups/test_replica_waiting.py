"""Waiting for an index, and barriers that are shared."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.control.cluster.group import AppliedIndex
from kvorum.node.member.groups.replica import CoalescedCall
from tests.integration.support.settling import eventually_async

TIMEOUT_S = 30.0


async def test_wait_applied_returns_once_the_index_is_reached() -> None:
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
    async with asyncio.timeout(TIMEOUT_S):
        await later
    assert not last.done()
    applied.advance(9)
    applied.advance(3)  # it never goes back
    async with asyncio.timeout(TIMEOUT_S):
        await last
    assert applied.index == 9


async def test_coalesced_call_serves_only_callers_that_joined_before_it_started() -> None:
    """Goal: no caller gets a result that may be older than its request."""
    answers: list[asyncio.Future[int]] = []

    async def fetch() -> int:
        answers.append(asyncio.get_running_loop().create_future())
        return await answers[-1]

    rounds = CoalescedCall(fetch)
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


async def test_failed_coalesced_call_fails_all_its_callers_and_the_next_starts_anew() -> None:
    outcomes = [UnavailableError("no leader"), None]

    async def fetch() -> int:
        await asyncio.sleep(0)
        error = outcomes.pop(0)
        if error is not None:
            raise error
        return 3

    rounds = CoalescedCall(fetch)
    failed = await asyncio.gather(rounds.join(), rounds.join(), return_exceptions=True)
    assert [type(one) for one in failed] == [UnavailableError] * 2
    assert await rounds.join() == 3


async def test_cancelled_caller_does_not_cancel_the_coalesced_call() -> None:
    answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def fetch() -> int:
        return await answer

    rounds = CoalescedCall(fetch)
    first_caller, second_caller = (asyncio.ensure_future(rounds.join()) for _ in range(2))
    await asyncio.sleep(0)
    first_caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first_caller
    answer.set_result(4)
    assert await second_caller == 4
