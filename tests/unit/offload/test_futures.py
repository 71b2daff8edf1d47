"""`unfinished` treats a cancelled future as done, even before its executor sees it."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from kvorum.offload.futures import unfinished


def test_future_cancelled_by_pool_shutdown_is_not_awaited() -> None:
    unblock = threading.Event()
    pool = ThreadPoolExecutor(1)
    running, waiting = pool.submit(lambda: int(unblock.wait(30))), pool.submit(int)
    pool.shutdown(wait=False, cancel_futures=True)
    assert unfinished([waiting], time.monotonic() + 30) == []
    assert unfinished([running, waiting], time.monotonic() + 0.01) == [running]
    unblock.set()
    assert unfinished([running], time.monotonic() + 30) == []


def test_failed_future_counts_as_finished() -> None:
    failed: Future[int] = Future()
    failed.set_exception(TimeoutError("of its own"))
    assert unfinished([failed], time.monotonic()) == []
