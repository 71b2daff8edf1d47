"""Client sessions, which make a retried command apply once (Ongaro's thesis, section 6.3).

A client opens a session under a unique 16-byte ID and numbers its commands from 1; several may be
outstanding. Each command names the lowest number whose result the client still awaits. Lower
results are discarded, and their numbers are rejected from then on.

A session expires after `SESSION_MS` of log time without use. The deadline of `OPEN_SESSION` is
shorter than that, so a delayed duplicate cannot reopen an expired session.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from kvorum.consensus.machines.command import NO_DEADLINE, Outcome, Proposal
from kvorum.consensus.machines.encoding import MalformedError, pack_chunks
from kvorum.consensus.machines.partitioned_map import MapView, PartitionedMap
from kvorum.core.errors import OverloadedError

SESSION_MS: Final = 600_000
SESSIONS_MAX: Final = 16_384
SEQUENCES_MAX: Final = 1_024
SESSION_RESULT_BYTES_MAX: Final = 1 << 20
RESULT_BYTES_MAX: Final = 64 << 20

_PARTS: Final = 64
_TRIM: Final = 64
"""How far the lowest sequence number advances before older results are discarded."""

_SESSION: Final = struct.Struct("<B16sQQQ")
_RESULT: Final = struct.Struct("<BQI")


class _Session(NamedTuple):
    used_ms: int
    lowest: int
    trimmed: int
    result_bytes: int
    results: dict[int, bytes]  # copied on write


_NOTHING: Final = _Session(0, 1, 1, 0, {})


def _partition_of(client: bytes) -> int:
    return client[0] % _PARTS


class Sessions:
    """The server side: a group's sessions and the results that clients may still retry for."""

    def __init__(self) -> None:
        self._sessions: PartitionedMap[_Session] = PartitionedMap(_PARTS, _partition_of)
        self._by_use: OrderedDict[bytes, int] = OrderedDict()
        self._result_bytes = 0
        self._loading = b""
        self._begun = (_NOTHING, _NOTHING)

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, client: bytes) -> bool:
        return client in self._by_use

    def is_half_full(self, client: bytes) -> bool:
        """Whether a command of `client` would exceed half of the limit on sessions or results."""
        is_crowded = client not in self and len(self) >= SESSIONS_MAX // 2
        return is_crowded or self._result_bytes >= RESULT_BYTES_MAX // 2

    def expire(self, clock_ms: int) -> None:
        """Close the sessions that have been idle for `SESSION_MS`."""
        while self._by_use:
            client, used_ms = next(iter(self._by_use.items()))
            if used_ms + SESSION_MS > clock_ms:
                return
            self.close(client)

    def open(self, client: bytes, clock_ms: int) -> Outcome:
        """Open a session, or refresh it if it is already open."""
        session = self._sessions.get(client)
        if session is None:
            if len(self._sessions) >= SESSIONS_MAX:
                return Outcome.SESSIONS_FULL
            session = _Session(clock_ms, 1, 1, 0, {})
            self._set(client, session, None)
        else:
            self._set(client, session._replace(used_ms=clock_ms), session)
        return Outcome.OK

    def close(self, client: bytes) -> None:
        """Close a session."""
        session = self._sessions.get(client)
        if session is not None:
            self._sessions.remove(client)
            del self._by_use[client]
            self._result_bytes -= session.result_bytes

    def begin(self, client: bytes, sequence: int, lowest: int, clock_ms: int) -> Outcome | bytes:
        """Return the recorded result, OK if the command should be applied, or a rejection.

        After OK, the next call must be `record`.
        """
        session = self._sessions.get(client)
        if session is None:
            return Outcome.SESSION_EXPIRED
        used = _trimmed(session, max(lowest, session.lowest), clock_ms)
        recorded = used.results.get(sequence)
        if sequence < used.lowest:
            found: Outcome | bytes = Outcome.SEQUENCE_OLD
        elif recorded is not None:
            found = recorded
        elif (
            sequence < used.lowest + SEQUENCES_MAX
            and used.result_bytes < SESSION_RESULT_BYTES_MAX
            and self._result_bytes < RESULT_BYTES_MAX
        ):
            self._begun = session, used
            return Outcome.OK
        else:
            found = Outcome.WINDOW
        self._set(client, used, session)
        return found

    def record(self, client: bytes, sequence: int, result: bytes | None) -> None:
        """Record the result of the command that `begin` accepted; None records nothing."""
        session, used = self._begun
        if result is not None:
            used_ms, lowest, trimmed, result_bytes, results = used
            results = results.copy()
            results[sequence] = result
            used = _Session(used_ms, lowest, trimmed, result_bytes + len(result), results)
        self._set(client, used, session)

    def _set(self, client: bytes, session: _Session, old: _Session | None) -> None:
        self._result_bytes += session.result_bytes - (old.result_bytes if old else 0)
        self._sessions.put(client, session)
        self._by_use[client] = session.used_ms
        self._by_use.move_to_end(client)

    def view(self, *, frozen: bool) -> MapView[_Session]:
        """Return a view for `encoded`, copy-on-write if `frozen`."""
        return self._sessions.freeze() if frozen else self._sessions.live()

    def load(self, data: bytes) -> None:
        """Load a chunk that `encoded` produced, or raise `MalformedError`."""
        at = 0
        try:
            while at < len(data):
                if data[at] == 0:
                    _, client, used_ms, lowest, trimmed = _SESSION.unpack_from(data, at)
                    self._set(client, _Session(used_ms, lowest, trimmed, 0, {}), None)
                    self._loading = client
                    at += _SESSION.size
                else:
                    _, sequence, size = _RESULT.unpack_from(data, at)
                    at += _RESULT.size + size
                    self._load_result(sequence, data[at - size : at], size)
        except struct.error as error:
            raise MalformedError("truncated session") from error

    def _load_result(self, sequence: int, result: bytes, size: int) -> None:
        session = self._sessions.get(self._loading)
        if len(result) != size or session is None:
            raise MalformedError("session result is truncated or has no session")
        self._begun = session, session
        self.record(self._loading, sequence, result)

    def finish_loading(self) -> None:
        """Sort the sessions by last use, once all chunks are loaded."""
        self._by_use = OrderedDict(sorted(self._by_use.items(), key=lambda item: item[1]))


