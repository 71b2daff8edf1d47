"""How the log looks on disk: segments of checksummed blocks of records. Pure.

A segment is a file of blocks. One block is what one write made durable, so it is whole or it is
torn, and a torn one was never acknowledged::

    block  = "KVLB"  size: u32  number: u64  crc: u32  body
    body   = record*                          size bytes
    record = kind: u8  size: u32  payload

`crc` is the CRC-32C (RFC 3720) of salt, size, number and body. Blocks are numbered through all
segments. The salt is random for each segment, so that no command that a client made up, and no
old block of a file system that forgot which file it belongs to, is taken for a block. The first
block of a segment is its head, under the salt 0: one `HEAD` record, from which and from what
follows all but older entries can be rebuilt.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

from kvorum.consensus.errors import CorruptLogError
from kvorum.core.checksum import crc32c

MAGIC: Final = b"KVLB"
_BLOCK: Final = struct.Struct("<4sIQI")
_SEED: Final = struct.Struct("<QIQ")
_RECORD: Final = struct.Struct("<BI")
_ENTRY: Final = struct.Struct("<BIQQ")
_INDEX_TERM: Final = struct.Struct("<QQ")
_INDEX: Final = struct.Struct("<Q")
BLOCK_HEADER_BYTES: Final = _BLOCK.size
ENTRY_HEADER_BYTES: Final = _ENTRY.size


class RecordKind(enum.IntEnum):
    """Kinds of records; the numbers are on disk."""

    HEAD = 1
    ENTRY = 2
    TRUNCATE = 3
    RESET = 4
    BALLOT = 5
    COMMIT = 6
    ADMISSION = 7
    STANDING = 8


class VoterState(enum.IntEnum):
    """What a replica may do; the numbers are on disk.

    Attributes:
        NEWBORN: its peers have not all accepted it yet: it takes no part.
        JOINING: it lost its disk and is caught up: it takes entries, and has no vote.
        MEMBER: it has a vote.
    """

    NEWBORN = 1
    JOINING = 2
    MEMBER = 3


FOUNDED: Final = 1
"""Index of a founder's admission once the log names it: any readmission outdoes it."""


