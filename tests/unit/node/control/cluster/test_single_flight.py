"""`SingleFlight`: when a waiter may continue."""

import asyncio

import pytest

from kvorum.node.control.cluster.single_flight import SingleFlight


async def test_waiter_continues_once_none_of_its_keys_is_claimed():
    flights = SingleFlight[str]()
    with flights.claim(["a"]):
        await flights.wait(["b"])
        waiter = asyncio.create_task(flights.wait(["a", "b"]))
        await asyncio.sleep(0)
    with flights.claim(["b"]):
        await asyncio.sleep(0)
        assert not waiter.done()
    await waiter


async def test_cancelled_work_releases_its_keys():
    flights = SingleFlight[str]()

    async def work():
        with flights.claim(["a", "a"]):
            await asyncio.Event().wait()

    worker = asyncio.create_task(work())
    waiter = asyncio.create_task(flights.wait(["a"]))
    await asyncio.sleep(0)
    assert "a" in flights
    worker.cancel()
    with pytest.raises(asyncio.CancelledError):
        await worker
    await waiter
    assert "a" not in flights
