"""Threads never write to memory that its caller has back, and keep nobody waiting without need."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvorum.client.transport.bulk.connection import Channel
from kvorum.client.transport.bulk.pool import (
    ASKERS_MAX,
    NODE_ASKERS_MAX,
    TRANSFERS_MAX,
    Grip,
    Threads,
)
from kvorum.core.errors import DeadlineError, UnavailableError
from tests.unit.client.transport.bulk.peer import Peer

PATIENCE_S = 20.0


class Hang:
    """A task that fails when it is let go."""

    def __init__(self) -> None:
        self.begun, self.ended = threading.Event(), threading.Event()

    def __call__(self, *_: object) -> None:
        self.begun.set()
        self.ended.wait(2 * PATIENCE_S)
        raise DeadlineError("given up")


@pytest.fixture
def hang() -> Iterator[Hang]:
    made = Hang()
    yield made
    made.ended.set()


@pytest.fixture
def threads() -> Iterator[Threads]:
    with closing(Threads()) as made:
        yield made


@pytest.fixture
def channel() -> Iterator[Channel]:
    with closing(Peer()) as peer, closing(peer.channel):
        yield peer.channel


async def test_work_that_is_cancelled_twice_still_waits_for_its_thread(
    threads: Threads, channel: Channel, hang: Hang
) -> None:
    grip = Grip()
    working = asyncio.create_task(threads.work(lambda: grip.use(channel, hang), grip))
    assert await asyncio.to_thread(hang.begun.wait, PATIENCE_S)
    for _ in range(2):
        working.cancel()
        done, _ = await asyncio.wait((working,), timeout=0.1)
        assert not done
    assert not channel.open
    hang.ended.set()
    with pytest.raises(asyncio.CancelledError):
        await working


def test_a_transfer_that_was_given_up_before_it_began_never_does(channel: Channel) -> None:
    grip = Grip()
    assert not grip.give_up()
    assert grip.use(channel, lambda _: "written") is None
    assert channel.open


def test_giving_up_late_spares_whoever_has_the_channel_next(channel: Channel) -> None:
    grip = Grip()
    assert grip.use(channel, lambda _: "written") == "written"
    assert grip.give_up()
    assert channel.open


async def test_a_hung_node_leaves_threads_to_the_others(threads: Threads, hang: Hang) -> None:
    async with asyncio.timeout(PATIENCE_S):
        for _ in range(2 * ASKERS_MAX):
            asking = asyncio.create_task(threads.ask("hung", hang))
            await asyncio.sleep(0)
            asking.cancel()
            await asyncio.wait((asking,))
        assert await threads.ask("sound", lambda: 7) == 7
        hang.ended.set()
        assert await threads.ask("hung", lambda: 8) == 8


@pytest.mark.parametrize("is_question", [False, True])
async def test_all_who_wait_in_line_hear_of_the_end(
    threads: Threads, hang: Hang, *, is_question: bool
) -> None:
    room = NODE_ASKERS_MAX if is_question else TRANSFERS_MAX
    calls = (threads.ask("n", hang) if is_question else threads.work(hang) for _ in range(3 * room))
    line = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0)
    threads.close()
    hang.ended.set()
    errors = await asyncio.wait_for(line, PATIENCE_S)
    assert {type(error) for error in errors[room:]} == {UnavailableError}