class Admission(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The only incarnation under which a voter is accepted.

    Attributes:
        incarnation: of its disk.
        index: of the entry by which the group took it in for one that lost its disk; 0 for one
            that was born with the group, or `FOUNDED`. A later entry outdoes an earlier one.
    """

    incarnation: int
    index: int


class SegmentHeader(msgspec.Struct, array_like=True, forbid_unknown_fields=True, kw_only=True):
    """All of a replica's durable state but its entries; begins a segment.

    Attributes:
        version: of the format.
        segment: number of the segment, from 1.
        salt: of the blocks that follow.
        cluster, group, node, incarnation: whose log it is.
        term: highest term seen; `vote`: whom this replica elected in it, "" for nobody.
        commit: an index known to be committed; may lag.
        admissions: of each voter that was accepted, by name; this replica's own one too if it
            was taken in again.
        standing: a `VoterState`.
    """

    version: int
    segment: int
    salt: int
    cluster: str
    group: str
    node: str
    incarnation: int
    term: int
    vote: str
    commit: int
    admissions: dict[str, Admission]
    standing: int


class Ballot(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A term and the vote that was cast in it, "" for none."""

    term: int
    vote: str


class _Admitted(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A voter and how it is accepted from now on."""

    name: str
    admission: Admission


_encode: Final = msgspec.msgpack.Encoder().encode
_head: Final = msgspec.msgpack.Decoder(SegmentHeader)
_ballot: Final = msgspec.msgpack.Decoder(Ballot)
_admitted: Final = msgspec.msgpack.Decoder(_Admitted)


def entry_record(index: int, term: int, command: bytes) -> bytes:
    """Return the record of one entry."""
    return _ENTRY.pack(RecordKind.ENTRY, 16 + len(command), index, term) + command


def index_record(kind: RecordKind, index: int) -> bytes:
    """Return a record whose payload is an index: TRUNCATE (all from it on is gone) or COMMIT."""
    return _RECORD.pack(kind, 8) + _INDEX.pack(index)


def reset_record(index: int, term: int) -> bytes:
    """Return the record after which the log begins anew behind the entry `index` of `term`."""
    return _RECORD.pack(RecordKind.RESET, 16) + _INDEX_TERM.pack(index, term)


def ballot_record(term: int, vote: str) -> bytes:
    """Return the record of a term and the vote that was cast in it."""
    return _record(RecordKind.BALLOT, _encode(Ballot(term, vote)))


def admission_record(name: str, admission: Admission) -> bytes:
    """Return the record that accepts a voter."""
    return _record(RecordKind.ADMISSION, _encode(_Admitted(name, admission)))


def standing_record(standing: VoterState) -> bytes:
    """Return the record of what this replica may do from now on."""
    return _record(RecordKind.STANDING, bytes([standing]))


def head_record(head: SegmentHeader) -> bytes:
    """Return the record that begins a segment."""
    return _record(RecordKind.HEAD, _encode(head))


def _record(kind: RecordKind, payload: bytes) -> bytes:
    return _RECORD.pack(kind, len(payload)) + payload


def block(number: int, salt: int, body: bytes) -> bytes:
    """Return the block `number` with `body`, checksummed under `salt`."""
    crc = crc32c(body, crc32c(_SEED.pack(salt, len(body), number)))
    return _BLOCK.pack(MAGIC, len(body), number, crc) + body


def block_bytes(data: bytes | bytearray | memoryview) -> int | None:
    """Return how long the block that `data` begins with says it is; None if it begins with none."""
    if len(data) < _BLOCK.size or bytes(data[:4]) != MAGIC:
        return None
    size: int = _BLOCK.unpack_from(data)[1]
    return _BLOCK.size + size


def body_at(data: memoryview, offset: int, number: int | None, salt: int) -> memoryview | None:
    """Return the body of the block at `offset`; None if no whole and sound one is there."""
    if offset + _BLOCK.size > len(data):
        return None
    magic, size, found, crc = _BLOCK.unpack_from(data, offset)
    start = offset + _BLOCK.size
    body = data[start : start + size]
    if magic != MAGIC or len(body) != size or (number is not None and number != found):
        return None
    return body if crc32c(body, crc32c(_SEED.pack(salt, size, found))) == crc else None


@dataclass(slots=True)
class ReplayState:
    """What a log says, after some of its records.

    Attributes:
        entries: (command, index, term) of consecutive indexes; the first may stand only for
            what came before the second, and then has no command.
        last_index: highest index that any entry ever had in the current segment.
    """

    term: int = 0
    vote: str = ""
    commit: int = 0
    admissions: dict[str, Admission] = field(default_factory=dict)
    standing: VoterState = VoterState.NEWBORN
    entries: list[tuple[bytes, int, int]] = field(default_factory=list)
    last_index: int = 0

    def take(self, kind: int, payload: memoryview) -> None:
        """Take one record.

        Raises:
            ValueError, struct.error, msgspec.MsgspecError: it makes no sense here.
        """
        match kind:
            case RecordKind.ENTRY:
                self._append(payload)
            case RecordKind.TRUNCATE:
                (index,) = _INDEX.unpack(payload)
                self._truncate(index)
            case RecordKind.RESET:
                index, term = _INDEX_TERM.unpack(payload)
                self.entries = [(b"", index, term)]
                self.last_index = max(self.last_index, index)
            case RecordKind.BALLOT:
                ballot = _ballot.decode(payload)
                self.term, self.vote = ballot.term, ballot.vote
            case RecordKind.COMMIT:
                (index,) = _INDEX.unpack(payload)
                self.commit = max(self.commit, index)
            case RecordKind.ADMISSION:
                admitted = _admitted.decode(payload)
                self.admissions[admitted.name] = admitted.admission
            case RecordKind.STANDING:
                self.standing = VoterState(payload[0])
            case _:
                raise ValueError(f"a record of kind {kind}")

    def _append(self, payload: memoryview) -> None:
        index, term = _INDEX_TERM.unpack_from(payload)
        if self.entries and index != self.entries[-1][1] + 1:
            raise ValueError(f"entry {index} follows entry {self.entries[-1][1]}")
        self.entries.append((bytes(payload[16:]), index, term))
        self.last_index = max(self.last_index, index)

    def _truncate(self, index: int) -> None:
        if self.entries:
            del self.entries[max(0, index - self.entries[0][1]) :]

    def begin(self, head: SegmentHeader) -> None:
        """Take the head of a segment, which says all over again what earlier ones said."""
        self.term, self.vote = head.term, head.vote
        self.commit = max(self.commit, head.commit)
        self.admissions = dict(head.admissions)
        self.standing = VoterState(head.standing)
        self.last_index = 0


def head_of(data: memoryview) -> tuple[SegmentHeader, int, int] | None:
    """Return a segment's head, its block's number and where the next block begins.

    None if the segment doesn't begin with a whole and sound head.
    """
    body = body_at(data, 0, None, 0)
    if body is None:
        return None
    number: int = _BLOCK.unpack_from(data)[2]
    records = list(_records(body))
    if len(records) != 1 or records[0][0] != RecordKind.HEAD:
        return None
    return _head.decode(records[0][1]), number, _BLOCK.size + len(body)


def _records(body: memoryview) -> Iterator[tuple[int, memoryview]]:
    offset = 0
    while offset < len(body):
        kind, size = _RECORD.unpack_from(body, offset)
        payload = body[offset + _RECORD.size : offset + _RECORD.size + size]
        if len(payload) != size:
            raise ValueError("a record is cut off inside a sound block")
        yield kind, payload
        offset += _RECORD.size + size


def replay(
    data: memoryview, name: str, head: tuple[SegmentHeader, int, int], into: ReplayState
) -> tuple[int, int]:
    """Take all blocks behind the head of segment `name`.

    Returns:
        Where its last whole block ends, and that block's number. If that isn't where the data
        ends, what follows holds no sound block: it is what a crash left of a last one.

    Raises:
        CorruptLogError: a block is damaged and a later one is sound, or what a sound one says
            makes no sense.
    """
    header, number, offset = head
    into.begin(header)
    while offset < len(data):
        body = body_at(data, offset, number + 1, header.salt)
        if body is None:
            _check_nothing_sound_follows(data, offset, header.salt, name)
            break
        try:
            for kind, payload in _records(body):
                into.take(kind, payload)
        except (ValueError, struct.error, msgspec.MsgspecError) as error:
            raise CorruptLogError(f"{name} at byte {offset} makes no sense: {error}") from error
        number += 1
        offset += _BLOCK.size + len(body)
    return offset, number


def _check_nothing_sound_follows(data: memoryview, offset: int, salt: int, name: str) -> None:
    """Tell a torn last block, which nobody was promised, from damage amid acknowledged ones."""
    rest = bytes(data[offset + 1 :])
    at = rest.find(MAGIC)
    while at != -1:
        if body_at(data, offset + 1 + at, None, salt) is not None:
            raise CorruptLogError(
                f"{name} is damaged at byte {offset}, and a sound block follows at byte"
                f" {offset + 1 + at}: acknowledged entries are lost on this disk",
                field=name,
            )
        at = rest.find(MAGIC, at + 1)
