"""`IoExecutor` never writes to a buffer after its call returns, and isolates hung nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvorum.core.errors import DeadlineError, UnavailableError
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.executor import (
    LOOKUP_THREADS_MAX,
    LOOKUP_THREADS_PER_NODE,
    TRANSFER_THREADS_MAX,
    CancelHandle,
    IoExecutor,
)
from tests.unit.wire.connections.peer import Peer

TIMEOUT_S = 20.0


class HangingTask:
    """A task that blocks until `ended` is set and then fails."""

    def __init__(self) -> None:
        self.begun, self.ended = threading.Event(), threading.Event()

    def __call__(self, *_: object) -> None:
        self.begun.set()
        self.ended.wait(2 * TIMEOUT_S)
        raise DeadlineError("given up")


@pytest.fixture
def hang() -> Iterator[HangingTask]:
    made = HangingTask()
    yield made
    made.ended.set()


@pytest.fixture
def threads() -> Iterator[IoExecutor]:
    with closing(IoExecutor()) as made:
        yield made


@pytest.fixture
def conn() -> Iterator[Connection]:
    with closing(Peer()) as peer, closing(peer.conn):
        yield peer.conn


async def test_work_that_is_cancelled_twice_still_waits_for_its_thread(
    threads: IoExecutor, conn: Connection, hang: HangingTask
) -> None:
    cancel_handle = CancelHandle()
    working = asyncio.create_task(
        threads.run_transfer(lambda: cancel_handle.use(conn, hang), cancel_handle)
    )
    assert await asyncio.to_thread(hang.begun.wait, TIMEOUT_S)
    for _ in range(2):
        working.cancel()
        done, _ = await asyncio.wait((working,), timeout=0.1)
        assert not done
    assert not conn.open
    hang.ended.set()
    with pytest.raises(asyncio.CancelledError):
        await working


async def test_the_error_of_an_aborted_transfer_is_not_logged(threads, conn, hang):
    """It would be a traceback in the engine's log for each hedged read that loses."""
    logged, cancel_handle = [], CancelHandle()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    working = asyncio.create_task(
        threads.run_transfer(lambda: cancel_handle.use(conn, hang), cancel_handle)
    )
    assert await asyncio.to_thread(hang.begun.wait, TIMEOUT_S)
    working.cancel()
    await asyncio.sleep(0)
    hang.ended.set()
    await asyncio.wait((working,))
    assert logged == []


def test_transfer_aborted_before_its_start_never_runs(conn: Connection) -> None:
    cancel_handle = CancelHandle()
    assert not cancel_handle.abort()
    assert cancel_handle.use(conn, lambda _: "written") is None
    assert conn.open


def test_late_abort_leaves_the_connection_open(conn: Connection) -> None:
    cancel_handle = CancelHandle()
    assert cancel_handle.use(conn, lambda _: "written") == "written"
    assert cancel_handle.abort()
    assert conn.open


async def test_hung_node_does_not_exhaust_the_lookup_threads(
    threads: IoExecutor, hang: HangingTask
) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        for _ in range(2 * LOOKUP_THREADS_MAX):
            lookup = asyncio.create_task(threads.run_lookup("hung", hang))
            await asyncio.sleep(0)
            lookup.cancel()
            await asyncio.wait((lookup,))
        assert await threads.run_lookup("sound", lambda: 7) == 7
        hang.ended.set()
        assert await threads.run_lookup("hung", lambda: 8) == 8


async def test_queued_lookups_run_while_the_event_loop_is_busy(threads):
    count, released = 8 * LOOKUP_THREADS_PER_NODE, threading.Event()
    finished = threading.Semaphore(0)

    def query():
        released.wait(TIMEOUT_S)
        finished.release()

    lookups = asyncio.gather(*(threads.run_lookup("a", query) for _ in range(count)))
    await asyncio.sleep(0)
    released.set()
    assert all(finished.acquire(timeout=TIMEOUT_S) for _ in range(count))  # blocks the loop
    await lookups


@pytest.mark.parametrize("is_question", [False, True])
async def test_close_fails_all_queued_tasks(
    threads: IoExecutor, hang: HangingTask, *, is_question: bool
) -> None:
    thread_count = LOOKUP_THREADS_PER_NODE if is_question else TRANSFER_THREADS_MAX
    calls = (
        threads.run_lookup("n", hang) if is_question else threads.run_transfer(hang)
        for _ in range(3 * thread_count)
    )
    queued = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0)
    threads.close()
    hang.ended.set()
    errors = await asyncio.wait_for(queued, TIMEOUT_S)
    assert {type(error) for error in errors[thread_count:]} == {UnavailableError}


async def test_no_task_starts_while_the_interpreter_exits(monkeypatch):
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)  # set before `atexit` runs
    with closing(IoExecutor()) as executor:
        executor.submit(pytest.fail)
        with pytest.raises(UnavailableError, match="exiting"):
            await executor.run_transfer(pytest.fail)
        for _ in range(LOOKUP_THREADS_PER_NODE + 1):
            with pytest.raises(UnavailableError, match="exiting"):
                await executor.run_lookup("a", pytest.fail)
