"""The write-ahead log: what has to be durable before a word of it leaves this replica.

Records gather in memory while the one write under way lasts, and then go to disk together, as
one block, with one fdatasync (group commit). `appended` counts records that were handed in,
`durable` those that no crash can take back. Whoever sends something notes `appended`, or the
`ballot_mark` if only the term matters, and sends once `durable` has reached it.

The log as the Raft core wants it: in memory, and each change on its way to the disk.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, overload

import msgspec

from kvorum.consensus.embedded.ports import (
    Append,
    Lane,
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

if TYPE_CHECKING:
    from kvorum.consensus.embedded.ports import Disk, DiskError, Operation

_PREFIX: Final = "log-"
_SUFFIX: Final = ".wal"
SCRATCH: Final = "log.tmp"

Entry = tuple[bytes, int, int]
"""Command with its kind before it, index, term: the core's order."""


def segment_name(number: int) -> str:
    """Return the file name of a segment."""
    return f"{_PREFIX}{number:016x}{_SUFFIX}"


def segments(names: list[str]) -> list[int]:
    """Return the numbers of the segments among file names, sorted."""
    found = []
    for name in names:
        if name.startswith(_PREFIX) and name.endswith(_SUFFIX):
            middle = name[len(_PREFIX) : -len(_SUFFIX)]
            if name != segment_name(int(middle, 16)):
                raise CorruptLogError(f"{name} isn't the name of a segment", field=name)
            found.append(int(middle, 16))
    return sorted(found)


@dataclass(frozen=True, slots=True)
class WalOwner:
    """Whose log it is."""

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
    """What one write makes durable: so many records, and the log up to an index."""

    mark: int
    last_index: int


