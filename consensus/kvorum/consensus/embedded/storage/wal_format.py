"""The WAL's disk format: segments of checksummed blocks of records. Pure.

Each block is one write, so it is either complete or torn, and a torn block was never acknowledged::

    block  = "KVLB"  size: u32  number: u64  crc: u32  body
    body   = record*                          size bytes
    record = kind: u8  size: u32  payload

`crc` is the CRC-32C (RFC 3720) of salt, size, number and body. Block numbers continue across
segments. Each segment has a random salt, so that neither a crafted command nor stale data from
another file can pass as a block. A segment's first block has salt 0 and one `HEAD` record, which
holds all state except log entries, so older segments can be deleted.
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


class RecordKind(enum.IntEnum):
    """Record types. The values are stored on disk."""

    HEAD = 1
    ENTRY = 2
    TRUNCATE = 3
    RESET = 4
    BALLOT = 5
    COMMIT = 6
    ADMISSION = 7
    VOTER_STATE = 8


class VoterState(enum.IntEnum):
    """How far a replica participates in its group. The values are stored on disk.

    Attributes:
        BOOTSTRAPPING: not all peers have accepted it yet, so it does not participate.
        JOINING: it lost its disk and is catching up; it receives entries but does not vote.
        MEMBER: it is a full voter.
    """

    BOOTSTRAPPING = 1
    JOINING = 2
    MEMBER = 3


FOUNDED: Final = 1
"""Admission index of a founder that is listed in the log. Any readmission supersedes it."""


class Admission(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The only incarnation under which a voter is accepted.

    Attributes:
        incarnation: identifies the voter's disk.
        index: log index of its readmission; 0 or `FOUNDED` for a founder. The higher index wins.
    """

    incarnation: int
    index: int


class SegmentHeader(msgspec.Struct, array_like=True, forbid_unknown_fields=True, kw_only=True):
    """A replica's durable state, except log entries, at the start of a segment.

    Attributes:
        version: the format version.
        segment: the segment's number, from 1.
        salt: checksum salt of the following blocks.
        cluster, group, node, incarnation: the WAL's owner.
        term, vote: the highest term seen, and the vote in it or "".
        commit: a committed index; it may lag.
        admissions: by voter name; includes this replica if it was readmitted.
        voter_state: a `VoterState` value.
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
    voter_state: int


class Ballot(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A term and the vote cast in it, or ""."""

    term: int
    vote: str


