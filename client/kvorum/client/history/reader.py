"""Reads the JSON Lines files that `Recorder` writes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.core.errors import InvalidArgumentError, TooLargeError

OPERATIONS_MAX: Final = 10_000_000
LINE_BYTES_MAX: Final = 64 << 10

_CONDITIONED: Final = (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION)
_PUTS: Final = (Kind.PUT, Kind.PUT_IF_ABSENT, Kind.PUT_IF_VERSION)


@dataclass(slots=True)
class History:
    """The merged histories of several clients.

    Attributes:
        by_key: the operations on each key.
        truncated: clients whose recording stopped early.
    """

    by_key: dict[str, list[Operation]] = field(default_factory=dict)
    truncated: list[str] = field(default_factory=list)


def read_histories(paths: Iterable[Path]) -> History:
    """Read the histories of all clients of one run.

    Raises:
        InvalidArgumentError: a line is malformed or inconsistent; the message names it.
        TooLargeError: a line is too long, or there are too many operations.
        OSError: a file cannot be read.
    """
    history = History()
    count = 0
    for path in paths:
        latest: dict[tuple[str, int], Operation] = {}
        operations: list[Operation] = []
        for operation in _operations(path):
            count += 1
            if count > OPERATIONS_MAX:
                raise TooLargeError(
                    "the histories have too many lines",
                    field="history",
                    limit=f"{OPERATIONS_MAX} lines",
                )
            if operation.op is Kind.TRUNCATED:
                history.truncated.append(operation.client)
            elif operation.id:
                latest[operation.client, operation.id] = operation
            else:
                operations.append(operation)
        for operation in (*operations, *latest.values()):
            history.by_key.setdefault(operation.key, []).append(operation)
    return history


def _operations(path: Path) -> Iterable[Operation]:
    decoder = msgspec.json.Decoder(Operation)
    with path.open("rb") as file:
        number = 0
        while line := file.readline(LINE_BYTES_MAX + 1):
            number += 1
            if len(line) > LINE_BYTES_MAX:
                raise TooLargeError(
                    f"line {number} of {path} is too long",
                    field="history",
                    limit=f"{LINE_BYTES_MAX} bytes",
                )
            if not line.endswith(b"\n"):
                return  # torn last line: the client died while writing it
            try:
                operation = decoder.decode(line)
                _check(operation)
            except ValueError as error:  # includes msgspec's errors
                raise InvalidArgumentError(
                    f"invalid operation on line {number} of {path}: {error}",
                    field="history",
                    hint="expected one JSON object per line; see docs/design/consistency.md",
                ) from error
            yield operation


def _check(operation: Operation) -> None:
    if operation.tier not in (STRONG, EVENTUAL):
        raise ValueError(f"tier must be strong or eventual, got {operation.tier!r}")
    if operation.op is Kind.TRUNCATED:
        return
    known = operation.outcome is not Outcome.UNKNOWN
    if known and operation.complete_ns is None:
        raise ValueError("complete_ns is required when the outcome is known")
    if operation.complete_ns is not None and operation.complete_ns < operation.invoke_ns:
        raise ValueError("complete_ns is before invoke_ns")
    if operation.op is Kind.GET and operation.digest is not None and operation.version == 0:
        raise ValueError("a read value has version 0, which means absent")
    if operation.op in _PUTS and operation.digest is None:
        raise ValueError("a put has no digest")
    if operation.op in _CONDITIONED and operation.if_version is None:
        raise ValueError("if_version is missing")
