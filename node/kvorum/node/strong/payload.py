"""Payload: bytes that are staged under a write id, what they are for, and how a disk holds them.

A record is a head and the bytes behind it. The head is `StrongService`'s message `Payload` behind
its length and its CRC-32C, so that what travels between zones and what lies on their disks is the
same. The checksum begins with a *seal* of the record's place, which nobody but the disk knows: no
bytes that a client made up are ever taken for a head.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.consensus.machines.shard.manifests import DIGEST_BYTES, WRITE_ID_BYTES
from kvorum.consensus.machines.shard.named_values import NAME_BYTES_MAX
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.core.validation import check_count, check_range
from kvorum.v1 import strong_pb2

GRANULE_BYTES: Final = 4_096

_HEAD: Final = struct.Struct("<4sIQQI")  # magic, bytes of the message, batch, durable, CRC-32C
_MAGIC: Final = b"KVP2"
_UNSEALED: Final = _HEAD.size - 4
_CRC: Final = struct.Struct("<I")
_MESSAGE_BYTES_MAX: Final = 64 << 10
_DIGEST_FIELD: Final = DIGEST_BYTES + 2
"""What the field `digest` takes in the message: its number, its length, and its bytes."""


class PayloadId(NamedTuple):
    """Names one payload of one node: the write id under which it was staged, and which part."""

    write_id: bytes
    part: int


@dataclass(frozen=True, slots=True)
class Payload:
    """What a payload is, and what it is staged for.

    Attributes:
        id: its name.
        parts: parts of the block; 1 for a named value.
        namespace: number of the namespace.
        key: the block key, 64 bytes; or the name of a named value as UTF-8.
        is_named: whether it is a named value's.
        epoch: of the slot map under which it was staged.
        deadline_ms: latest deadline, by the log's clock, of a commit that may name it.
        frame_sizes: bytes of each layer frame.
        frame_crc32c: CRC-32C of each layer frame.
        codec: of the frames, a number of `kvorum.core.codecs.Codec`.
        digest: SHA-256 of the bytes; empty while they are not known.
    """

    id: PayloadId
    parts: int
    namespace: int
    key: bytes
    is_named: bool
    epoch: int
    deadline_ms: int
    frame_sizes: tuple[int, ...]
    frame_crc32c: tuple[int, ...]
    codec: int = 0
    digest: bytes = b""

    @property
    def size_bytes(self) -> int:
        """Bytes of all frames."""
        return sum(self.frame_sizes)

    def to_message(self) -> strong_pb2.Payload:
        """Return it as it travels."""
        return strong_pb2.Payload(
            write_id=self.id.write_id,
            part=self.id.part,
            parts=self.parts,
            namespace=self.namespace,
            key=self.key,
            is_named=self.is_named,
            epoch=self.epoch,
            deadline_ms=self.deadline_ms,
            frame_sizes=self.frame_sizes,
            frame_crc32c=self.frame_crc32c,
            codec=self.codec,
            digest=self.digest,
        )

    @classmethod
    def of_message(cls, message: strong_pb2.Payload, field: str = "payload") -> Payload:
        """Return what a message says.

        Raises:
            InvalidArgumentError: a field is malformed or out of its range.
            TooLargeError: it has too many frames or bytes.
        """
        _check_ids(message, field)
        check_range(message.parts, 1, limits.PARTS_MAX, f"{field}.parts")
        check_range(message.part, 0, message.parts - 1, f"{field}.part")
        check_range(message.deadline_ms, 1, 2**63 - 1, f"{field}.deadline_ms")
        check_count(message.frame_sizes, limits.PART_FRAMES_MAX, f"{field}.frame_sizes")
        if len(message.frame_crc32c) != len(message.frame_sizes):
            raise InvalidArgumentError(
                f"{len(message.frame_crc32c)} checksums for {len(message.frame_sizes)} frames",
                field=f"{field}.frame_crc32c",
                limit="one for each frame",
            )
        check_range(min(message.frame_sizes), 1, limits.PART_BYTES_MAX, f"{field}.frame_sizes")
        check_range(sum(message.frame_sizes), 1, limits.PART_BYTES_MAX, f"{field}.frame_sizes")
        return cls(
            PayloadId(message.write_id, message.part),
            message.parts,
            message.namespace,
            message.key,
            message.is_named,
            message.epoch,
            message.deadline_ms,
            tuple(message.frame_sizes),
            tuple(message.frame_crc32c),
            message.codec,
            message.digest,
        )


def _check_ids(message: strong_pb2.Payload, field: str) -> None:
    low, high = (1, NAME_BYTES_MAX) if message.is_named else (limits.KEY_BYTES, limits.KEY_BYTES)
    check_range(len(message.write_id), WRITE_ID_BYTES, WRITE_ID_BYTES, f"{field}.write_id")
    check_range(len(message.key), low, high, f"{field}.key")
    if len(message.digest) not in (0, DIGEST_BYTES):
        raise InvalidArgumentError(
            f"the digest has {len(message.digest)} bytes",
            field=f"{field}.digest",
            limit=f"{DIGEST_BYTES} bytes",
        )


def block_digest(digests: Sequence[bytes]) -> bytes:
    """Return what names a block of these parts: the one part's digest, else SHA-256 of them all."""
    return digests[0] if len(digests) == 1 else hashlib.sha256(b"".join(digests)).digest()


