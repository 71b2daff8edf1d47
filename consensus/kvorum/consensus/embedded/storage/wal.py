"""The write-ahead log, and the in-memory Raft log that writes through to it.

Records are buffered while a write is in flight, then written as one block with one fdatasync (group
commit). `appended` counts the records added and `durable` those that are synced. A message takes
`appended` as its mark, or `ballot_mark` if it depends only on the term and vote, and is sent once
`durable` reaches that mark.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, overload

import msgspec

from kvorum.consensus.embedded.ports import (
    Append,
    Disk,
    DiskError,
    Lane,
    Operation,
    Rename,
    Sync,
    SyncDirectory,
    Truncate,
    Unlink,
)
from kvorum.consensus.embedded.pysyncobj_loader import Journal
from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage import wal_format
from kvorum.consensus.embedded.storage.wal_format import (
    Admission,
    RecordKind,
    ReplayState,
    SegmentHeader,
    VoterState,
)
from kvorum.consensus.errors import CorruptLogError, IdentityError

_PREFIX: Final = "log-"
_SUFFIX: Final = ".wal"
SCRATCH: Final = "log.tmp"

Entry = tuple[bytes, int, int]
"""(kind byte and command, index, term), in pysyncobj's order."""


def segment_name(number: int) -> str:
    """Return the file name of a segment."""
    return f"{_PREFIX}{number:016x}{_SUFFIX}"


def segments(names: list[str]) -> list[int]:
    """Return the sorted segment numbers among `names`."""
    found = []
    for name in names:
        if name.startswith(_PREFIX) and name.endswith(_SUFFIX):
            middle = name[len(_PREFIX) : -len(_SUFFIX)]
            if name != segment_name(int(middle, 16)):
                raise CorruptLogError(f"invalid segment file name {name}", field=name)
            found.append(int(middle, 16))
    return sorted(found)


@dataclass(frozen=True, slots=True)
class WalOwner:
    """The replica that a WAL belongs to."""

    cluster: str
    group: str
    node: str
    incarnation: int


@dataclass(slots=True)
class _Segment:
    number: int
    size_bytes: int
    last_index: int


@dataclass(slots=True)
class _Write:
    """The mark and log index that a write in flight will make durable."""

    mark: int
    last_index: int


