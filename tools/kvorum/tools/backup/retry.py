"""Retries a step of a backup or restore across elections, restarts and slot migrations."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from kvorum.core.errors import (
    ArenaFullError,
    KvorumError,
    NotOwnerError,
    OutcomeUnknownError,
    QuotaError,
)
from kvorum.core.pacing.backoff import Backoff

T = TypeVar("T")

_ATTEMPTS_MIN: Final = 3


async def retried(step: Callable[[int], Awaitable[T]], timeout_s: float) -> T:
    """Call an idempotent `step` with the attempt's number until it succeeds.

    It gives up `timeout_s` after the first failure, but not before every zone has had a turn.
    """
    backoff, end_s = Backoff(0.05, 1.0), float("inf")
    for attempt in itertools.count():
        try:
            return await step(attempt)
        except (ArenaFullError, QuotaError):
            raise
        except KvorumError as error:
            end_s = min(end_s, time.monotonic() + timeout_s)
            is_transient = error.retryable or isinstance(error, NotOwnerError | OutcomeUnknownError)
            if not is_transient or (time.monotonic() >= end_s and attempt >= _ATTEMPTS_MIN):
                raise
        await asyncio.sleep(backoff.next_s())
    raise AssertionError("unreachable")
