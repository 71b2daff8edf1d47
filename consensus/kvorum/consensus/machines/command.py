"""The encoding of commands and results, and the definition of log time.

A command is a 56-byte header and a body; docs/reference/formats.md describes every byte. Results
contain only numbers, never text, because recorded results are part of the replicated state.

*Log time* is a clock in milliseconds that is derived from the log. Each command carries a
timestamp, and applying it advances the clock to that timestamp, never backwards. All replicas
therefore agree on the time at each entry, and on whether a deadline has passed.

It is not wall-clock time: `Stamper` extends it by locally elapsed monotonic time, so no wall clock
can make it jump. It falls behind real time while the group has no leader, or no proposal for longer
than `STEP_MS_MAX`. A duration in log time therefore lasts at least as long in real time, unless a
monotonic clock runs fast.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.consensus.errors import UnknownCommandError, check_level
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import InvalidArgumentError, TooLargeError

VERSION: Final = 1
CLIENT_BYTES: Final = 16
NO_CLIENT: Final = bytes(CLIENT_BYTES)
"""Client ID of a command without a session, which is applied every time it is proposed."""
NO_DEADLINE: Final = 2**64 - 1
COMMAND_BYTES_MAX: Final = 256 << 10
DEADLINE_MS_MAX: Final = 120_000
"""How far ahead of log time a deadline may be. A session outlives this."""

_HEADER: Final = struct.Struct("<BBH16sQQQQI")
_STAMP: Final = struct.Struct("<Q")
_STAMP_OFFSET: Final = 36
HEADER_BYTES: Final = _HEADER.size

STEP_MS_MAX: Final = 3_600_000
"""How far one command may advance log time."""


class Kind(enum.IntEnum):
    """Command types. The values are part of the log format and are never reused."""

    TICK = 1
    OPEN_SESSION = 2
    CLOSE_SESSION = 3
    COMMIT = 16
    DELETE = 17
    CONFIRM = 18
    SET_NAMESPACE = 19
    OWN = 20
    SWEEP = 21
    TURN_SLOTS = 22
    IMPORT = 23
    DISCARD = 24
    PUT_NAMED = 32
    DELETE_NAMED = 33
    BOOTSTRAP = 48
    CREATE_NAMESPACE = 49
    CHANGE_NAMESPACE = 50
    DELETE_NAMESPACE = 51
    BUMP_GENERATION = 52
    SET_POLICY = 53
    SET_QUOTA = 54
    SET_SLOTS = 55
    MOVE_SLOTS = 56
    JOIN_NODE = 57
    MARK_NODE = 58
    REMOVE_NODE = 59
    SET_LEADER = 60
    ACQUIRE_LEASE = 61
    RENEW_LEASE = 62
    RELEASE_LEASE = 63
    PLAN_MOVES = 64
    STEP_MOVE = 65
    CANCEL_MOVES = 66
    RETIRE_SHARD = 67
    RECORD_USAGE = 68
    SET_BILLING = 69
    RECORD_AUDIT = 70
    RECORD_HOSTS = 71
    CREATE_WITH_HOST_LEASE = 72
    CHANGE_WITH_HOST_LEASE = 73
    RAISE_LEVEL = 74
    IMPORT_BILLING = 75


KINDS: Final = frozenset(int(kind) for kind in Kind)


class Header(NamedTuple):
    """The header of every command.

    Attributes:
        version: the command format.
        kind: a `Kind` value.
        flags: always 0.
        client: the 16-byte session ID, or `NO_CLIENT`.
        sequence: the command's number in its session, from 1.
        lowest: the lowest sequence number whose result the client still awaits.
        stamp_ms: log time when it was proposed.
        deadline_ms: the last log time at which it may be applied.
        body_bytes: length of the body.
    """

    version: int
    kind: int
    flags: int
    client: bytes
    sequence: int
    lowest: int
    stamp_ms: int
    deadline_ms: int
    body_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Proposal:
    """The session and timing fields of a command; see `Header`."""

    client: bytes = NO_CLIENT
    sequence: int = 0
    lowest: int = 0
    stamp_ms: int = 0
    deadline_ms: int = NO_DEADLINE

    def command(self, kind: Kind, body: bytes = b"") -> bytes:
        """Encode a command.

        Raises:
            TooLargeError: it would exceed `COMMAND_BYTES_MAX`.
            InvalidArgumentError: the client ID is not 16 bytes, or a number is out of range.
        """
        if len(body) > COMMAND_BYTES_MAX - HEADER_BYTES:
            raise TooLargeError(
                f"command body is too large: {len(body)} bytes",
                field="command",
                limit=f"{COMMAND_BYTES_MAX} bytes",
            )
        if len(self.client) != CLIENT_BYTES:
            raise InvalidArgumentError(
                f"client ID has {len(self.client)} bytes",
                field="command.client",
                limit=f"{CLIENT_BYTES} bytes",
            )
        numbers = (self.sequence, self.lowest, self.stamp_ms, self.deadline_ms)
        if min(numbers) < 0 or max(numbers) > NO_DEADLINE:
            raise InvalidArgumentError(
                f"a command header field is out of range: {numbers}",
                field="command",
                limit="0 to 2**64 - 1",
            )
        return _HEADER.pack(VERSION, kind, 0, self.client, *numbers, len(body)) + body


NO_SESSION: Final = Proposal()
"""A proposal without a session, timestamp or deadline."""


def header_of(command: bytes) -> Header:
    """Decode a command's header.

    Raises:
        MalformedError: the command is malformed.
        UnknownCommandError: its version, kind or protocol level is unknown to this release.
    """
    if not command or len(command) > COMMAND_BYTES_MAX:
        raise MalformedError(f"invalid command size {len(command)}")
    if command[0] != VERSION:
        raise UnknownCommandError(
            f"unsupported command version {command[0]}", field="command.version", limit=f"{VERSION}"
        )
    if len(command) < HEADER_BYTES:
        raise MalformedError(f"invalid command size {len(command)}")
    header = tuple.__new__(Header, _HEADER.unpack_from(command))  # faster than `_make`
    if header.kind not in KINDS:
        raise UnknownCommandError(
            f"unknown command kind {header.kind}",
            field="command.kind",
            limit="a kind defined in version 1",
        )
    if header.flags or header.body_bytes != len(command) - HEADER_BYTES:
        raise MalformedError(
            f"invalid command header: flags {header.flags}, body of {header.body_bytes} bytes "
            f"declared and {len(command) - HEADER_BYTES} present"
        )
    if header.kind == Kind.RAISE_LEVEL and header.body_bytes == 1:
        check_level(command[HEADER_BYTES], "the log")
    return header


def check_command(command: bytes) -> None:
    """Validate a command before it is proposed, so that a client cannot halt a group.

    Raises:
        InvalidArgumentError: it is malformed, or its version or kind is unknown.
    """
    try:
        header_of(command)
    except (MalformedError, UnknownCommandError) as error:
        raise InvalidArgumentError(
            f"invalid command: {error}", field="command", limit="a command of version 1"
        ) from error


def restamped(command: bytes, stamp_ms: int, deadline_ms: int | None = None) -> bytes:
    """Return a valid command with a new timestamp, as the leader sets it before appending.

    `deadline_ms` also replaces the deadline, for a client that does not know the log time.
    """
    end = _STAMP_OFFSET + _STAMP.size
    stamped = command[:_STAMP_OFFSET] + _STAMP.pack(stamp_ms)
    if deadline_ms is None:
        return stamped + command[end:]
    return stamped + _STAMP.pack(deadline_ms) + command[end + _STAMP.size :]


class Outcome(enum.IntEnum):
    """Result codes. The values are part of the replicated state and are never reused."""

    OK = 0
    MALFORMED = 1
    """The command is malformed or not supported by this machine."""
    LATE = 2
    """The deadline had passed. The command was not applied and never will be."""
    DEADLINE_FAR = 3
    """The deadline is more than `DEADLINE_MS_MAX` ahead."""
    SESSION_EXPIRED = 4
    """The session does not exist, so it is unknown whether the command was applied earlier."""
    SEQUENCE_OLD = 5
    """The client has already acknowledged this command's result."""
    WINDOW = 6
    """The session has too many outstanding commands or unacknowledged results."""
    SESSIONS_FULL = 7
    """The session limit is reached."""
    CONDITION = 8
    """The condition failed. The result contains the current version."""
    NOT_FOUND = 9
    STALE_EPOCH = 10
    """The slot map has changed."""
    STALE_GENERATION = 11
    """The namespace was invalidated or deleted."""
    NOT_OWNER = 12
    """The shard does not own the slot."""
    CAPACITY = 13
    """A table is full."""
    QUOTA = 14
    """The namespace is at its quota."""
    ALREADY_STORED = 15
    """The entry already exists, which counts as success for if-absent."""
    CONFLICT = 16
    """The name exists with a different definition."""
    STALE_INCARNATION = 17
    """A later incarnation of the node is known."""
    LEASE_HELD = 18
    """Another holder has the lease. The result contains its token."""
    STALE_TOKEN = 19
    """The lease expired or passed to another holder."""
    FORBIDDEN = 20
    """The current state does not allow this transition."""
    HELD = 21
    """The slot is switching shards. A retry will soon get a definite result."""


