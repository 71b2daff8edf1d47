"""A group's key layout and value encoding in etcd.

    <prefix>/<group>/head             the last log index
    <prefix>/<group>/identity         the cluster and group names
    <prefix>/<group>/leader           the leader; attached to its lease
    <prefix>/<group>/log/<index>      one entry; 16 hex digits, so that keys sort by index
    <prefix>/<group>/members/<node>   a running replica; attached to its lease
    <prefix>/<group>/newest           the current snapshot
    <prefix>/<group>/snapshots/<name>/<number>   snapshot chunks

Replicas watch the range from `head` up to `snapshots`, which excludes the chunks. Each value is:

    "KE"  version: u8  kind: u8  crc: u32  body      (little-endian)

`crc` is the CRC-32C of key, version, kind and body, which detects both corruption and a value under
the wrong key. An entry's body is the term (8 bytes), the proposal ID (16 bytes) and the command. A
chunk's body is the chunk. All others are MessagePack.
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
    """The keys of one group. `watched` and `members` are (start, end) ranges."""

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
        self.members = (self._members, _prefix_end(self._members))

    def entry(self, index: int) -> bytes:
        """Return the key of log entry `index`."""
        return self._log + f"{index:0{_INDEX_DIGITS}x}".encode()

    def entries(self, first: int, last: int | None = None) -> tuple[bytes, bytes]:
        """Return the key range of the entries from `first` through `last`, or to the end."""
        return self.entry(first), _prefix_end(self._log) if last is None else self.entry(last + 1)

    def index(self, key: bytes) -> int | None:
        """Return the index in a log entry's key, or None for another key."""
        digits = key.removeprefix(self._log)
        if not key.startswith(self._log) or len(digits) != _INDEX_DIGITS:
            return None
        return int(digits, 16)

    def member(self, node: str) -> bytes:
        """Return a replica's member key."""
        return self._members + node.encode()

    def member_name(self, key: bytes) -> str | None:
        """Return the node name in a member key, or None for another key."""
        if not key.startswith(self._members):
            return None
        return key.removeprefix(self._members).decode()

    def chunk(self, snapshot: str, number: int) -> bytes:
        """Return the key of a snapshot's chunk, numbered from 0."""
        return self._snapshots + f"{snapshot}/{number:08x}".encode()

    def snapshots_except(self, *kept: str) -> list[tuple[bytes, bytes]]:
        """Return the key ranges that cover the chunks of all snapshots except `kept`."""
        ranges, begin = [], self._snapshots
        for name in sorted(kept):
            own = self._snapshots + name.encode() + b"/"
            ranges.append((begin, own))
            begin = _prefix_end(own)
        ranges.append((begin, _prefix_end(self._snapshots)))
        return ranges


def snapshot_name(index: int, nonce: bytes) -> str:
    """Return the name of the snapshot at `index` written by the incarnation `nonce`."""
    return f"{index:0{_INDEX_DIGITS}x}-{nonce.hex()}"


def _prefix_end(prefix: bytes) -> bytes:
    """Return the range end for all keys with `prefix`, which ends with a slash."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry. `proposal` is the unique 16-byte ID of its proposal."""

    term: int
    proposal: bytes
    command: bytes


class Record(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """Base class of the MessagePack values."""


class GroupIdentity(Record, frozen=True):
    """Value of the `identity` key."""

    cluster: Name
    group: Name


class LogHead(Record, frozen=True):
    """Value of the `head` key: the last log index, or 0 for an empty log."""

    index: Natural


class ReplicaIncarnation(Record, frozen=True):
    """Value of the member and leader keys. `nonce` is random for each run of a replica."""

    node: Name
    nonce: Nonce


class LatestSnapshot(Record, frozen=True):
    """Value of the `newest` key.

    Attributes:
        name: the name in its chunks' keys.
        index, term: the last entry included.
        chunks, size_bytes: number and total size of its chunks.
        crc: CRC-32C of the concatenated chunks.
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
    """Encode a log entry for `key`."""
    return _pack(key, _ENTRY_KIND, _ENTRY.pack(entry.term, entry.proposal) + entry.command)


def unpack_entry(key: bytes, value: bytes) -> Entry:
    """Decode a log entry.

    Raises:
        CorruptLogError: the value is corrupt or belongs to another key.
        UnknownCommandError: its format is unsupported.
    """
    body = _unpack(key, _ENTRY_KIND, value)
    if len(body) <= _ENTRY.size:
        raise CorruptLogError(f"the value at {key!r} is corrupt")
    term, proposal = _ENTRY.unpack_from(body)
    return Entry(term, proposal, body[_ENTRY.size :])


def pack_chunk(key: bytes, chunk: bytes) -> bytes:
    """Encode a snapshot chunk for `key`."""
    return _pack(key, _CHUNK_KIND, chunk)


def unpack_chunk(key: bytes, value: bytes) -> bytes:
    """Decode a snapshot chunk.

    Raises:
        CorruptSnapshotError: the value is corrupt or belongs to another key.
        UnknownCommandError: its format is unsupported.
    """
    try:
        return _unpack(key, _CHUNK_KIND, value)
    except CorruptLogError as error:
        raise CorruptSnapshotError(error.message) from error


def pack(key: bytes, record: Record) -> bytes:
    """Encode a record for `key`."""
    return _pack(key, _KINDS[type(record)], _encode(record))


def unpack(key: bytes, value: bytes, kind: type[RecordT]) -> RecordT:
    """Decode a record. Raises like `unpack_entry`."""
    body = _unpack(key, _KINDS[kind], value)
    try:
        found = _DECODERS[kind].decode(body)
    except msgspec.MsgspecError as error:
        raise CorruptLogError(f"cannot decode the value at {key!r}: {error}") from error
    if not isinstance(found, kind):
        raise CorruptLogError(f"the value at {key!r} is not a {kind.__name__}")
    return found


def _crc(key: bytes, version: int, kind: int, body: bytes) -> int:
    return crc32c(body, crc32c(key + bytes((version, kind))))


def _pack(key: bytes, kind: int, body: bytes) -> bytes:
    crc = _crc(key, FORMAT_VERSION, kind, body)
    return _FRAME.pack(_MAGIC, FORMAT_VERSION, kind, crc) + body


def _unpack(key: bytes, kind: int, value: bytes) -> bytes:
    if len(value) < _FRAME.size:
        raise CorruptLogError(f"the value at {key!r} is corrupt")
    magic, version, found, crc = _FRAME.unpack_from(value)
    body = value[_FRAME.size :]
    if magic != _MAGIC or crc != _crc(key, version, found, body):
        raise CorruptLogError(f"the value at {key!r} is corrupt")
    if version != FORMAT_VERSION or found != kind:
        raise UnknownCommandError(
            f"the value at {key!r} has unsupported format {version}.{found}",
            limit=f"format {FORMAT_VERSION}.{kind}",
        )
    return body
