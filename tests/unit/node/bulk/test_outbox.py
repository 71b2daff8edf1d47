"""Outbox: a read grant lasts until delivery, because the kernel references the arena."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from kvorum.node.bulk.outbox import READ_BYTES_PER_S_MIN, Counters, Outbox, OutgoingFrame
from kvorum.v1 import bulk
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import item, running, wanted

DATA = random.Random(13).randbytes(100_000)


class Kernel:
    """A fake channel; the test sets how many bytes it accepts and delivers."""

    shares = True
    copies = False

    def __init__(self) -> None:
        self.free_space = 0
        self.flying = 0
        self.taken: list[object] = []

    def _take(self, wanted: int) -> int:
        count = min(wanted, self.free_space)
        if not count:
            raise BlockingIOError
        self.free_space -= count
        self.flying += count
        return count

    def send(self, head: memoryview, runs: Sequence = (), files: Sequence[int] = ()) -> int:
        count = self._take(len(head) or runs[0][1])
        taken = (bytes(head[:count]), tuple(files), bool(runs)) if head else (runs[0][0], count)
        self.taken.append(taken)
        return count

    def in_flight(self) -> int:
        return self.flying


def outbox(kernel: Kernel, ended: list[int]) -> Outbox:
    return Outbox(kernel, lambda grant_id, _: ended.append(grant_id), Counters())  # type: ignore[arg-type]


def send(box: Outbox, budget: int = 1_000) -> int | None:
    try:
        while box.frames and budget > 0:
            budget = box.send(budget)
    except BlockingIOError:
        return None
    return budget


def test_frames_are_sent_in_pieces_and_grants_end_in_order_after_delivery() -> None:
    kernel, ended = Kernel(), list[int]()
    box = outbox(kernel, ended)
    box.push(OutgoingFrame(b"head", [(100, 10), (500, 20)], 1, 30))
    box.push(OutgoingFrame(b"next", [(900, 5)], 2, 5))
    kernel.free_space = 9
    assert send(box) is None
    kernel.free_space = 100
    assert send(box) == 1_000 - 30
    assert kernel.taken == [
        (b"head", (), True), (100, 5), (105, 5), (500, 20), (b"next", (), True), (900, 5),
    ]  # fmt: skip
    assert (ended, box.unacked_bytes) == ([], 35)
    kernel.flying = 10
    assert box.reap()
    assert (ended, box.unacked_bytes) == ([], 35)
    kernel.flying = 9
    assert box.reap()
    assert not box.reap()
    assert (ended, box.unacked_bytes) == ([1], 5)
    box.close()
    assert ended == [1, 2]


def test_one_turn_sends_the_header_and_at_most_its_budget_of_arena_bytes() -> None:
    kernel, ended = Kernel(), list[int]()
    box = outbox(kernel, ended)
    box.push(OutgoingFrame(b"head", [(0, 1_000)], 1, 1_000))
    kernel.free_space = 10_000
    assert send(box, 100) == 0
    assert kernel.taken == [(b"head", (), True), (0, 100)]
    box.close()
    assert ended == [1]


def test_short_responses_stay_in_order_after_a_partial_send() -> None:
    kernel = Kernel()
    box = outbox(kernel, [])
    kernel.free_space = 3
    box.send_now(b"hello")
    box.send_now(b"world")
    kernel.free_space = 100
    assert send(box) is not None
    assert [taken[0] for taken in kernel.taken] == [b"hel", b"lo", b"world"]  # type: ignore[index]
    assert box.waiting_bytes == 0


async def test_grant_is_held_until_the_reader_consumes_the_bytes() -> None:
    """Goal: over a Unix socket, memory is not reused while its bytes wait to be read."""
    async with running() as rig:
        client = await rig.client("unix")
        one = item(DATA)
        await rig.call(client.put, one, payload=DATA)
        client.send(bulk.Opcode.GET, bulk.pack_read([wanted(one)]), count=1)
        await eventually_async(lambda: rig.server.status()["frames_out"] == 4)
        await asyncio.sleep(0.1)
        assert rig.fake_node.open_grants == 1
        reply = await rig.call(client.receive)
        assert reply.payload == DATA
        await rig.settled()


def test_trickling_reader_is_eventually_stuck() -> None:
    """Goal: a trickle holds memory for at most 10 s plus its transfer time at the minimum rate."""
    kernel = Kernel()
    box = outbox(kernel, [])
    size = 2 * READ_BYTES_PER_S_MIN
    box.push(OutgoingFrame(b"head", [(0, size)], 1, size))
    kernel.free_space = 4
    stuck = []
    for second in range(30):
        send(box)
        kernel.free_space = 1
        stuck.append(box.is_stuck(float(second), 10.0))
    assert stuck.index(True) == 10 + 2 + 1
    box.close()


def test_slow_reader_that_completes_frames_is_not_stuck() -> None:
    kernel = Kernel()
    box = outbox(kernel, [])
    for second in range(100):
        box.push(OutgoingFrame(b"head", [(0, 100)], second + 1, 100))
        kernel.free_space = 10_000
        send(box)
        assert not box.is_stuck(float(second), 10.0)
        kernel.flying = 0
        box.reap()


def test_a_response_in_flight_at_the_first_check_is_not_a_stall() -> None:
    kernel = Kernel()
    box, kernel.free_space = outbox(kernel, []), 100
    box.push(OutgoingFrame(b"head", [(0, 10)], 1, 10))
    send(box)
    assert not box.is_stuck(1_000.0, 10.0)
    assert box.is_stuck(1_011.0, 10.0)
