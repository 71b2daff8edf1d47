"""Argument checks shared by the consensus backends."""

from __future__ import annotations

from kvorum.core.errors import InvalidArgumentError, OverloadedError, TooLargeError
from kvorum.core.parsing.values import is_loopback_host


def check_deadline(deadline_s: float) -> None:
    """Raise `InvalidArgumentError` unless a timeout is positive."""
    if not deadline_s > 0:
        message = f"invalid deadline {deadline_s} s"
        raise InvalidArgumentError(message, field="deadline_s", limit="> 0 s")


def command_error(command: bytes, bytes_max: int) -> InvalidArgumentError | None:
    """Return the error for an empty or oversized command."""
    if len(command) > bytes_max:
        message = f"command is too large: {len(command)} bytes"
        return TooLargeError(message, field="command", limit=f"{bytes_max} bytes")
    return None if command else InvalidArgumentError("the command is empty", field="command")


def queue_error(
    count: int, count_max: int, size_bytes: int, bytes_max: int
) -> OverloadedError | None:
    """Return the error for a full queue. Only `size_bytes` includes the new proposal."""
    if count >= count_max:
        message, limit = f"too many pending proposals: {count}", f"{count_max} proposals"
    elif size_bytes > bytes_max:
        message, limit = f"too many pending proposal bytes: {size_bytes}", f"{bytes_max} bytes"
    else:
        return None
    return OverloadedError(message, field="command", limit=limit)


def is_loopback(address: str) -> bool:
    """Return whether a host:port address is reachable only from this machine."""
    return is_loopback_host(address.rpartition(":")[0].strip("[]"))