class RecordHeader(NamedTuple):
    """What a record's first bytes tell.

    Attributes:
        payload: what the record holds.
        size_bytes: bytes of the head itself.
        batch: number of the sync that made it durable, counted by the store.
        durable: a batch up to which all were durable when this one was written.
    """

    payload: Payload
    size_bytes: int
    batch: int
    durable: int


def room_bytes(size_bytes: int) -> int:
    """Return what a record of so many bytes takes of the disk."""
    return -(-size_bytes // GRANULE_BYTES) * GRANULE_BYTES


def head_bytes(payload: Payload) -> int:
    """Return how many bytes of a payload's record lie before its first byte."""
    return _HEAD.size + payload.to_message().ByteSize() + (0 if payload.digest else _DIGEST_FIELD)


def encode_head(payload: Payload, seal: int, batch: int, durable: int) -> bytes:
    """Return the head of a payload's record; `payload` has its digest."""
    message = payload.to_message().SerializeToString(deterministic=True)
    start = _HEAD.pack(_MAGIC, len(message), batch, durable, 0)[:_UNSEALED]
    return start + _CRC.pack(crc32c(message, crc32c(start, seal))) + message


def decode_head(data: bytes, seal: int) -> RecordHeader:
    """Return what a record's first bytes tell.

    Raises:
        ChecksumError: they are not what was written there, or are cut off.
    """
    if len(data) < _HEAD.size or data[:4] != _MAGIC:
        raise ChecksumError("no payload begins here", field="payload")
    _, size, batch, durable, checksum = _HEAD.unpack_from(data)
    message = data[_HEAD.size : _HEAD.size + size]
    if len(message) != size or crc32c(message, crc32c(data[:_UNSEALED], seal)) != checksum:
        raise ChecksumError("the head of a payload is damaged", field="payload")
    try:
        found = Payload.of_message(strong_pb2.Payload.FromString(message))
    except (DecodeError, InvalidArgumentError) as error:
        raise ChecksumError("a payload has no head", field="payload") from error
    return RecordHeader(found, _HEAD.size + size, batch, durable)


def head_length(data: bytes) -> int:
    """Return how long the head says it is that begins with `data`; nothing of it is checked."""
    return min(int.from_bytes(data[4:8], "little") + _HEAD.size, HEAD_BYTES_MAX)


HEAD_BYTES_MAX: Final = _HEAD.size + _MESSAGE_BYTES_MAX
