"""Forks beside a client and fails unless children and parent are unharmed; see `test_forks.py`."""

import asyncio
import contextlib
import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time

from kvorum.client import AsyncAdmin, AsyncClient, Client, ClientSettings
from kvorum.core.errors import InvalidArgumentError
from tests.integration.support.values import OPAQUE

SCENARIO, ENDPOINT, CHILDREN = sys.argv[1], sys.argv[2], int(sys.argv[3])
OPTIONS = {"namespace": "forks", "fingerprint": OPAQUE}


def round_trip(client):
    client.connect(30)
    assert client.store(range(16), [b"block"])
    assert bytes(client.fetch(client.lookup(range(16), budget_s=30)).blocks[0]) == b"block"


def use_new_client():
    with Client(ENDPOINT, **OPTIONS) as client:
        round_trip(client)


def idle():
    gc.collect()
    time.sleep(0.05)  # lets threads run that gRPC started in the child


def refused(call):
    with contextlib.suppress(InvalidArgumentError):
        call()
        raise AssertionError("the call was not refused")


def fork(work):
    """Run `work` in a child that unwinds its stack and finalizes the interpreter."""
    pid = os.fork()
    if not pid:
        signal.alarm(30)
        work()
        sys.exit()
    status = os.waitpid(pid, 0)[1]
    assert status == 0, status


def start_processes():
    for _ in range(CHILDREN):
        child = multiprocessing.get_context("fork").Process(target=idle, daemon=True)
        child.start()
        child.join(30)
        assert child.exitcode == 0, child.exitcode
        subprocess.run(["/bin/sh", "-c", ":"], check=True)


def before_client():
    fork(use_new_client)


def open_client():
    with Client(ENDPOINT, **OPTIONS) as client:
        round_trip(client)
        start_processes()
        for _ in range(CHILDREN):
            fork(idle)
        fork(lambda: refused(lambda: client.lookup(range(16))))
        fork(lambda: refused(use_new_client))
        fork(lambda: refused(lambda: AsyncAdmin(ENDPOINT)))
        round_trip(client)


def busy_client():
    with Client(ENDPOINT, settings=ClientSettings(transport="grpc"), **OPTIONS) as client:
        stop = threading.Event()

        def work():
            while not stop.is_set():
                round_trip(client)

        round_trip(client)
        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        start_processes()
        assert thread.is_alive()
        stop.set()
        thread.join()


def closed_client():
    gc.disable()  # the child collects the closed channels
    use_new_client()
    start_processes()
    fork(idle)


def async_client():
    async def main():
        async with AsyncClient(ENDPOINT, **OPTIONS) as client:
            await client.connect(30)
            start_processes()
            assert await client.store(range(16), [b"block"])
            assert await client.topology()

    asyncio.run(main())


def async_exit():
    async def main():
        async with AsyncClient(ENDPOINT, **OPTIONS) as client:
            await client.connect(30)
            for _ in range(CHILDREN):
                fork(idle)
                assert await client.store(range(16), [b"block"])
                assert await client.topology()

    asyncio.run(main())


def preexec():
    with Client(ENDPOINT, **OPTIONS) as client:
        round_trip(client)
        for _ in range(10 * CHILDREN):
            subprocess.run(["/bin/sh", "-c", ":"], check=True, preexec_fn=os.setsid)
        round_trip(client)


def data_loader():
    from torch.utils.data import DataLoader  # noqa: PLC0415  # optional

    with Client(ENDPOINT, **OPTIONS) as client:
        round_trip(client)
        loader = DataLoader(range(8), num_workers=2, multiprocessing_context="fork")
        for _ in range(CHILDREN):
            assert [int(item) for item in loader] == list(range(8))
        round_trip(client)


globals()[SCENARIO]()
