"""A one-sided read ends at the caller's deadline, whatever the plug-in does."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from kvorum.core.checksum import FrameSums
from kvorum.offload.transports import Region
from kvorum.wire.connections.one_sided import Link, OneSidedReader, RemoteArena


def test_a_deadline_ends_a_read_and_keeps_the_link():
    """Method: the plug-in's own limit exceeds the test's, and it hangs until the read returns."""
    returned, target = threading.Event(), bytearray(4)

    def read(*_):
        returned.wait()
        return b"late"

    arena = RemoteArena("hung", "n", 3_600.0, lambda task: task())
    arena.link = link = Link(SimpleNamespace(read=read), 1, 100, 1)
    reader = OneSidedReader(arena, link, SimpleNamespace(open=True), time.monotonic() + 0.02)
    reader.read([(0, 4)], [memoryview(target)], FrameSums([4]))
    returned.set()
    assert not reader.valid([(0, 1)])
    assert arena.link is link
    arena.close()
    assert target == bytes(4)


def test_a_reader_is_not_used_after_an_abandoned_read_failed():
    """Method: the first read fails once its caller has left and the second one is queued."""
    reads, arrived = [], threading.Event()

    def read(*arguments):
        reads.append(arguments)
        arrived.wait()
        raise OSError("link down")

    def fetch(timeout_s):
        return arena.read(link, Region.ARENA, [(0, 4)], bytes, time.monotonic() + timeout_s)

    with ThreadPoolExecutor(1) as background:
        arena = RemoteArena("failing", "n", 3_600.0, background.submit)
        arena.link = link = Link(SimpleNamespace(read=read), 1, 100, 1)
        while not reads:
            assert not fetch(0.01)
        threading.Timer(0.02, arrived.set).start()
        assert not fetch(3_600.0)
        assert (len(reads), arena.link) == (1, None)
        arena.close()
