"""Machine: what the state machines have in common: commands, sessions, the clock, snapshots.

A machine is a pure function of the commands that it applied. It implements
`kvorum.consensus.StateMachine`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar, Final, Self

from kvorum.consensus.machines import sessions
from kvorum.consensus.machines.change_feed import ChangeFeed
from kvorum.consensus.machines.command import (
    DEADLINE_MS_MAX,
    HEADER_BYTES,
    NO_CLIENT,
    NO_DEADLINE,
    Header,
    Kind,
    Outcome,
    Result,
    advance_clock,
    header_of,
)
from kvorum.consensus.machines.encoding import MalformedError, Reader, Writer
from kvorum.consensus.machines.partitioned_map import MapView
from kvorum.consensus.machines.sessions import Sessions
from kvorum.consensus.machines.snapshot import (
    PIECE_BYTES,
    Sections,
    SnapshotRestoration,
    SnapshotStream,
    trailer_digest,
)
from kvorum.core.errors import InternalError

_LATE: Final = int(Outcome.LATE)
_OF_SESSIONS: Final = frozenset({int(Kind.OPEN_SESSION), int(Kind.CLOSE_SESSION)})
_CORE: Final = 1
_SESSIONS: Final = 2
SECTION_FIRST: Final = 16
"""The first section that is a machine's own."""

Handler = Callable[[Header, bytes], Result]
Views = list[MapView[Any]]


