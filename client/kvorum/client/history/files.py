"""Writes and reads history files, one JSON operation per line.

A write is logged before it is sent and again with its outcome, so the history contains every write
that may have taken effect, even after a crash. Reads are buffered.
"""

from __future__ import annotations

import hashlib
import io
import itertools
import json
import logging
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, Self

import msgspec

from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.core.errors import InvalidArgumentError, TooLargeError

BUFFER_LINES: Final = 512
HISTORY_BYTES_MAX: Final = 4 << 30

_DIGEST_BYTES: Final = 16

_LOG: Final = logging.getLogger(__name__)
OPERATIONS_MAX: Final = 10_000_000
LINE_BYTES_MAX: Final = 64 << 10

_CONDITIONED: Final = (Kind.PUT_IF_VERSION, Kind.DELETE_IF_VERSION)
_PUTS: Final = (Kind.PUT, Kind.PUT_IF_ABSENT, Kind.PUT_IF_VERSION)

_CallId = tuple[str, int, str]


class Recorder:
    """Thread-safe writer of one history file.

    File errors never fail the client's calls: recording stops, and the reason is logged. A history
    that reaches its size limit ends with a `TRUNCATED` line.

    Attributes:
        error: why recording stopped; None while it continues.

    Args:
        path: the file to create or append to.
        client: name of the client, unique within the run.
        bytes_max: size at which recording stops.
        clock_ns: nanosecond clock shared by all clients of the run.

    Raises:
        InvalidArgumentError: `client` is empty.
        OSError: the file cannot be opened.
    """

    def __init__(
        self,
        path: Path | str,
        client: str,
        *,
        bytes_max: int = HISTORY_BYTES_MAX,
        clock_ns: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        if not client:
            raise InvalidArgumentError(
                "the client name is empty", field="client", limit="1 or more characters"
            )
        self.error: str | None = None
        self._client = client
        self._clock_ns = clock_ns
        self._bytes_left = bytes_max
        self._ids = itertools.count(1)
        self._encoder = msgspec.json.Encoder()
        self._lines: list[bytes] = []
        self._lock = threading.Lock()
        self._file: BinaryIO | None = Path(path).open("ab", buffering=0)  # noqa: SIM115  # closed by `close`

    def now_ns(self) -> int:
        """Return the current time of the history's clock."""
        return self._clock_ns()

    def begin(
        self,
        op: Kind,
        key: str,
        *,
        digest: str | None = None,
        if_version: int | None = None,
        tier: str = STRONG,
        invoke_ns: int | None = None,
    ) -> Operation:
        """Record the invocation of an operation and return it for `end`.

        Args:
            op: the kind of operation.
            key: the key.
            digest: identifies the value that a put writes.
            if_version: the version that a conditional operation requires.
            tier: tier of the namespace.
            invoke_ns: invocation time; None for now.
        """
        if invoke_ns is None:
            invoke_ns = self._clock_ns()
        begun = Operation(
            op=op, key=key, digest=digest, if_version=if_version, invoke_ns=invoke_ns,
            complete_ns=None, outcome=Outcome.UNKNOWN, client=self._client, id=next(self._ids),
            tier=tier,
        )  # fmt: skip
        if begun.writes:
            self._write(begun, now=True)
        return begun

    def end(
        self,
        begun: Operation,
        outcome: Outcome,
        *,
        digest: str | None = None,
        version: int | None = None,
    ) -> None:
        """Record that an operation completed now.

        Args:
            begun: the result of `begin`.
            outcome: the outcome that the client observed.
            digest: identifies the value that a get returned; None if the key was absent.
            version: the version written or read, or the actual one after a failed condition.
        """
        if outcome is Outcome.UNKNOWN and begun.writes:
            return  # `begin` already logged it as unknown
        complete_ns = None if outcome is Outcome.UNKNOWN else self._clock_ns()
        self._write(
            msgspec.structs.replace(
                begun,
                outcome=outcome,
                complete_ns=complete_ns,
                version=version,
                digest=begun.digest if begun.writes else digest,
            )
        )

    def flush(self) -> None:
        """Write buffered lines to the file, without fsync."""
        with self._lock:
            self._flush()

    def close(self) -> None:
        """Flush and close the file. Idempotent."""
        with self._lock:
            self._flush()
            self._close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()

    def _write(self, operation: Operation, *, now: bool = False) -> None:
        line = self._encoder.encode(operation) + b"\n"
        with self._lock:
            if self._file is None:
                return
            self._bytes_left -= len(line)
            if self._bytes_left < 0:
                self._lines.append(self._last_line())
                self._flush()
                self._end("the history reached its size limit")
                return
            self._lines.append(line)
            if now or len(self._lines) >= BUFFER_LINES:
                self._flush()

    def _flush(self) -> None:
        if self._file is None or not self._lines:
            return
        data = memoryview(b"".join(self._lines))
        self._lines.clear()
        try:
            while data:
                data = data[self._file.write(data) :]
        except OSError as error:
            self._end(f"the history cannot be written: {error}")

    def _end(self, error: str) -> None:
        self.error = error
        _LOG.error("recording ended: client=%s reason=%s", self._client, error)
        self._close()

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _last_line(self) -> bytes:
        now_ns = self._clock_ns()
        last = Operation(
            op=Kind.TRUNCATED, key="", invoke_ns=now_ns, complete_ns=now_ns, outcome=Outcome.OK,
            client=self._client,
        )  # fmt: skip
        return self._encoder.encode(last) + b"\n"


def value_digest(runs: Iterable[memoryview]) -> str:
    """Return the hexadecimal BLAKE2b digest that identifies a value in a history."""
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for run in runs:
        digest.update(run)
    return digest.hexdigest()


@dataclass(slots=True)
class History:
    """The merged histories of several clients.

    Attributes:
        by_key: the operations on each key.
        truncated: clients whose recording stopped early.
        torn: files that end in an incomplete line, as left by a client that died while writing.
    """

    by_key: dict[str, list[Operation]] = field(default_factory=dict)
    truncated: list[str] = field(default_factory=list)
    torn: list[str] = field(default_factory=list)

    def gaps(self) -> list[str]:
        """Describe what is missing. A history with gaps must not pass."""
        gaps = [f"the history of {client} is truncated" for client in self.truncated]
        gaps += [f"the last line of {path} is incomplete" for path in self.torn]
        return gaps or ([] if self.by_key else ["the history has no operations"])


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
        begun: dict[_CallId, Operation] = {}
        operations: list[Operation] = []
        for operation in _operations(path, history.torn):
            count += 1
            if count > OPERATIONS_MAX:
                raise TooLargeError(
                    "the histories have too many lines",
                    field="history",
                    limit=f"{OPERATIONS_MAX} lines",
                )
            if operation.op is Kind.TRUNCATED:
                history.truncated.append(operation.client)
            elif operation.id and operation.outcome is Outcome.UNKNOWN:
                begun[_call_id(operation)] = operation
            else:
                operations.append(operation)
        for operation in operations:  # an outcome replaces the line that announced the call
            begun.pop(_call_id(operation), None)
        for operation in (*operations, *begun.values()):
            history.by_key.setdefault(operation.key, []).append(operation)
    return history


def _call_id(operation: Operation) -> _CallId:
    """Identify a call. Ids alone repeat if a client's name was reused, as in appended runs."""
    return operation.client, operation.id, operation.key


def _operations(path: Path, torn: list[str]) -> Iterable[Operation]:
    """Yield the operations of a file, and add its path to `torn` if it ends within a line."""
    decoder = msgspec.json.Decoder(Operation)
    for number, line in _lines(path):
        try:
            operation = decoder.decode(line)
            _check(operation)
        except (ValueError, RecursionError) as error:  # includes msgspec's errors
            if not line.endswith("\n") and "truncated" in str(error):
                torn.append(str(path))
                return
            reason = "nested too deeply" if isinstance(error, RecursionError) else error
            raise InvalidArgumentError(
                f"invalid operation on line {number} of {path}: {reason}",
                field="history",
                hint="expected one JSON object per line, as `--history` writes them",
            ) from error
        yield operation


def _lines(path: Path) -> Iterable[tuple[int, str]]:
    """Yield the numbered lines that are not blank, whatever their encoding and line ending."""
    with path.open("rb") as raw, io.TextIOWrapper(raw, json.detect_encoding(raw.peek(4))) as file:
        try:
            for number, line in enumerate(iter(lambda: file.readline(LINE_BYTES_MAX + 1), ""), 1):
                if len(line) > LINE_BYTES_MAX:
                    raise TooLargeError(
                        f"line {number} of {path} is too long",
                        field="history",
                        limit=f"{LINE_BYTES_MAX} bytes",
                    )
                if not line.isspace():
                    yield number, line
        except UnicodeDecodeError as error:
            raise InvalidArgumentError(f"{path} is not UTF-8 text", field="history") from error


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
