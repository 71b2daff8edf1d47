"""The CLI's exit codes and error classes."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar

from kvorum.core.errors import (
    ChecksumError,
    ErrorCode,
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
)


class ExitCode(enum.IntEnum):
    """What a command's exit status means."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    NOT_FOUND = 3
    UNAVAILABLE = 4
    INTERRUPTED = 130
    BROKEN_PIPE = 141


MEANING: dict[ExitCode, str] = {
    ExitCode.OK: "Success, or a long-running command was stopped on request.",
    ExitCode.FAILURE: "A failed check, a permanent rejection, or an internal error.",
    ExitCode.USAGE: "Invalid command line, file or value.",
    ExitCode.NOT_FOUND: "Not found in the cache.",
    ExitCode.UNAVAILABLE: "The cluster is unreachable, full or too slow; a retry may succeed.",
    ExitCode.INTERRUPTED: "Interrupted by Ctrl-C.",
    ExitCode.BROKEN_PIPE: "The output pipe was closed.",
}
"""One sentence for each code, as documented."""


class CommandError(Exception):
    """A CLI error; library errors are `KvorumError`s, which have the same attributes."""

    code: ClassVar[str] = "FAILURE"
    exit_code: ClassVar[ExitCode] = ExitCode.FAILURE

    def __init__(self, message: str, *, field: str = "", limit: str = "", hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.limit = limit
        self.hint = hint

    def __str__(self) -> str:
        return f"{self.message}; hint: {self.hint}" if self.hint else self.message


class NotFoundError(CommandError):
    """The data is not in the cache; `reason` is the miss reason, if known."""

    code = "NOT_FOUND"
    exit_code = ExitCode.NOT_FOUND

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class ConflictError(CommandError):
    """The name or token list already holds other data."""

    code = "CONFLICT"


class UnconfirmedError(CommandError):
    """A removal is committed, but a node may still serve it; `nodes` describes those for JSON."""

    code = "UNCONFIRMED"
    exit_code = ExitCode.UNAVAILABLE

    def __init__(self, message: str, *, hint: str, nodes: Sequence[Mapping[str, Any]] = ()) -> None:
        super().__init__(message, hint=hint)
        self.nodes = nodes


class UsageError(CommandError):
    """The command line is invalid."""

    code = ErrorCode.INVALID_ARGUMENT.name
    exit_code = ExitCode.USAGE


class FileError(CommandError):
    """A file named on the command line cannot be read or written."""

    code = "FILE"
    exit_code = ExitCode.USAGE


@contextmanager
def file_errors(action: str, field: str = "", path: object = None) -> Iterator[None]:
    """Turn an `OSError` into the `FileError` "cannot ACTION PATH", by default with its own path."""
    try:
        yield
    except OSError as error:
        message = f"cannot {action} {path or error.filename}: {error.strerror or error}"
        raise FileError(message, field=field) from error


def exit_code_for(error: KvorumError) -> ExitCode:
    """Return the exit code for `error`."""
    if error.retryable:
        return ExitCode.UNAVAILABLE
    match error:
        case ChecksumError():
            return ExitCode.FAILURE
        case InvalidArgumentError():
            return ExitCode.USAGE
        case NamespaceNotFoundError():
            return ExitCode.NOT_FOUND
        case _:
            return ExitCode.FAILURE


class UnsupportedError(CommandError):
    """This machine, or this cluster, lacks what a scenario needs."""

    code = "UNSUPPORTED"
