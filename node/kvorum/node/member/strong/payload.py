"""Payload metadata and the header of its record on disk.

A record is a header followed by the payload. The header is the protobuf message `Payload`, prefixed
by its length and CRC-32C, so the wire and disk forms are the same. The CRC is seeded with a *seal*,
derived from the record's position and a secret per-file salt, so that client data can never be
mistaken for a header.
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

_HEAD: Final = struct.Struct("<4sIQQI")  # magic, message size, batch, durable, CRC-32C
_MAGIC: Final = b"KVP2"
_UNSEALED: Final = _HEAD.size - 4
_CRC: Final = struct.Struct("<I")
_MESSAGE_BYTES_MAX: Final = 64 << 10
_DIGEST_FIELD: Final = DIGEST_BYTES + 2
"""Encoded size of the `digest` field: tag, length and bytes."""


class PayloadId(NamedTuple):
    """Identifies a payload by the write ID under which it was staged and its part number."""

    write_id: bytes
    part: int


@dataclass(frozen=True, slots=True)
class Payload:
    """Metadata of a staged payload.

    Attributes:
        parts: number of parts in the block; 1 for a named value.
        namespace: the namespace's number.
        key: the 64-byte block key, or a named value's name in UTF-8.
        epoch: the slot map epoch at staging time.
        deadline_ms: the latest log time at which a commit may reference it.
        codec: a `kvorum.core.codecs.Codec` value.
        digest: SHA-256 of the payload; empty until known.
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
        """Total size of all frames."""
        return sum(self.frame_sizes)

    def to_message(self) -> strong_pb2.Payload:
        """Convert to protobuf."""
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
    def from_message(cls, message: strong_pb2.Payload, field: str = "payload") -> Payload:
        """Validate and convert a protobuf message.

        Raises:
            InvalidArgumentError: a field is malformed or out of range.
            TooLargeError: there are too many frames or bytes.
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
                limit="one per frame",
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
    """Return a block's digest: that of its only part, or SHA-256 over its parts' digests."""
    return digests[0] if len(digests) == 1 else hashlib.sha256(b"".join(digests)).digest()


class RecordHeader(NamedTuple):
    """A decoded record header.

    Attributes:
        size_bytes: size of the header itself.
        batch: number of the group commit that wrote the record.
        durable: all batches up to this one were durable when the record was written.
    """

    payload: Payload
    size_bytes: int
    batch: int
    durable: int


def disk_bytes(size_bytes: int) -> int:
    """Round a record size up to whole granules."""
    return -(-size_bytes // GRANULE_BYTES) * GRANULE_BYTES


def head_bytes(payload: Payload) -> int:
    """Return the size of a payload's record header."""
    return _HEAD.size + payload.to_message().ByteSize() + (0 if payload.digest else _DIGEST_FIELD)


def encode_header(payload: Payload, seal: int, batch: int, durable: int) -> bytes:
    """Encode a record header. `payload` must have its digest."""
    message = payload.to_message().SerializeToString(deterministic=True)
    start = _HEAD.pack(_MAGIC, len(message), batch, durable, 0)[:_UNSEALED]
    return start + _CRC.pack(crc32c(message, crc32c(start, seal))) + message


def decode_header(data: bytes, seal: int) -> RecordHeader:
    """Decode a record header."""
    if len(data) < _HEAD.size or data[:4] != _MAGIC:
        raise ChecksumError("bad magic in payload record header", field="payload")
    _, size, batch, durable, checksum = _HEAD.unpack_from(data)
    message = data[_HEAD.size : _HEAD.size + size]
    if len(message) != size or crc32c(message, crc32c(data[:_UNSEALED], seal)) != checksum:
        raise ChecksumError("payload record header is corrupt", field="payload")
    try:
        found = Payload.from_message(strong_pb2.Payload.FromString(message))
    except (DecodeError, InvalidArgumentError) as error:
        raise ChecksumError("cannot decode payload record header", field="payload") from error
    return RecordHeader(found, _HEAD.size + size, batch, durable)


def header_length(data: bytes) -> int:
    """Return the unverified header length that `data` declares."""
    return min(int.from_bytes(data[4:8], "little") + _HEAD.size, HEAD_BYTES_MAX)


HEAD_BYTES_MAX: Final = _HEAD.size + _MESSAGE_BYTES_MAX
