"""A one-sided read ends at the caller's deadline, whatever the plug-in does."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace

from kvorum.client.transport.bulk.one_sided import Link, OneSidedReader, RemoteArena
from kvorum.core.checksum import FrameSums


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
