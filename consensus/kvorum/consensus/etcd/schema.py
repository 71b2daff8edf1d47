"""Where a group keeps what in etcd.

    <prefix>/<group>/head             how far the log reaches
    <prefix>/<group>/identity         whose group it is, and in which format
    <prefix>/<group>/leader           who leads; bound to its lease
    <prefix>/<group>/log/<index>      one command; 16 hexadecimal digits, so that they sort
    <prefix>/<group>/members/<node>   a replica that runs; bound to its lease
    <prefix>/<group>/newest           which snapshot counts
    <prefix>/<group>/snapshots/<name>/<number>   its chunks

One range from `head` up to `snapshots` has all that replicas watch, and no chunk.

The values that a group keeps in etcd, each with a checksum over its key and itself.

    frame = "KE"  version: u8  kind: u8  crc: u32  body      (little-endian)

`crc` is the CRC-32C of key, version, kind and body: a value that was damaged, or that lies at
another's key, is never taken for sound. The body of a command is term (8 bytes), the proposal's
number (16 bytes) and the command; that of a chunk is the chunk; others are MessagePack.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Annotated, Final, TypeVar

import msgspec

from kvorum.consensus.errors import CorruptLogError, CorruptSnapshotError, UnknownCommandError
from kvorum.consensus.etcd.settings import FORMAT_VERSION
from kvorum.core.checksum import crc32c

_INDEX_DIGITS: Final = 16

NONCE_BYTES: Final = 8
PROPOSAL_BYTES: Final = 16

_MAGIC: Final = b"KE"
_FRAME: Final = struct.Struct("<2sBBI")
_ENTRY: Final = struct.Struct(f"<Q{PROPOSAL_BYTES}s")
_ENTRY_KIND: Final = 1
_CHUNK_KIND: Final = 2

Natural = Annotated[int, msgspec.Meta(ge=0)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
_encode: Final = msgspec.msgpack.Encoder(order="deterministic").encode


class Keys:
    """The keys of one group.

    Attributes:
        watched: begin and end of the range that replicas watch.
        members: begin and end of the range of replicas that run.
    """

    def __init__(self, prefix: str, group: str) -> None:
        base = f"{prefix}/{group}/".encode()
        self.head = base + b"head"
        self.identity = base + b"identity"
        self.leader = base + b"leader"
        self.newest = base + b"newest"
        self._log = base + b"log/"
        self._members = base + b"members/"
        self._snapshots = base + b"snapshots/"
        self.watched = (self.head, self._snapshots)
        self.members = (self._members, _behind(self._members))

    def entry(self, index: int) -> bytes:
        """Return the key of the command at `index`."""
        return self._log + f"{index:0{_INDEX_DIGITS}x}".encode()

    def entries(self, first: int, last: int | None = None) -> tuple[bytes, bytes]:
        """Return begin and end of the range of commands from `first` to `last`, or to the end."""
        return self.entry(first), _behind(self._log) if last is None else self.entry(last + 1)

    def index(self, key: bytes) -> int | None:
        """Return the index of a command's key; None if it is another one's."""
        digits = key.removeprefix(self._log)
        if not key.startswith(self._log) or len(digits) != _INDEX_DIGITS:
            return None
        return int(digits, 16)

    def member(self, node: str) -> bytes:
        """Return the key of a replica that runs."""
        return self._members + node.encode()

    def member_name(self, key: bytes) -> str | None:
        """Return whose key it is; None if it is no replica's."""
        if not key.startswith(self._members):
            return None
        return key.removeprefix(self._members).decode()

    def chunk(self, snapshot: str, number: int) -> bytes:
        """Return the key of a chunk of a snapshot; numbers count from 0."""
        return self._snapshots + f"{snapshot}/{number:08x}".encode()

    def snapshots_except(self, *kept: str) -> list[tuple[bytes, bytes]]:
        """Return the ranges that hold all chunks but those of the snapshots that are kept."""
        ranges, begin = [], self._snapshots
        for name in sorted(kept):
            own = self._snapshots + name.encode() + b"/"
            ranges.append((begin, own))
            begin = _behind(own)
        ranges.append((begin, _behind(self._snapshots)))
        return ranges


def snapshot_name(index: int, nonce: bytes) -> str:
    """Return the name of a snapshot that ends with `index`, made by whoever drew `nonce`."""
    return f"{index:0{_INDEX_DIGITS}x}-{nonce.hex()}"


