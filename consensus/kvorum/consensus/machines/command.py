"""Commands: what a log entry says, as bytes that every release reads alike.

A command is a header of 56 bytes and a body (docs/consistency.md describes every byte). The header
says which format and which kind it is, which attempt of which client, when it was proposed and
until when it may take effect. Times are milliseconds of the log's clock.

Results: what applying a command answers. Errors are values, and numbers alone.

A recorded result is part of the state, so it must not hold text that a later release words anew.

The log's clock: milliseconds that pass only while a group can agree, and never go back.

Every command carries a stamp; applying it moves the clock forward to the stamp, never back. So all
replicas see the same time at the same entry, and a deadline that has passed at one of them has
passed at all. The clock is no wall clock: `Stamper` continues what the log says by the time that
went by here, so that no replica's wall clock can make it jump. While a group has no leader, or
nobody proposes for longer than `STEP_MS_MAX`, it falls behind real time. What is to last a time by
it therefore lasts that long or longer, as long as no monotonic clock runs fast.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import InvalidArgumentError, TooLargeError

VERSION: Final = 1
CLIENT_BYTES: Final = 16
NO_CLIENT: Final = bytes(CLIENT_BYTES)
"""In place of a client: the command has no session, and is applied as often as it is proposed."""
NO_DEADLINE: Final = 2**64 - 1
COMMAND_BYTES_MAX: Final = 256 << 10
DEADLINE_MS_MAX: Final = 120_000
"""How far ahead of the log's clock a deadline may lie; a session outlives that."""

_HEADER: Final = struct.Struct("<BBH16sQQQQI")
_STAMP: Final = struct.Struct("<Q")
_STAMP_OFFSET: Final = 36
HEADER_BYTES: Final = _HEADER.size

STEP_MS_MAX: Final = 3_600_000
"""By how much one command may move the clock."""


class Kind(enum.IntEnum):
    """What a command does; numbers are never given to another meaning."""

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


KINDS: Final = frozenset(int(kind) for kind in Kind)


class Header(NamedTuple):
    """What every command begins with.

    Attributes:
        version: format of the command.
        kind: number of a `Kind`.
        flags: 0.
        client: who proposes, 16 bytes; `NO_CLIENT` for nobody in particular.
        sequence: number of the command among those of its client, from 1.
        lowest: the smallest sequence whose result the client still waits for.
        stamp_ms: the log's clock when it was proposed.
        deadline_ms: the last moment of the log's clock at which it takes effect.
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
    """Who proposes, which attempt it is, and when; see `Header`."""

    client: bytes = NO_CLIENT
    sequence: int = 0
    lowest: int = 0
    stamp_ms: int = 0
    deadline_ms: int = NO_DEADLINE

    def command(self, kind: Kind, body: bytes = b"") -> bytes:
        """Return the bytes of a command.

        Raises:
            TooLargeError: it would be longer than `COMMAND_BYTES_MAX`.
            InvalidArgumentError: the client is not 16 bytes, or a number is out of its range.
        """
        if len(body) > COMMAND_BYTES_MAX - HEADER_BYTES:
            raise TooLargeError(
                f"a command with a body of {len(body)} bytes",
                field="command",
                limit=f"{COMMAND_BYTES_MAX} bytes",
            )
        if len(self.client) != CLIENT_BYTES:
            raise InvalidArgumentError(
                f"a client of {len(self.client)} bytes",
                field="command.client",
                limit=f"{CLIENT_BYTES} bytes",
            )
        numbers = (self.sequence, self.lowest, self.stamp_ms, self.deadline_ms)
        if min(numbers) < 0 or max(numbers) > NO_DEADLINE:
            raise InvalidArgumentError(
                "a number of the command is out of range", field="command", limit="0 to 2**64 - 1"
            )
        return _HEADER.pack(VERSION, kind, 0, self.client, *numbers, len(body)) + body


NOBODY: Final = Proposal()
"""A proposal without session, stamp or deadline."""


def header_of(command: bytes) -> Header:
    """Return the header of a command.

    Raises:
        MalformedError: it is no command of the known format.
        UnknownCommandError: its version or kind is none that this release knows.
    """
    if not command or len(command) > COMMAND_BYTES_MAX:
        raise MalformedError(f"a command of {len(command)} bytes")
    if command[0] != VERSION:
        raise UnknownCommandError(
            f"a command of version {command[0]}", field="command.version", limit=f"{VERSION}"
        )
    if len(command) < HEADER_BYTES:
        raise MalformedError(f"a command of {len(command)} bytes")
    header = Header._make(_HEADER.unpack_from(command))
    if header.kind not in KINDS:
        raise UnknownCommandError(
            f"a command of kind {header.kind}", field="command.kind", limit="a kind of version 1"
        )
    if header.flags or header.body_bytes != len(command) - HEADER_BYTES:
        raise MalformedError("the header contradicts the command")
    return header


def check_command(command: bytes) -> None:
    """Check a command before it is proposed, so that no client can halt a group.

    Raises:
        InvalidArgumentError: it is malformed, of another version or of an unknown kind.
    """
    try:
        header_of(command)
    except (MalformedError, UnknownCommandError) as error:
        raise InvalidArgumentError(
            f"no command: {error}", field="command", limit="a command of version 1"
        ) from error


def restamped(command: bytes, stamp_ms: int, deadline_ms: int | None = None) -> bytes:
    """Return a well-formed command with another stamp: what a leader does before it appends it.

    Args:
        command: as its client made it.
        stamp_ms: what the leader's `Stamper` says.
        deadline_ms: another deadline too, for a client that knows how long it waits and not what
            time it is by the log's clock; None to leave it.
    """
    end = _STAMP_OFFSET + _STAMP.size
    stamped = command[:_STAMP_OFFSET] + _STAMP.pack(stamp_ms)
    if deadline_ms is None:
        return stamped + command[end:]
    return stamped + _STAMP.pack(deadline_ms) + command[end + _STAMP.size :]


class Outcome(enum.IntEnum):
    """How a command ended; numbers are never given to another meaning."""

    OK = 0
    MALFORMED = 1
    """The bytes are no command of this machine."""
    LATE = 2
    """Its deadline had passed; it took no effect and never will."""
    DEADLINE_FAR = 3
    """Its deadline lies further ahead than a session is sure to live."""
    SESSION_EXPIRED = 4
    """The client has no session; whether the command was applied before cannot be known."""
    SEQUENCE_OLD = 5
    """The client said before that it has this command's result."""
    WINDOW = 6
    """Too many commands lie between the lowest one outstanding and this one."""
    SESSIONS_FULL = 7
    """There are as many sessions as there may be."""
    CONDITION = 8
    """The condition does not hold; the answer has the version that is there."""
    NOT_FOUND = 9
    STALE_EPOCH = 10
    """The slot map has changed."""
    STALE_GENERATION = 11
    """The namespace was invalidated, or deleted."""
    NOT_OWNER = 12
    """The shard does not own the slot."""
    CAPACITY = 13
    """A table is full."""
    QUOTA = 14
    """The namespace is at its quota."""
    ALREADY_STORED = 15
    """Something is stored there already; for if-absent that is a success."""
    CONFLICT = 16
    """The name exists with another definition."""
    STALE_INCARNATION = 17
    """A later life of the node is known."""
    LEASE_HELD = 18
    """Another holder has the lease; the answer has its token."""
    STALE_TOKEN = 19
    """The lease ended, or passed to another holder."""
    FORBIDDEN = 20
    """The state that is there does not allow this step."""
    HELD = 21
    """The slot is about to go to another shard: whoever asks again soon is answered for good."""


