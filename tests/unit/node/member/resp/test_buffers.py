"""Reservations of memory: limited, in order, and free of deadlocks."""

import asyncio

from kvorum.node.member.resp.buffers import REQUESTS_BYTES_MAX, Budgets, MemoryBudget, RequestMemory


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


async def test_a_small_request_does_not_overtake_a_large_one_unless_that_is_cancelled():
    budget = MemoryBudget(10)
    await budget.acquire(6)
    large, small, last = (asyncio.ensure_future(budget.acquire(size)) for size in (8, 1, 9))
    await settle()
    assert budget.used_bytes == 6
    large.cancel()
    await small
    await settle()
    assert (budget.used_bytes, last.done()) == (7, False)
    budget.release(6)
    await last
    assert budget.used_bytes == 10


async def test_requests_that_fill_the_budget_and_then_grow_all_finish():
    budgets, size, peaks = Budgets(), REQUESTS_BYTES_MAX // 4, []

    async def receive():
        memory = RequestMemory(budgets)
        for declared in (size, 2 * size):
            await memory.cover(declared)
            await settle()
            peaks.append(budgets.requests.used_bytes)
        memory.release()

    await asyncio.gather(*(receive() for _ in range(9)))
    assert max(peaks) == REQUESTS_BYTES_MAX
    assert budgets.requests.used_bytes == budgets.growing_request.used_bytes == 0


async def test_an_open_transaction_does_not_block_another_while_memory_is_free():
    budgets = Budgets()
    for memory in (RequestMemory(budgets), RequestMemory(budgets)):
        await memory.cover(200_000)
        await memory.cover(800_000)
        assert not budgets.growing_request.used_bytes
    assert budgets.requests.used_bytes == 1_600_000