class Wal:
    """A replica's WAL, open for writing.

    `state`, `files` and `tail` come from `recover`; the WAL takes over `state` except for its
    entries. `on_durable` is called whenever `durable` advances. `on_failure` is called once if the
    disk fails, and nothing is written after that.
    """

    def __init__(  # noqa: PLR0913 - all of it is needed to write, none of it is a setting
        self,
        disk: Disk,
        owner: WalOwner,
        state: ReplayState,
        files: list[_Segment],
        *,
        tail: tuple[int, int],
        segment_bytes: int,
        new_salt: Callable[[], int],
        on_durable: Callable[[], None],
        on_failure: Callable[[DiskError], None],
    ) -> None:
        self._disk = disk
        self._owner = owner
        self._files = files
        self._block, self._salt = tail
        self._segment_bytes = segment_bytes
        self._new_salt = new_salt
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._pending_last = 0
        self._in_flight: _Write | None = None
        self._removing = False
        self._sealed = 0  # the last segment that takes no more records
        self._stopped = False
        self.term, self.vote, self.commit = state.term, state.vote, state.commit
        self.admissions, self.voter_state = state.admissions, state.voter_state
        self._flushed_state = self._state()
        self.appended = self.durable = self.ballot_mark = 0
        self.last_index = state.entries[-1][1] if state.entries else 0
        self.durable_index = self.last_index

    @property
    def size_bytes(self) -> int:
        """Size of all segments and buffered records."""
        return sum(file.size_bytes for file in self._files) + self._pending_bytes

    def _state(self) -> ReplayState:
        """Return the state, without entries, after all records added so far."""
        return ReplayState(
            self.term, self.vote, self.commit, dict(self.admissions), self.voter_state
        )

    def _put(self, record: bytes) -> None:
        self._pending.append(record)
        self._pending_bytes += len(record)
        self.appended += 1

    def append_entry(self, index: int, term: int, command: bytes) -> None:
        """Append a log entry."""
        self._put(wal_format.entry_record(index, term, command))
        self.last_index = index
        self._pending_last = max(self._pending_last, index)

    def truncate(self, index: int) -> None:
        """Remove all entries from `index` on."""
        self._put(wal_format.index_record(RecordKind.TRUNCATE, index))
        self._cut(index - 1)

    def reset(self, index: int, term: int) -> None:
        """Remove all entries; the log continues after entry `index` of `term`."""
        self._put(wal_format.reset_record(index, term))
        self._cut(0)
        self.last_index = index
        self._pending_last = max(self._pending_last, index)

    def _cut(self, last: int) -> None:
        self.last_index = min(self.last_index, last)
        self.durable_index = min(self.durable_index, last)
        if self._in_flight is not None:
            self._in_flight.last_index = min(self._in_flight.last_index, last)

    def record_ballot(self, term: int, vote: str) -> None:
        """Record the current term and vote."""
        self.term, self.vote = term, vote
        self._put(wal_format.ballot_record(term, vote))
        self.ballot_mark = self.appended

    def record_admission(self, name: str, admission: Admission) -> None:
        """Record the incarnation under which a voter is accepted."""
        self.admissions[name] = admission
        self._put(wal_format.admission_record(name, admission))

    def record_voter_state(self, voter_state: VoterState) -> None:
        """Record this replica's voter state."""
        self.voter_state = voter_state
        self._put(wal_format.voter_state_record(voter_state))

    def record_commit(self, index: int) -> None:
        """Record the commit index. It is only a hint, so it does not trigger a write."""
        if index > self.commit:
            self.commit = index
            record = wal_format.index_record(RecordKind.COMMIT, index)
            self._pending.append(record)
            self._pending_bytes += len(record)

    def flush(self) -> None:
        """Start writing the buffered records, unless a write is in flight and will do so."""
        if self._in_flight is not None or self._stopped or self.appended == self.durable:
            return
        body = b"".join(self._pending)
        self._pending.clear()
        self._pending_bytes = 0
        last = self._files[-1]
        operations: list[Operation] = []
        is_full = last.size_bytes + len(body) > self._segment_bytes and last.last_index
        if is_full or last.number == self._sealed:
            operations += self._start_segment(last.number + 1)
            last = self._files[-1]
        self._flushed_state = self._state()
        self._block += 1
        data = wal_format.block(self._block, self._salt, body)
        last.size_bytes += len(data)
        last.last_index = max(last.last_index, self._pending_last)
        self._pending_last = 0
        name = segment_name(last.number)
        operations += [Append(name, data), Sync(name)]
        self._in_flight = _Write(self.appended, self.last_index)
        self._disk.submit(Lane.LOG, operations, self._written)

    def _start_segment(self, number: int) -> list[Operation]:
        """Switch to a new segment and return the operations that create it."""
        self._salt = self._new_salt()
        self._block += 1
        # The header repeats only what earlier segments recorded. This write may be torn, and its
        # commit index or vote must not survive without the entries that they refer to.
        data = _header_block(self._owner, self._block, number, self._salt, self._flushed_state)
        self._files.append(_Segment(number, len(data), 0))
        return _create_segment(number, data)

    def _written(self, error: DiskError | None) -> None:
        in_flight, self._in_flight = self._in_flight, None
        if self._stopped or in_flight is None:
            return
        if error is not None:
            self._stopped = True
            self._on_failure(error)
            return
        self.durable = in_flight.mark
        self.durable_index = max(self.durable_index, in_flight.last_index)
        self.flush()
        self._on_durable()

    def seal(self) -> int:
        """Start a new segment at the next write; return the highest index in the present ones."""
        self._sealed = self._files[-1].number
        return max(file.last_index for file in self._files)

    @property
    def has_sealed(self) -> bool:
        """Whether a segment from before the last `seal` may still exist."""
        return self._files[0].number <= self._sealed or self._removing

    def compact(self, index: int) -> None:
        """Delete the oldest segments whose entries all precede `index`."""
        if self._removing or self._stopped:
            return
        old: list[_Segment] = []
        while len(self._files) - len(old) > 1 and self._files[len(old)].last_index < index:
            old.append(self._files[len(old)])
        if old:
            self._removing = True
            del self._files[: len(old)]
            # Sync each deletion before the next, so that a crash cannot leave a gap.
            operations: list[Operation] = []
            for file in old:
                operations += [Unlink(segment_name(file.number)), SyncDirectory()]
            self._disk.submit(Lane.LOG, operations, self._removed)

    def _removed(self, error: DiskError | None) -> None:
        self._removing = False
        if error is not None and not self._stopped:
            self._stopped = True
            self._on_failure(error)

    def stop(self) -> None:
        """Stop writing."""
        self._stopped = True


