"""`Wakeup` loses no notification, whichever side comes first."""

import asyncio

from kvorum.client.transport.wakeup import Wakeup


async def test_another_thread_wakes_the_task():
    wakeup = Wakeup()
    waiting = asyncio.create_task(wakeup.wait(lambda: False))
    await asyncio.sleep(0)
    await asyncio.to_thread(wakeup.notify)
    assert await waiting


async def test_work_that_arrives_during_the_check_is_noticed():
    wakeup = Wakeup()
    assert await wakeup.wait(wakeup.notify)


async def test_it_sleeps_only_without_work():
    wakeup = Wakeup()
    wakeup.notify()
    assert await wakeup.wait(lambda: True)
    assert not await wakeup.wait(lambda: False, 0.001)