class Wal:
    """The log of one replica, open for writing.

    Args:
        state: what the log says already; owned by the log from then on, but for `entries`,
            which the caller takes.
        new_salt: draws the salt of a new segment.
        failed: called once when the disk fails; nothing is written after that.
        advanced: called whenever more became durable.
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
        advanced: Callable[[], None],
        failed: Callable[[DiskError], None],
    ) -> None:
        self._disk = disk
        self._owner = owner
        self._files = files
        self._block, self._salt = tail
        self._segment_bytes = segment_bytes
        self._new_salt = new_salt
        self._advanced = advanced
        self._failed = failed
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._pending_last = 0
        self._flying: _Write | None = None
        self._removing = False
        self._dead = False
        self.term, self.vote, self.commit = state.term, state.vote, state.commit
        self.admissions, self.standing = state.admissions, state.standing
        self._said = self._state()
        self.appended = self.durable = self.ballot_mark = 0
        self.last_index = state.entries[-1][1] if state.entries else 0
        self.durable_index = self.last_index

    @property
    def size_bytes(self) -> int:
        """Bytes of all segments, and of what waits to be written."""
        return sum(file.size_bytes for file in self._files) + self._pending_bytes

    def _state(self) -> ReplayState:
        """Return what a log says that has all records so far, but for entries."""
        return ReplayState(self.term, self.vote, self.commit, dict(self.admissions), self.standing)

    def _put(self, record: bytes) -> None:
        self._pending.append(record)
        self._pending_bytes += len(record)
        self.appended += 1

    def entry(self, index: int, term: int, command: bytes) -> None:
        """Add an entry."""
        self._put(wal_format.entry_record(index, term, command))
        self.last_index = index
        self._pending_last = max(self._pending_last, index)

    def truncate(self, index: int) -> None:
        """Take back all entries from `index` on."""
        self._put(wal_format.index_record(RecordKind.TRUNCATE, index))
        self._cut(index - 1)

    def reset(self, index: int, term: int) -> None:
        """Take back all entries; what follows comes behind entry `index` of `term`."""
        self._put(wal_format.reset_record(index, term))
        self._cut(0)
        self.last_index = index
        self._pending_last = max(self._pending_last, index)

    def _cut(self, last: int) -> None:
        self.last_index = min(self.last_index, last)
        self.durable_index = min(self.durable_index, last)
        if self._flying is not None:
            self._flying.last_index = min(self._flying.last_index, last)

    def ballot(self, term: int, vote: str) -> None:
        """Note a term and the vote cast in it."""
        self.term, self.vote = term, vote
        self._put(wal_format.ballot_record(term, vote))
        self.ballot_mark = self.appended

    def admit(self, name: str, admission: Admission) -> None:
        """Note how a voter is accepted from now on."""
        self.admissions[name] = admission
        self._put(wal_format.admission_record(name, admission))

    def stand(self, standing: VoterState) -> None:
        """Note what this replica may do from now on."""
        self.standing = standing
        self._put(wal_format.standing_record(standing))

    def committed(self, index: int) -> None:
        """Note an index that is known to be committed; a hint, so it waits for the next write."""
        if index > self.commit:
            self.commit = index
            record = wal_format.index_record(RecordKind.COMMIT, index)
            self._pending.append(record)
            self._pending_bytes += len(record)

    def flush(self) -> None:
        """Begin to write what waits, unless a write is under way: then its end begins the next."""
        if self._flying is not None or self._dead or self.appended == self.durable:
            return
        body = b"".join(self._pending)
        self._pending.clear()
        self._pending_bytes = 0
        last = self._files[-1]
        operations: list[Operation] = []
        if last.size_bytes + len(body) > self._segment_bytes and last.last_index:
            operations += self._begin(last.number + 1)
            last = self._files[-1]
        self._said = self._state()
        self._block += 1
        data = wal_format.block(self._block, self._salt, body)
        last.size_bytes += len(data)
        last.last_index = max(last.last_index, self._pending_last)
        self._pending_last = 0
        name = segment_name(last.number)
        operations += [Append(name, data), Sync(name)]
        self._flying = _Write(self.appended, self.last_index)
        self._disk.submit(Lane.LOG, operations, self._written)

    def _begin(self, number: int) -> list[Operation]:
        """Return what begins a new segment, which is the last one from now on."""
        self._salt = self._new_salt()
        self._block += 1
        # What earlier segments said, and no more: what this write adds may be torn off, and a
        # commit index or a vote of its own must not outlive the entries that they are about.
        data = _head_block(self._owner, self._block, number, self._salt, self._said)
        self._files.append(_Segment(number, len(data), 0))
        return _beginning(number, data)

    def _written(self, error: DiskError | None) -> None:
        flying, self._flying = self._flying, None
        if self._dead or flying is None:
            return
        if error is not None:
            self._dead = True
            self._failed(error)
            return
        self.durable = flying.mark
        self.durable_index = max(self.durable_index, flying.last_index)
        self.flush()
        self._advanced()

    def forget(self, index: int) -> None:
        """Remove the oldest segments that hold no entry from `index` on."""
        if self._removing or self._dead:
            return
        old: list[_Segment] = []
        while len(self._files) - len(old) > 1 and self._files[len(old)].last_index < index:
            old.append(self._files[len(old)])
        if old:
            self._removing = True
            del self._files[: len(old)]
            # Each removal is durable before the next: what a crash leaves begins later, and
            # never has a hole.
            operations: list[Operation] = []
            for file in old:
                operations += [Unlink(segment_name(file.number)), SyncDirectory()]
            self._disk.submit(Lane.LOG, operations, self._removed)

    def _removed(self, error: DiskError | None) -> None:
        self._removing = False
        if error is not None and not self._dead:
            self._dead = True
            self._failed(error)

    def stop(self) -> None:
        """Write nothing any more."""
        self._dead = True


def _head_block(owner: WalOwner, block: int, segment: int, salt: int, state: ReplayState) -> bytes:
    """Return the block that begins a segment."""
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
        standing=int(state.standing),
    )
    return wal_format.block(block, 0, wal_format.head_record(head))


def _beginning(number: int, head: bytes) -> list[Operation]:
    """Return what makes a segment appear, with its head, all at once.

    So a segment whose head isn't sound was damaged later, whatever else a crash does.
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
    """Read the log of `owner` back, cut what a crash tore, and make the rest durable.

    Returns:
        What the log says; its segments; the number of its last block and its last salt.

    Raises:
        CorruptLogError: it is damaged where that can lose what was acknowledged.
        IdentityError: it is somebody else's.
        DiskFullError, DiskFailedError: see `Disk`.
    """
    numbers = segments(disk.names())
    if not numbers:
        raise CorruptLogError("the log is gone and the identity is not", field=segment_name(1))
    if numbers != list(range(numbers[0], numbers[-1] + 1)):
        raise CorruptLogError(f"the log has a hole: it has segments {numbers}")
    state = ReplayState()
    files: list[_Segment] = []
    tail, data = (0, 0), memoryview(b"")
    for number in numbers:
        name = segment_name(number)
        data = memoryview(disk.read(name, 0, disk.size(name)))
        head = _head(data, name, number, owner)
        if files and head[1] != tail[0] + 1:
            raise CorruptLogError(
                f"{name} begins with block {head[1]} and the one before ends with {tail[0]}",
                field=name,
            )
        end, block = wal_format.replay(data, name, head, state)
        if end < len(data):
            if number != numbers[-1]:
                raise CorruptLogError(f"{name} is damaged at byte {end}", field=name)
            disk.run([Truncate(name, end)])
        files.append(_Segment(number, end, state.last_index))
        tail = (block, head[0].salt)
    # What was read may be in memory only. If a sync failed before the crash, the kernel holds it to
    # be clean, and no later sync would write it: the youngest file, the only one of which that may
    # be so, is written anew.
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


