"""unfinished: a future that was cancelled has ended, whether its executor noticed or not."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from kvorum.offload.futures import unfinished


def test_what_a_pool_that_shut_down_has_cancelled_is_not_waited_for() -> None:
    let_go = threading.Event()
    pool = ThreadPoolExecutor(1)
    running, waiting = pool.submit(lambda: int(let_go.wait(30))), pool.submit(int)
    pool.shutdown(wait=False, cancel_futures=True)
    assert unfinished([waiting], time.monotonic() + 30) == []
    assert unfinished([running, waiting], time.monotonic() + 0.01) == [running]
    let_go.set()
    assert unfinished([running], time.monotonic() + 30) == []


def test_failures_are_ends_too() -> None:
    failed: Future[int] = Future()
    failed.set_exception(TimeoutError("of its own"))
    assert unfinished([failed], time.monotonic()) == []