class _Admitted(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Payload of an `ADMISSION` record."""

    name: str
    admission: Admission


_encode: Final = msgspec.msgpack.Encoder().encode
_head: Final = msgspec.msgpack.Decoder(SegmentHeader)
_ballot: Final = msgspec.msgpack.Decoder(Ballot)
_admitted: Final = msgspec.msgpack.Decoder(_Admitted)


def entry_record(index: int, term: int, command: bytes) -> bytes:
    """Encode an `ENTRY` record."""
    return _ENTRY.pack(RecordKind.ENTRY, 16 + len(command), index, term) + command


def index_record(kind: RecordKind, index: int) -> bytes:
    """Encode a `TRUNCATE` record, which removes entries from `index` on, or a `COMMIT` record."""
    return _RECORD.pack(kind, 8) + _INDEX.pack(index)


def reset_record(index: int, term: int) -> bytes:
    """Encode a `RESET` record: the log restarts after entry `index` of `term`."""
    return _RECORD.pack(RecordKind.RESET, 16) + _INDEX_TERM.pack(index, term)


def ballot_record(term: int, vote: str) -> bytes:
    """Encode a `BALLOT` record."""
    return _record(RecordKind.BALLOT, _encode(Ballot(term, vote)))


def admission_record(name: str, admission: Admission) -> bytes:
    """Encode an `ADMISSION` record."""
    return _record(RecordKind.ADMISSION, _encode(_Admitted(name, admission)))


def voter_state_record(voter_state: VoterState) -> bytes:
    """Encode a `VOTER_STATE` record."""
    return _record(RecordKind.VOTER_STATE, bytes([voter_state]))


def header_record(head: SegmentHeader) -> bytes:
    """Encode a `HEAD` record."""
    return _record(RecordKind.HEAD, _encode(head))


def _record(kind: RecordKind, payload: bytes) -> bytes:
    return _RECORD.pack(kind, len(payload)) + payload


def block(number: int, salt: int, body: bytes) -> bytes:
    """Encode block `number`, checksummed with `salt`."""
    crc = crc32c(body, crc32c(_SEED.pack(salt, len(body), number)))
    return _BLOCK.pack(MAGIC, len(body), number, crc) + body


def block_bytes(data: bytes | bytearray | memoryview) -> int | None:
    """Return the declared size of the block at the start of `data`, or None if there is none."""
    if len(data) < _BLOCK.size or bytes(data[:4]) != MAGIC:
        return None
    size: int = _BLOCK.unpack_from(data)[1]
    return _BLOCK.size + size


def body_at(data: memoryview, offset: int, number: int | None, salt: int) -> memoryview | None:
    """Return the body of the block at `offset`, or None if it is incomplete or invalid."""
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
    """The state rebuilt by replaying WAL records.

    Attributes:
        entries: consecutive (command, index, term). The first may be a placeholder without a
            command.
        last_index: the highest entry index ever written to the current segment.
    """

    term: int = 0
    vote: str = ""
    commit: int = 0
    admissions: dict[str, Admission] = field(default_factory=dict)
    voter_state: VoterState = VoterState.BOOTSTRAPPING
    entries: list[tuple[bytes, int, int]] = field(default_factory=list)
    last_index: int = 0

    def apply(self, kind: int, payload: memoryview) -> None:
        """Apply one record.

        Raises:
            ValueError, struct.error, msgspec.MsgspecError: it is malformed or out of sequence.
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
            case RecordKind.VOTER_STATE:
                self.voter_state = VoterState(payload[0])
            case _:
                raise ValueError(f"unknown record kind {kind}")

    def _append(self, payload: memoryview) -> None:
        index, term = _INDEX_TERM.unpack_from(payload)
        if self.entries and index != self.entries[-1][1] + 1:
            raise ValueError(f"entry {index} follows entry {self.entries[-1][1]}")
        self.entries.append((bytes(payload[16:]), index, term))
        self.last_index = max(self.last_index, index)

    def _truncate(self, index: int) -> None:
        if self.entries:
            del self.entries[max(0, index - self.entries[0][1]) :]

    def apply_header(self, head: SegmentHeader) -> None:
        """Apply a segment header, which restates the state of all earlier segments."""
        self.term, self.vote = head.term, head.vote
        self.commit = max(self.commit, head.commit)
        self.admissions = dict(head.admissions)
        self.voter_state = VoterState(head.voter_state)
        self.last_index = 0


def read_header(data: memoryview) -> tuple[SegmentHeader, int, int] | None:
    """Return a segment's header, its block number and the next offset; None if it is invalid."""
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
            raise ValueError("truncated record in a valid block")
        yield kind, payload
        offset += _RECORD.size + size


def replay(
    data: memoryview, name: str, head: tuple[SegmentHeader, int, int], into: ReplayState
) -> tuple[int, int]:
    """Apply all blocks after the header of segment `name`.

    Returns:
        The end offset and number of the last valid block. Any remaining data is a torn write.
    """
    header, number, offset = head
    into.apply_header(header)
    while offset < len(data):
        body = body_at(data, offset, number + 1, header.salt)
        if body is None:
            _check_torn_tail(data, offset, header.salt, name)
            break
        try:
            for kind, payload in _records(body):
                into.apply(kind, payload)
        except (ValueError, struct.error, msgspec.MsgspecError) as error:
            raise CorruptLogError(f"cannot decode {name} at byte {offset}: {error}") from error
        number += 1
        offset += _BLOCK.size + len(body)
    return offset, number


def _check_torn_tail(data: memoryview, offset: int, salt: int, name: str) -> None:
    """Distinguish a torn last block, which is harmless, from corruption of acknowledged ones."""
    rest = bytes(data[offset + 1 :])
    at = rest.find(MAGIC)
    while at != -1:
        if body_at(data, offset + 1 + at, None, salt) is not None:
            raise CorruptLogError(
                f"{name} is corrupt at byte {offset}, and a valid block follows at byte "
                f"{offset + 1 + at}: acknowledged entries are lost on this disk",
                field=name,
            )
        at = rest.find(MAGIC, at + 1)