@dataclass(frozen=True, slots=True)
class Result:
    """A command's outcome and its kind-specific response body."""

    outcome: Outcome
    body: bytes = b""

    def encode(self) -> bytes:
        """Encode as the outcome byte followed by the body."""
        return bytes((self.outcome,)) + self.body

    @classmethod
    def decode(cls, data: bytes) -> Result:
        """Decode a result, or raise `MalformedError`."""
        if not data:
            raise MalformedError("empty result")
        return cls(outcome_of(data[0]), data[1:])


def outcome_of(number: int) -> Outcome:
    """Convert a number to an `Outcome`, or raise `MalformedError`."""
    try:
        return Outcome(number)
    except ValueError as error:
        raise MalformedError(f"unknown outcome {number}") from error


def advance_clock(clock_ms: int, stamp_ms: int) -> int:
    """Return the log time after a command with this timestamp."""
    return min(max(clock_ms, stamp_ms), clock_ms + STEP_MS_MAX)


class Stamper:
    """Estimates the current log time, to timestamp proposals. Pure.

    `clock_ms` is the machine's log time, and `elapsed_ms` a local monotonic clock.
    """

    def __init__(self, clock_ms: int, elapsed_ms: int) -> None:
        self._value_ms = clock_ms
        self._elapsed_ms = elapsed_ms

    def now_ms(self, clock_ms: int, elapsed_ms: int) -> int:
        """Return the timestamp for a proposal made now."""
        passed_ms = max(elapsed_ms - self._elapsed_ms, 0)
        value_ms = min(max(self._value_ms + passed_ms, clock_ms), clock_ms + STEP_MS_MAX)
        self._value_ms = value_ms
        self._elapsed_ms = elapsed_ms
        return value_ms
