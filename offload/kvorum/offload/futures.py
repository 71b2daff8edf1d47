"""Waiting for futures, cancelled ones included.

`concurrent.futures.wait` goes on waiting for a future that was cancelled until an executor has
taken notice, which one that is shut down never does.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from typing import TypeVar

ResultT = TypeVar("ResultT")


def unfinished(futures: Sequence[Future[ResultT]], until: float) -> list[Future[ResultT]]:
    """Wait, and return the futures that have not ended by `until`, of `time.monotonic`."""
    left = []
    for future in futures:
        try:
            future.exception(max(until - time.monotonic(), 0.0))
        except CancelledError:
            continue
        except TimeoutError:
            left.append(future)
    return [future for future in left if not future.done()]
