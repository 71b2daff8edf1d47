"""Base class of the state machines: command dispatch, sessions, log time and snapshots."""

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
_SESSION_KINDS: Final = frozenset({int(Kind.OPEN_SESSION), int(Kind.CLOSE_SESSION)})
_CORE: Final = 1
_SESSIONS: Final = 2
SECTION_FIRST: Final = 16
"""The first snapshot section number available to subclasses."""

Handler = Callable[[Header, bytes], Result]
Views = list[MapView[Any]]


class Machine(ABC):
    """A `kvorum.consensus.interface.StateMachine` whose state is a pure function of its commands.

    Attributes:
        applied: index of the last command applied; 0 initially.
        clock_ms: log time; see `kvorum.consensus.machines.command`.
        revision: counts state changes. Versions are revisions, so a key never repeats a version.
        protocol_level: that of the cluster in the control machine; 0 in the others.
        sessions: deduplicates retried commands.
        feed: the most recent changes.
    """

    name: ClassVar[str]

    def __init__(self) -> None:
        self.applied = 0
        self.clock_ms = 0
        self.revision = 0
        self.protocol_level = 0
        self.sessions = Sessions()
        self.feed = ChangeFeed()
        self._handlers = self._all_handlers()
        self._garbage: list[object] = []

    def apply(self, index: int, command: bytes) -> bytes:
        """Apply a committed command and return its encoded result.

        Raises:
            UnknownCommandError: it is from a newer release; nothing was changed.
            InternalError: the index does not increase; nothing was changed.
        """
        if index <= self.applied:
            raise InternalError(f"index out of order: expected above {self.applied}, got {index}")
        if self._garbage:
            self._garbage.pop()  # free a replaced state incrementally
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
        if header.kind in _SESSION_KINDS:
            return self._run(header, command)
        if sequence < 1 or header.lowest > sequence:
            return Result(Outcome.MALFORMED).encode()
        begun = self.sessions.begin(client, sequence, header.lowest, self.clock_ms)
        if isinstance(begun, bytes):
            return begun
        if begun is not Outcome.OK:
            return Result(begun).encode()
        result = self._run(header, command)
        # A late command stays late, so its result need not be recorded.
        self.sessions.record(client, sequence, None if result[0] == _LATE else result)
        return result

    def _run(self, header: Header, command: bytes) -> bytes:
        rejection = self._check_deadline(header)
        if rejection is not None:
            return Result(rejection).encode()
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
        # Without a deadline, a delayed duplicate could reopen an expired session.
        if body or header.client == NO_CLIENT or header.deadline_ms == NO_DEADLINE:
            return Result(Outcome.MALFORMED)
        return Result(self.sessions.open(header.client, self.clock_ms))

    def _close_session(self, header: Header, body: bytes) -> Result:
        if body or header.client == NO_CLIENT:
            return Result(Outcome.MALFORMED)
        self.sessions.close(header.client)
        return Result(Outcome.OK)

    def next_revision(self) -> int:
        """Advance and return the revision."""
        self.revision += 1
        return self.revision

    # Snapshots

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state in chunks. `apply` may continue while they are read.

        A new snapshot invalidates the previous one, which then raises `InternalError`.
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
        return SnapshotStream(self.name, self.protocol_level, sections, lambda: _close(views))

    def restore(self) -> SnapshotRestoration:
        """Start loading a snapshot."""
        fresh = type(self)()
        return SnapshotRestoration(self.name, fresh, lambda: self._install(fresh))

    def digest(self) -> bytes:
        """Return a 32-byte digest of the whole state. It scans everything without yielding."""
        return trailer_digest(self._stream(frozen=False))

    def take(self, section: int, data: bytes) -> None:
        """Load one snapshot chunk, or raise `MalformedError`."""
        if section == _CORE:
            reader = Reader(data)
            self.applied, self.clock_ms, self.revision = reader.u64(), reader.u64(), reader.u64()
            reader.end()
            self.feed.reset(self.revision)
        elif section == _SESSIONS:
            self.sessions.load(data)
        else:
            self.take_own(section, data)

    def taken(self) -> None:
        """Finish loading a snapshot, or raise `MalformedError` if it is incomplete."""
        self.sessions.finish_loading()

    def _install(self, fresh: Self) -> None:
        garbage = [*self._garbage, *self.discarded()]
        vars(self).update(vars(fresh))
        self._handlers = self._all_handlers()
        self._garbage = garbage

    # Implemented by subclasses

    @abstractmethod
    def handlers(self) -> Mapping[int, Handler]:
        """Return the handler for each command kind.

        A handler must decode the whole body before changing anything, and raise `MalformedError` if
        it cannot.
        """

    @abstractmethod
    def sections(self, views: Views, *, frozen: bool) -> Sections:
        """Return the subclass's snapshot sections, adding any map views it opens to `views`."""

    @abstractmethod
    def take_own(self, section: int, data: bytes) -> None:
        """Load one chunk of a subclass's section, or raise `MalformedError`."""

    @abstractmethod
    def discarded(self) -> list[object]:
        """Return the large objects of a replaced state, to be freed one per command."""


def _close(views: Views) -> None:
    for view in views:
        view.close()