def _behind(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with a prefix that ends with a slash."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


@dataclass(frozen=True, slots=True)
class Entry:
    """A command in the log.

    Attributes:
        term: of the leader that put it there.
        proposal: 16 bytes that no other proposal has.
        command: what the state machine gets.
    """

    term: int
    proposal: bytes
    command: bytes


class Record(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """A value in MessagePack."""


class GroupIdentity(Record, frozen=True):
    """Whose group it is."""

    cluster: Name
    group: Name


class LogHead(Record, frozen=True):
    """How far the log reaches: last index, 0 if nothing was ever proposed."""

    index: Natural


class ReplicaIncarnation(Record, frozen=True):
    """One life of a replica, from its start to its end; value of its own key and the leader's.

    Attributes:
        nonce: 8 random bytes, drawn at its start.
    """

    node: Name
    nonce: Nonce


class LatestSnapshot(Record, frozen=True):
    """The snapshot that counts.

    Attributes:
        name: of its chunks' keys.
        index, term: last entry that it holds.
        chunks, size_bytes: how many it has, and bytes of all.
        crc: CRC-32C of all chunks one behind the other.
    """

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    index: Natural
    term: Natural
    chunks: Natural
    size_bytes: Natural
    crc: Natural


RecordT = TypeVar("RecordT", bound=Record)

_KINDS: Final[dict[type[Record], int]] = {
    GroupIdentity: 3,
    LogHead: 4,
    ReplicaIncarnation: 5,
    LatestSnapshot: 6,
}
_DECODERS: Final = {kind: msgspec.msgpack.Decoder(kind) for kind in _KINDS}


def pack_entry(key: bytes, entry: Entry) -> bytes:
    """Return the value of a command at its key."""
    return _pack(key, _ENTRY_KIND, _ENTRY.pack(entry.term, entry.proposal) + entry.command)


def unpack_entry(key: bytes, value: bytes) -> Entry:
    """Return the command of a value.

    Raises:
        CorruptLogError: the value is damaged, or not one of this key.
        UnknownCommandError: its format is of a later version.
    """
    body = _unpack(key, _ENTRY_KIND, value)
    if len(body) <= _ENTRY.size:
        raise CorruptLogError(f"the value at {key!r} is damaged")
    term, proposal = _ENTRY.unpack_from(body)
    return Entry(term, proposal, body[_ENTRY.size :])


def pack_chunk(key: bytes, chunk: bytes) -> bytes:
    """Return the value of a chunk of a snapshot at its key."""
    return _pack(key, _CHUNK_KIND, chunk)


def unpack_chunk(key: bytes, value: bytes) -> bytes:
    """Return the chunk of a value.

    Raises:
        CorruptSnapshotError: the value is damaged, or not one of this key.
        UnknownCommandError: its format is of a later version.
    """
    try:
        return _unpack(key, _CHUNK_KIND, value)
    except CorruptLogError as error:
        raise CorruptSnapshotError(error.message) from error


def pack(key: bytes, record: Record) -> bytes:
    """Return the value of a record at its key."""
    return _pack(key, _KINDS[type(record)], _encode(record))


def unpack(key: bytes, value: bytes, kind: type[RecordT]) -> RecordT:
    """Return the record of a value; raises like `unpack_entry`."""
    body = _unpack(key, _KINDS[kind], value)
    try:
        found = _DECODERS[kind].decode(body)
    except msgspec.MsgspecError as error:
        raise CorruptLogError(f"the value at {key!r} makes no sense: {error}") from error
    if not isinstance(found, kind):
        raise CorruptLogError(f"the value at {key!r} is no {kind.__name__}")
    return found


def _crc(key: bytes, version: int, kind: int, body: bytes) -> int:
    return crc32c(body, crc32c(key + bytes((version, kind))))


def _pack(key: bytes, kind: int, body: bytes) -> bytes:
    crc = _crc(key, FORMAT_VERSION, kind, body)
    return _FRAME.pack(_MAGIC, FORMAT_VERSION, kind, crc) + body


def _unpack(key: bytes, kind: int, value: bytes) -> bytes:
    if len(value) < _FRAME.size:
        raise CorruptLogError(f"the value at {key!r} is damaged")
    magic, version, found, crc = _FRAME.unpack_from(value)
    body = value[_FRAME.size :]
    if magic != _MAGIC or crc != _crc(key, version, found, body):
        raise CorruptLogError(f"the value at {key!r} is damaged")
    if version != FORMAT_VERSION or found != kind:
        raise UnknownCommandError(
            f"the value at {key!r} has format {version}.{found}",
            limit=f"format {FORMAT_VERSION}.{kind}",
        )
    return body