def _header_block(
    owner: WalOwner, block: int, segment: int, salt: int, state: ReplayState
) -> bytes:
    """Return a segment's header block."""
    head = SegmentHeader(
        version=FORMAT_VERSION,
        segment=segment,
        salt=salt,
        cluster=owner.cluster,
        group=owner.group,
        node=owner.node,
        incarnation=owner.incarnation,
        term=state.term,
        vote=state.vote,
        commit=state.commit,
        admissions=state.admissions,
        voter_state=int(state.voter_state),
    )
    return wal_format.block(block, 0, wal_format.header_record(head))


def _create_segment(number: int, head: bytes) -> list[Operation]:
    """Return the operations that atomically create a segment with its header.

    An invalid header therefore always means corruption, never a crash.
    """
    name = segment_name(number)
    return [
        Unlink(SCRATCH),
        Append(SCRATCH, head),
        Sync(SCRATCH),
        Rename(SCRATCH, name),
        SyncDirectory(),
    ]


def recover(disk: Disk, owner: WalOwner) -> tuple[ReplayState, list[_Segment], tuple[int, int]]:
    """Replay `owner`'s WAL, truncate a torn tail and make the rest durable.

    Returns:
        The recovered state, the segments, and the last block number and salt.

    Raises:
        CorruptLogError: the damage could affect acknowledged records.
        IdentityError: the WAL belongs to another replica.
        DiskFullError, DiskFailedError: see `Disk`.
    """
    numbers = segments(disk.names())
    if not numbers:
        raise CorruptLogError(
            "the identity file exists but the log is missing", field=segment_name(1)
        )
    if numbers != list(range(numbers[0], numbers[-1] + 1)):
        raise CorruptLogError(f"the log has a gap: found segments {numbers}")
    state = ReplayState()
    files: list[_Segment] = []
    tail, data = (0, 0), memoryview(b"")
    for number in numbers:
        name = segment_name(number)
        data = memoryview(disk.read(name, 0, disk.size(name)))
        head = _check_header(data, name, number, owner)
        if files and head[1] != tail[0] + 1:
            raise CorruptLogError(
                f"{name} starts at block {head[1]}, but the previous segment ends at {tail[0]}",
                field=name,
            )
        end, block = wal_format.replay(data, name, head, state)
        if end < len(data):
            if number != numbers[-1]:
                raise CorruptLogError(f"{name} is corrupt at byte {end}", field=name)
            disk.run([Truncate(name, end)])
        files.append(_Segment(number, end, state.last_index))
        tail = (block, head[0].salt)
    # The data read may exist only in the page cache: after a failed sync the kernel marks pages
    # clean, and no later sync writes them. Only the last segment can be affected, so rewrite it.
    disk.run(
        [
            Unlink(SCRATCH),
            Append(SCRATCH, bytes(data[: files[-1].size_bytes])),
            Sync(SCRATCH),
            Rename(SCRATCH, segment_name(files[-1].number)),
            SyncDirectory(),
        ]
    )
    return state, files, tail


