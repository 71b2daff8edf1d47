"""Handling of exceptions that every transport needs: cancellation, and errors kept as values."""

from __future__ import annotations

import asyncio


def clear_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of an error and its causes before the error is kept as a value.

    Their frames refer to the caller's tensor and, through futures and results, back to the error.
    That cycle would hold gigabytes until the next garbage collection.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


def raise_if_cancelled() -> None:
    """Re-raise `CancelledError` only if the current task was really cancelled.

    gRPC also raises it when a channel closes during a call, which is an ordinary failure.
    """
    task = asyncio.current_task()
    if task is None or task.cancelling():
        raise asyncio.CancelledError