@dataclass(frozen=True, slots=True)
class Result:
    """How a command ended, and what it answers; see the command for the body."""

    outcome: Outcome
    body: bytes = b""

    def encode(self) -> bytes:
        """Return the bytes of the result: the outcome, then the body."""
        return bytes((self.outcome,)) + self.body

    @classmethod
    def decode(cls, data: bytes) -> Result:
        """Return a result from its bytes.

        Raises:
            MalformedError: nothing is there, or the outcome is unknown.
        """
        if not data:
            raise MalformedError("an empty result")
        return cls(outcome_of(data[0]), data[1:])


def outcome_of(number: int) -> Outcome:
    """Return the outcome of a number.

    Raises:
        MalformedError: there is none.
    """
    try:
        return Outcome(number)
    except ValueError as error:
        raise MalformedError(f"the outcome {number} is unknown") from error


def advance_clock(clock_ms: int, stamp_ms: int) -> int:
    """Return the clock after a command with this stamp."""
    return min(max(clock_ms, stamp_ms), clock_ms + STEP_MS_MAX)


class Stamper:
    """Stamps proposals; everyone who proposes has one. Pure: time is an argument.

    Args:
        clock_ms: the machine's clock.
        elapsed_ms: a clock of this process that never goes back, in milliseconds.
    """

    def __init__(self, clock_ms: int, elapsed_ms: int) -> None:
        self._value_ms = clock_ms
        self._elapsed_ms = elapsed_ms

    def now_ms(self, clock_ms: int, elapsed_ms: int) -> int:
        """Return the stamp of a proposal that is made now.

        Args:
            clock_ms: the machine's clock, which may have moved by others' stamps.
            elapsed_ms: the same clock of this process as before.
        """
        passed_ms = max(elapsed_ms - self._elapsed_ms, 0)
        value_ms = min(max(self._value_ms + passed_ms, clock_ms), clock_ms + STEP_MS_MAX)
        self._value_ms = value_ms
        self._elapsed_ms = elapsed_ms
        return value_ms
