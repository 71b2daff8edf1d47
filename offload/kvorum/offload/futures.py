"""Waits for futures, including cancelled ones.

`concurrent.futures.wait` blocks on a cancelled future until its executor dequeues it, which never
happens after shutdown.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from typing import TypeVar

ResultT = TypeVar("ResultT")


def unfinished(futures: Sequence[Future[ResultT]], until: float) -> list[Future[ResultT]]:
    """Wait until the monotonic time `until` and return the futures that are still pending."""
    left = []
    for future in futures:
        try:
            future.exception(max(until - time.monotonic(), 0.0))
        except CancelledError:
            continue
        except TimeoutError:
            left.append(future)
    return [future for future in left if not future.done()]