def _head(
    data: memoryview, name: str, number: int, owner: WalOwner
) -> tuple[SegmentHeader, int, int]:
    try:
        found = wal_format.head_of(data)
    except (ValueError, msgspec.MsgspecError) as error:
        raise CorruptLogError(f"the head of {name} makes no sense: {error}", field=name) from error
    if found is None:
        raise CorruptLogError(f"{name} doesn't begin with a sound head", field=name)
    head = found[0]
    if head.version != FORMAT_VERSION:
        raise CorruptLogError(
            f"{name} has format {head.version}", field=name, limit=f"format {FORMAT_VERSION}"
        )
    theirs = WalOwner(head.cluster, head.group, head.node, head.incarnation)
    if theirs != owner or head.segment != number:
        raise IdentityError(
            f"{name} is segment {head.segment} of {theirs}", field=name, limit=f"of {owner}"
        )
    return found


def is_unused(segment: bytes) -> bool:
    """Tell whether a segment has nothing but a sound head: nothing was ever promised by it."""
    found = wal_format.head_of(memoryview(segment))
    return found is not None and found[2] == len(segment)


def create(disk: Disk, owner: WalOwner, standing: VoterState, salt: int) -> None:
    """Write the first segment of a new log.

    Raises:
        DiskFullError, DiskFailedError: see `Disk`.
    """
    disk.run(_beginning(1, _head_block(owner, 1, 1, salt, ReplayState(standing=standing))))


class WalJournal(Journal):
    """Entries by position; the first one is applied for sure, and may have no command.

    Args:
        entries: what the log said when it was read back.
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
        """Return the term of an entry; None if the log doesn't hold it."""
        at = index - self._entries[0][1]
        return self._entries[at][2] if 0 <= at < len(self._entries) else None

    def tail(self, last: int, size_bytes: int) -> int:
        """Return from where on the entries before `last` have at most so many bytes."""
        at = min(last - self.first_index, len(self._entries))
        while at > 0 and len(self._entries[at - 1][0]) <= size_bytes:
            at -= 1
            size_bytes -= len(self._entries[at][0])
        return self.first_index + at

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Add an entry at the end."""
        self._entries.append((command, idx, term))
        self._wal.entry(idx, term, command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N803 - the core's name
        """Take back the entries from a position on."""
        self._wal.truncate(self._entries[entryFrom][1])
        del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N803 - the core's name
        """Forget the entries before a position; a snapshot holds them durably."""
        del self._entries[:entryTo]
        self._wal.forget(self.first_index)

    def clear(self) -> None:
        """Never used: see `reset`."""
        raise AssertionError("a log without a beginning")

    def reset(self, index: int, term: int) -> None:
        """Begin anew behind the entry `index` of `term`, which a durable snapshot holds."""
        self._entries[:] = [(b"", index, term)]
        self._wal.reset(index, term)
        self._wal.forget(index)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N803 - the core's name
        """Note what is known to be committed."""
        self._wal.committed(raftCommitIndex)

    def getRaftCommitIndex(self) -> int:
        """Return an index that is committed for sure and that the log holds."""
        return max(self.first_index, min(self._wal.commit, self.last_index))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N803
        """Note a term and the vote cast in it."""
        self._wal.ballot(term, votedForNodeId or "")

    def getCurrentTerm(self) -> int:
        """Return the highest term seen."""
        return self._wal.term

    def getVotedForNodeId(self) -> str | None:
        """Return the vote that was cast in the current term."""
        return self._wal.vote or None

    def _destroy(self) -> None:
        self._wal.stop()