def _trimmed(session: _Session, lowest: int, clock_ms: int) -> _Session:
    if lowest < session.trimmed + _TRIM:
        _, _, trimmed, result_bytes, results = session
        return _Session(clock_ms, lowest, trimmed, result_bytes, results)
    results = {number: one for number, one in session.results.items() if number >= lowest}
    return _Session(clock_ms, lowest, lowest, sum(map(len, results.values())), results)


def encoded(view: MapView[_Session], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the sessions as snapshot chunks, each session followed by its results."""
    for part in view.parts():
        yield from pack_chunks((row for item in part for row in _rows(*item)), chunk_bytes)


def _rows(client: bytes, session: _Session) -> Iterator[bytes]:
    yield _SESSION.pack(0, client, session.used_ms, session.lowest, session.trimmed)
    for sequence in sorted(session.results):
        result = session.results[sequence]
        yield _RESULT.pack(1, sequence, len(result)) + result


class Sequencer:
    """The client side: numbers the commands of the session `client`. Pure.

    A retry must reuse the proposal that `begin` returned. Call `end` when the outcome is known or
    the command is abandoned; it must not be proposed again after that.
    """

    def __init__(self, client: bytes) -> None:
        self._client = client
        self._next = 1
        self._outstanding: dict[int, None] = {}  # in ascending order

    def begin(self, deadline_ms: int = NO_DEADLINE) -> Proposal:
        """Return the proposal for a new command, with a deadline in log time and no timestamp.

        Raises:
            OverloadedError: the session's window is full.
        """
        lowest = self.lowest
        if self._next >= lowest + SEQUENCES_MAX:
            raise OverloadedError(
                "the session has too many outstanding commands",
                field="session",
                limit=f"{SEQUENCES_MAX} commands",
            )
        sequence = self._next
        self._next += 1
        self._outstanding[sequence] = None
        return Proposal(
            client=self._client, sequence=sequence, lowest=lowest, deadline_ms=deadline_ms
        )

    def end(self, sequence: int) -> None:
        """Mark a command as no longer outstanding."""
        self._outstanding.pop(sequence, None)

    @property
    def lowest(self) -> int:
        """The lowest outstanding sequence number."""
        return next(iter(self._outstanding), self._next)
