"""The requests and responses of simulated clients; the same for every engine."""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from tests.sim.process import Process

NO_VERSION = 0


class Op(enum.IntEnum):
    """What a client wants done with a key."""

    PUT = 1
    CAS = 2
    DELETE = 3
    READ = 4


@dataclass(frozen=True, slots=True)
class Request:
    """One operation of one client; retries carry the same client and sequence.

    Attributes:
        value: unique in the run for each put and each compare-and-set.
        expected: the version that a compare-and-set wants to find.
        raw: a command to propose as it is, in the place of all that.
    """

    client: int
    sequence: int
    op: Op
    key: int
    value: int = 0
    expected: int = NO_VERSION
    raw: bytes = b""

    FORM = struct.Struct("<BHIBQQ")

    def encode(self) -> bytes:
        """The command of a write."""
        numbers = (self.client, self.sequence, self.key, self.value, self.expected)
        return self.FORM.pack(self.op, *numbers)

    @classmethod
    def decode(cls, command: bytes) -> Request:
        op, client, sequence, key, value, expected = cls.FORM.unpack(command)
        return cls(client, sequence, Op(op), key, value, expected)


class Verdict(enum.Enum):
    """The status of a response."""

    DONE = "done"
    """It was applied, or read."""
    REFUSED = "refused"
    """It was not proposed and never will be."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Answer:
    """A node's response.

    Attributes:
        at: index of the log at which the request took effect, or was read.
        ok: whether the condition held; True without one.
        version: version that the key has after it, 0 for none.
        value: value that the key has after it.
        hint: the leader, if the request went to another node.
    """

    verdict: Verdict
    at: int = 0
    ok: bool = False
    version: int = NO_VERSION
    value: int = 0
    hint: str | None = None

    FORM = struct.Struct("<Q?QQ")

    def encode(self) -> bytes:
        """The result of a command."""
        return self.FORM.pack(self.at, self.ok, self.version, self.value)

    @classmethod
    def decode(cls, result: bytes) -> Answer:
        return cls(Verdict.DONE, *cls.FORM.unpack(result))


@dataclass(frozen=True, slots=True)
class Seen:
    """The status that a replica reports."""

    term: int
    leads: bool
    commit: int
    applied: int
    last: int
    log_entries: int
    pending: int = 0
    halted: str = ""
    is_member: bool = True
    incarnation: int = 0


class Program(Protocol):
    """What runs in a process: one incarnation of a replica."""

    process: Process

    def start(self) -> None:
        """Come up; called inside the process."""

    def handle(self, request: Request, reply: Callable[[Answer], None]) -> None:
        """Serve a request; called inside the process, which may die before it replies."""

    def seen(self) -> Seen | None:
        """Return its status; None until it has started."""

    def readmit(self, node: str, incarnation: int) -> None:
        """Propose to know a voter that lost its disk by a new incarnation."""

    def state(self) -> bytes:
        """A digest of all that its state machine holds."""

    def holds(self, request: Request) -> bool:
        """Whether the effect of a put is there, where each put has a key of its own."""