class Machine(ABC):
    """A deterministic state machine.

    Attributes:
        applied: index of the last command that it applied; 0 before the first.
        clock_ms: the log's clock.
        revision: counts changes of the state; versions of what is stored are revisions, so that
            no key ever has the same version twice.
        sessions: which commands of which clients took effect.
        feed: the latest changes.
    """

    name: ClassVar[str]

    def __init__(self) -> None:
        self.applied = 0
        self.clock_ms = 0
        self.revision = 0
        self.sessions = Sessions()
        self.feed = ChangeFeed()
        self._handlers = self._all_handlers()
        self._garbage: list[object] = []

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply a committed command and return its result, encoded.

        Raises:
            UnknownCommandError: it is of a later version; nothing was changed.
            InternalError: the index does not follow the ones before; nothing was changed.
        """
        if index <= self.applied:
            raise InternalError(f"the index {index} comes after {self.applied}")
        if self._garbage:
            self._garbage.pop()  # a replaced state is let go of piece by piece
        try:
            header = header_of(command)
        except MalformedError:
            self.applied = index
            return Result(Outcome.MALFORMED).encode()
        self.applied = index
        self.clock_ms = advance_clock(self.clock_ms, header.stamp_ms)
        self.sessions.expire(self.clock_ms)
        if header.client == NO_CLIENT:
            return self._run(header, command)
        return self._run_in_session(header, command)

    def _run_in_session(self, header: Header, command: bytes) -> bytes:
        client, sequence = header.client, header.sequence
        if header.kind in _OF_SESSIONS:
            return self._run(header, command)
        if sequence < 1 or header.lowest > sequence:
            return Result(Outcome.MALFORMED).encode()
        begun = self.sessions.begin(client, sequence, header.lowest, self.clock_ms)
        if isinstance(begun, bytes):
            return begun
        if begun is not Outcome.OK:
            return Result(begun).encode()
        result = self._run(header, command)
        # What is late stays late, so that it need not be remembered.
        self.sessions.record(client, sequence, None if result[0] == _LATE else result)
        return result

    def _run(self, header: Header, command: bytes) -> bytes:
        refusal = self._check_deadline(header)
        if refusal is not None:
            return Result(refusal).encode()
        handler = self._handlers.get(header.kind)
        if handler is None:
            return Result(Outcome.MALFORMED).encode()
        try:
            return handler(header, command[HEADER_BYTES:]).encode()
        except MalformedError:
            return Result(Outcome.MALFORMED).encode()

    def _check_deadline(self, header: Header) -> Outcome | None:
        if header.deadline_ms == NO_DEADLINE:
            return None
        if self.clock_ms > header.deadline_ms:
            return Outcome.LATE
        if header.deadline_ms > self.clock_ms + DEADLINE_MS_MAX:
            return Outcome.DEADLINE_FAR
        return None

    def _all_handlers(self) -> Mapping[int, Handler]:
        shared: dict[int, Handler] = {
            Kind.TICK: self._tick,
            Kind.OPEN_SESSION: self._open_session,
            Kind.CLOSE_SESSION: self._close_session,
        }
        return {int(kind): handler for kind, handler in (shared | dict(self.handlers())).items()}

    def _tick(self, _header: Header, body: bytes) -> Result:
        return Result(Outcome.MALFORMED if body else Outcome.OK)

    def _open_session(self, header: Header, body: bytes) -> Result:
        # Without a deadline, a delayed duplicate could open a session that has ended.
        if body or header.client == NO_CLIENT or header.deadline_ms == NO_DEADLINE:
            return Result(Outcome.MALFORMED)
        return Result(self.sessions.open(header.client, self.clock_ms))

    def _close_session(self, header: Header, body: bytes) -> Result:
        if body or header.client == NO_CLIENT:
            return Result(Outcome.MALFORMED)
        self.sessions.close(header.client)
        return Result(Outcome.OK)

    def next_revision(self) -> int:
        """Return the revision of a change that is being made."""
        self.revision += 1
        return self.revision

    # ------------------------------------------------------------------ snapshots

    def snapshot(self) -> Iterator[bytes]:
        """Return the state of this moment in chunks; `apply` may go on meanwhile.

        A later snapshot ends an earlier one: reading on in that one raises `InternalError`.
        """
        return self._stream(frozen=True)

    def _stream(self, *, frozen: bool) -> SnapshotStream:
        session_view = self.sessions.view(frozen=frozen)
        views: Views = [session_view]
        head = Writer().u64(self.applied).u64(self.clock_ms).u64(self.revision).finish()
        sections = [
            (_CORE, [head]),
            (_SESSIONS, sessions.encoded(session_view, PIECE_BYTES)),
            *self.sections(views, frozen=frozen),
        ]
        return SnapshotStream(self.name, sections, lambda: _close(views))

    def restore(self) -> SnapshotRestoration:
        """Begin to replace the state by a snapshot's."""
        fresh = type(self)()
        return SnapshotRestoration(self.name, fresh, lambda: self._become(fresh))

    def digest(self) -> bytes:
        """Return the name of the state, 32 bytes: equal states alone have equal ones.

        It reads everything, at once.
        """
        return trailer_digest(self._stream(frozen=False))

    def take(self, section: int, data: bytes) -> None:
        """Take one chunk of a snapshot.

        Raises:
            MalformedError: it cannot be one.
        """
        if section == _CORE:
            reader = Reader(data)
            self.applied, self.clock_ms, self.revision = reader.u64(), reader.u64(), reader.u64()
            reader.end()
            self.feed.begin(self.revision)
        elif section == _SESSIONS:
            self.sessions.take(data)
        else:
            self.take_own(section, data)

    def taken(self) -> None:
        """Check and complete what was taken.

        Raises:
            MalformedError: parts of it are missing.
        """
        self.sessions.taken()

    def _become(self, fresh: Self) -> None:
        garbage = [*self._garbage, *self.discarded()]
        vars(self).update(vars(fresh))
        self._handlers = self._all_handlers()
        self._garbage = garbage

    # ------------------------------------------------------------------ what machines add

    @abstractmethod
    def handlers(self) -> Mapping[int, Handler]:
        """Return what carries out each kind of command: a header and a body to a result.

        A handler reads the whole body before it changes anything, and raises `MalformedError` for
        one that it cannot read.
        """
        ...

    @abstractmethod
    def sections(self, views: Views, *, frozen: bool) -> Sections:
        """Return the sections of a snapshot; views of maps, frozen or not, are added to `views`."""
        ...

    @abstractmethod
    def take_own(self, section: int, data: bytes) -> None:
        """Take one chunk of a section of this machine."""
        ...

    @abstractmethod
    def discarded(self) -> list[object]:
        """Return large parts of a state that is replaced, to be let go of one at a time."""
        ...


def _close(views: Views) -> None:
    for view in views:
        view.close()