def _check_header(
    data: memoryview, name: str, number: int, owner: WalOwner
) -> tuple[SegmentHeader, int, int]:
    try:
        found = wal_format.read_header(data)
    except (ValueError, msgspec.MsgspecError) as error:
        raise CorruptLogError(f"cannot decode the header of {name}: {error}", field=name) from error
    if found is None:
        raise CorruptLogError(f"{name} has no valid header", field=name)
    head = found[0]
    if head.version != FORMAT_VERSION:
        raise CorruptLogError(
            f"{name} has unsupported format {head.version}",
            field=name,
            limit=f"format {FORMAT_VERSION}",
        )
    found_owner = WalOwner(head.cluster, head.group, head.node, head.incarnation)
    if found_owner != owner or head.segment != number:
        raise IdentityError(
            f"{name} is segment {head.segment} of {found_owner}",
            field=name,
            limit=f"segment {number} of {owner}",
        )
    return found


def is_unused(segment: bytes) -> bool:
    """Return whether a segment contains only a valid header, and so nothing acknowledged."""
    found = wal_format.read_header(memoryview(segment))
    return found is not None and found[2] == len(segment)


def create(disk: Disk, owner: WalOwner, voter_state: VoterState, salt: int) -> None:
    """Write the first segment of a new WAL."""
    disk.run(
        _create_segment(1, _header_block(owner, 1, 1, salt, ReplayState(voter_state=voter_state)))
    )


class WalJournal(Journal):
    """The in-memory Raft log, indexed by position, as a pysyncobj `Journal` backed by the WAL.

    The first entry is always applied and may have an empty command.
    """

    def __init__(self, wal: Wal, entries: list[Entry]) -> None:
        self._wal = wal
        self._entries = entries

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def first_index(self) -> int:
        """Index of the first entry."""
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self._entries[-1][1]

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, or None if the entry is not in the log."""
        at = index - self._entries[0][1]
        return self._entries[at][2] if 0 <= at < len(self._entries) else None

    def tail_start(self, last: int, size_bytes: int) -> int:
        """Return the lowest index from which the entries before `last` fit in `size_bytes`."""
        at = min(last - self.first_index, len(self._entries))
        while at > 0 and len(self._entries[at - 1][0]) <= size_bytes:
            at -= 1
            size_bytes -= len(self._entries[at][0])
        return self.first_index + at

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry."""
        self._entries.append((command, idx, term))
        self._wal.append_entry(idx, term, command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N803 - the core's name
        """Remove the entries from a position on."""
        self._wal.truncate(self._entries[entryFrom][1])
        del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N803 - the core's name
        """Discard the entries before a position, which a durable snapshot covers."""
        del self._entries[:entryTo]
        self._wal.compact(self.first_index)

    def clear(self) -> None:
        """Unsupported; use `reset`."""
        raise AssertionError("the log must always contain an entry")

    def reset(self, index: int, term: int) -> None:
        """Restart the log after entry `index` of `term`, which a durable snapshot covers."""
        self._entries[:] = [(b"", index, term)]
        self._wal.reset(index, term)
        self._wal.compact(index)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N803 - the core's name
        """Record the commit index."""
        self._wal.record_commit(raftCommitIndex)

    def getRaftCommitIndex(self) -> int:
        """Return a committed index that is within the log."""
        return max(self.first_index, min(self._wal.commit, self.last_index))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N803
        """Record the current term and vote."""
        self._wal.record_ballot(term, votedForNodeId or "")

    def getCurrentTerm(self) -> int:
        """Return the highest term seen."""
        return self._wal.term

    def getVotedForNodeId(self) -> str | None:
        """Return the vote in the current term, if any."""
        return self._wal.vote or None

    def _destroy(self) -> None:
        self._wal.stop()
