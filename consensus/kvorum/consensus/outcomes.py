"""How both backends get the outcome of a request, and hand it to its caller."""

from __future__ import annotations

import asyncio
import logging
from typing import TypeVar

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.interface import Applied, StateMachine
from kvorum.core.errors import InternalError, KvorumError

log = logging.getLogger(__name__)

T = TypeVar("T")


def apply_entry(
    machine: StateMachine, group: str, index: int, term: int, command: bytes
) -> Applied | KvorumError:
    """Apply a committed command, and return its outcome."""
    try:
        return Applied(index, term, machine.apply(index, command))
    except (UnknownCommandError, MemoryError):
        raise
    except Exception as error:
        # The failure is deterministic, so it is the entry's result and the log continues (H7).
        log.exception("state machine failed: group=%s index=%d", group, index)
        return InternalError(f"the state machine failed on entry {index}: {error!r}")


def settle(future: asyncio.Future[T], outcome: T | KvorumError) -> None:
    """Complete a future with a result or an error, unless it is done or was cancelled."""
    if future.done():
        return
    if isinstance(outcome, KvorumError):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
