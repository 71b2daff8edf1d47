"""gRPC does not keep the event loops of channels that have ended."""

import asyncio
import gc
import weakref

from kvorum.system.channels import open_channel


async def test_a_closed_loop_is_freed_while_another_has_a_channel():
    async def visit():
        async with open_channel("127.0.0.1:1", None, ()):  # it never connects
            return weakref.ref(asyncio.get_running_loop())

    async with open_channel("127.0.0.1:1", None, ()):
        loop = await asyncio.to_thread(asyncio.run, visit())
        await visit()
        gc.collect()
        assert loop() is None
