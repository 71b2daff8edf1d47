"""StripedTransfer and its pool, on connections to a real bulk server."""

import asyncio
import random
import threading
import time
from contextlib import asynccontextmanager

import pytest

from kvorum.core import limits
from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.wire.connections import pool as pool_module
from kvorum.wire.connections.endpoints import Endpoint
from kvorum.wire.connections.pool import ConnectionPool
from kvorum.wire.connections.stripes import StripedTransfer, is_large, split, windows_of
from kvorum.wire.options import Transport
from tests.unit.node.bulk.rig import DIGEST, MIB, TOKEN, running
from tests.unit.wire.connections.peer import TIMEOUT_S, timeouts

WIDTH = 4
SIZES = [4 * MIB] * 12


def renew(pool, rig):
    endpoint = Endpoint(Transport.TCP, rig.endpoints.tcp_address)
    pool.set_session(TOKEN, time.monotonic() + 60, [endpoint], DIGEST)


@asynccontextmanager
async def pooled(**settings):
    async with running(**settings) as rig:
        pool = ConnectionPool(rig.role.name, 2 * WIDTH, lambda _: None)
        renew(pool, rig)
        try:
            yield rig, pool
        finally:
            pool.close()


def acquire(pool, **options):
    return pool.acquire(time.monotonic() + TIMEOUT_S, TIMEOUT_S, **options)


async def transfer(pool, move):
    """Run `move(transfer, conn, window, is_first)`; return whether the first connection is open.

    The first windows start together, one on each connection.
    """
    barrier = threading.Barrier(WIDTH, timeout=TIMEOUT_S)

    def run():
        first = acquire(pool)
        striped = StripedTransfer(pool, first, pool.read_width, SIZES, timeouts())

        def together(conn, window):
            if window.start < WIDTH:
                barrier.wait()
            return move(striped, conn, window, conn is first) is not False

        try:
            striped.run(together)
            return first.open
        finally:
            pool.release(first)

    return await asyncio.to_thread(run)


def block(conn):
    """Wait for bytes that never come."""
    conn.stream.receive([memoryview(bytearray(1))], timeouts())


@pytest.mark.parametrize("number", range(20))
def test_windows_cover_the_items_in_order_and_fit_a_window_of_the_node(number):
    draw = random.Random(number)
    sizes = [draw.randint(1, 1 << draw.randint(10, 23)) for _ in range(draw.randint(1, 300))]
    windows = [sizes[window] for window in split(sizes, draw.choice((2, 8)))]
    assert [size for window in windows for size in window] == sizes
    for window in windows:
        assert 1 <= len(window) <= limits.BULK_WINDOW_ITEMS
        assert len(window) == 1 or sum(window) <= limits.BULK_WINDOW_BYTES


@pytest.mark.parametrize(
    ("blocks", "width", "bytes_max", "expected"),
    [
        (64, 2, 0, 1),
        (64, 2, 16 * MIB, 3),
        (64, 2, 1 << 30, 6),
        (64, 8, 1 << 30, 4),
        (8, 4, 1 << 30, 1),
    ],
)
def test_windows_grow_within_their_limit_while_each_connection_gets_two(
    blocks, width, bytes_max, expected
):
    assert split([5 * MIB] * blocks, width, bytes_max)[0] == slice(0, expected)


def test_the_first_windows_can_be_smaller():
    assert [one.stop for one in windows_of([1] * 12, 4, first_bytes=1)] == [1, 3, 7, 11, 12]


def test_small_calls_single_blocks_and_tiny_blocks_are_not_striped():
    assert is_large(4, 2 * MIB)
    assert not any([is_large(3, 2 * MIB), is_large(1, 64 * MIB), is_large(4_096, 4_096)])


async def test_windows_share_the_connections_and_take_their_turns_in_order():
    order, conns = [], set()

    def move(striped, conn, window, _):
        conns.add(conn)
        time.sleep(0.002 * (WIDTH - window.start % WIDTH))  # later windows are ready first
        striped.wait_turn(conn, window)
        order.append(window.start)

    async with pooled() as (_, pool):
        assert await transfer(pool, move)
    assert (order, len(conns)) == (list(range(len(SIZES))), WIDTH)


@pytest.mark.parametrize("failure", ["broken", "rejected", "stopped"])
async def test_a_failed_stripe_leaves_the_rest_to_the_first_connection(failure):
    started = []

    def move(striped, conn, window, _):
        started.append(window.start)
        striped.wait_turn(conn, window)
        if window.start == 1 and failure == "broken":
            raise UnavailableError("broken")
        if window.start == 1 and failure == "rejected":
            conn.node_error = OverloadedError("rejected")
            raise conn.node_error
        return window.start != 1

    async with pooled() as (_, pool):
        assert await transfer(pool, move)
    assert max(started) <= WIDTH


async def test_a_timeout_of_any_stripe_aborts_the_others_before_it_is_raised():
    ended = []

    def move(_, conn, window, __):
        if window.start == 2:
            raise DeadlineError("stalled")
        try:
            block(conn)
        finally:
            ended.append(window.start)

    async with pooled() as (_, pool):
        with pytest.raises(DeadlineError, match="stalled"):
            await transfer(pool, move)
        assert sorted(ended) == [0, 1, 3]


async def test_aborting_the_first_connection_aborts_the_others_while_it_waits():
    def move(_, conn, window, is_first):
        if not is_first:
            block(conn)
        elif window.start == len(SIZES) - 1:
            conn.abort()

    async with pooled() as (_, pool):
        with pytest.raises(UnavailableError, match="aborted"):
            await transfer(pool, move)


@pytest.mark.parametrize(("connections_max", "expected"), [(1_024, WIDTH), (4, 3), (1, 1)])
async def test_stripes_leave_room_in_the_pool_and_on_the_node(connections_max, expected):
    def take_all():
        conns = [acquire(pool)]
        while conn := acquire(pool, is_stripe=True):
            conns.append(conn)
        for conn in conns:
            pool.release(conn)
        return len(conns)

    async with pooled(connections_max=connections_max) as (rig, pool):
        assert await asyncio.to_thread(take_all) == expected
        renew(pool, rig)  # allows one more attempt, which a full node refuses
        await asyncio.to_thread(take_all)
        assert pool.token == TOKEN


async def test_a_renewal_closes_idle_connections_except_one(monkeypatch):
    async with pooled() as (rig, pool):
        conns = [await asyncio.to_thread(acquire, pool) for _ in range(3)]
        for conn in conns:
            pool.release(conn)
        renew(pool, rig)
        assert [conn.open for conn in conns] == [True] * 3
        monkeypatch.setattr(pool_module, "IDLE_S_MAX", 0.0)
        renew(pool, rig)
        assert [conn.open for conn in conns] == [False, False, True]
