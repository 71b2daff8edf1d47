"""The header of an encoded frame and the shape of a raw one.

A frame is one layer of one part: [K or V, head, token, element], C order, little-endian. Encoded,
it is a 16-byte header and a codec-specific body; see docs/reference/formats.md.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError, InvalidArgumentError, TooLargeError, shown
from kvorum.core.fingerprint import DTYPE_BYTES
from kvorum.core.layout import BlockLayout

VERSION: Final = 1
HEADER_BYTES: Final = 16
_HEADER: Final = struct.Struct("<BBBBII4x")


class Codec(enum.IntEnum):
    """Stable codec numbers, used on the wire and in storage."""

    RAW = 0
    LOSSLESS = 1
    INT8 = 2
    MIXED = 3
    FP8 = 4
    DELTA = 5


LOSSY: Final = frozenset({Codec.INT8, Codec.MIXED, Codec.FP8})
"""Codecs that decode to an approximation of the input, within their documented error."""

OVERHEAD_BYTES_MAX: Final = 64
"""Bytes by which an encoded frame may exceed its raw form."""


@dataclass(frozen=True, slots=True)
class FrameShape:
    """Shape of one raw frame: [2, heads, tokens, dim], keys before values.

    `kv_dtype` is a key of `DTYPE_BYTES`; the other sizes are derived.

    Raises:
        InvalidArgumentError: a count is negative or not an integer, or the type is unknown.
        TooLargeError: the frame would exceed the largest part.
    """

    heads: int
    tokens: int
    dim: int
    kv_dtype: str
    item_bytes: int = field(init=False, compare=False, repr=False)
    elements: int = field(init=False, compare=False, repr=False)
    raw_bytes: int = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("heads", "tokens", "dim"):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < 0:
                raise InvalidArgumentError(
                    f"{name} is {shown(value)}", field=f"shape.{name}", limit="0 or more"
                )
        if self.kv_dtype not in DTYPE_BYTES:
            raise InvalidArgumentError(
                f"unknown kv_dtype {shown(self.kv_dtype)}",
                field="shape.kv_dtype",
                limit="one of " + ", ".join(DTYPE_BYTES),
            )
        item_bytes = DTYPE_BYTES[self.kv_dtype]
        elements = 2 * self.heads * self.tokens * self.dim
        object.__setattr__(self, "item_bytes", item_bytes)
        object.__setattr__(self, "elements", elements)
        object.__setattr__(self, "raw_bytes", elements * item_bytes)
        if self.raw_bytes > limits.PART_BYTES_MAX:
            raise TooLargeError(
                f"a frame has {self.raw_bytes} bytes",
                field="shape",
                limit=f"{limits.PART_BYTES_MAX} bytes",
            )

    @classmethod
    def of(cls, layout: BlockLayout) -> Self:
        """Return the shape of one frame of a part."""
        return cls(layout.kv_heads, layout.block_tokens, layout.head_size, layout.kv_dtype)

    @property
    def axes(self) -> tuple[int, int, int, int]:
        """The shape as a NumPy tuple."""
        return (2, self.heads, self.tokens, self.dim)


class FrameHeader(NamedTuple):
    """A parsed frame header: the codec's form, and the CRC-32C of the decoded bytes."""

    form: int
    checksum: int


def pack_header(codec: Codec, form: int, shape: FrameShape, checksum: int) -> bytes:
    """Return the header of a frame."""
    return _HEADER.pack(codec, VERSION, form, shape.item_bytes, shape.raw_bytes, checksum)


def read_header(
    codec: Codec, data: memoryview, shape: FrameShape
) -> tuple[FrameHeader, memoryview]:
    """Return the header and body of an encoded frame.

    Raises:
        ChecksumError: the frame is truncated, or has another codec or shape.
    """
    if data.nbytes < HEADER_BYTES:
        raise malformed(f"an encoded frame has {data.nbytes} bytes", f"{HEADER_BYTES} or more")
    if data.nbytes > shape.raw_bytes + OVERHEAD_BYTES_MAX:
        limit = f"{OVERHEAD_BYTES_MAX} bytes more than the raw frame"
        raise malformed(f"an encoded frame has {data.nbytes} bytes", limit)
    number, version, form, item_bytes, raw_bytes, checksum = _HEADER.unpack_from(data)
    got = (number, version, item_bytes, raw_bytes)
    want = (codec.value, VERSION, shape.item_bytes, shape.raw_bytes)
    if got != want:
        raise malformed(
            f"frame header mismatch: (codec, version, element bytes, raw bytes) is {got}", str(want)
        )
    return FrameHeader(form, checksum), data[HEADER_BYTES:]


def check_decoded(head: FrameHeader, decoded: memoryview) -> None:
    """Verify decoded bytes against the header's checksum.

    Raises:
        ChecksumError: they differ.
    """
    if crc32c(decoded) != head.checksum:
        raise ChecksumError(
            f"decoded frame CRC-32C mismatch: expected {head.checksum:#010x}, got "
            f"{crc32c(decoded):#010x}",
            field="frame",
        )


def malformed(message: str, limit: str = "") -> ChecksumError:
    """Return the error for a corrupt frame; `limit` is the expected value."""
    return ChecksumError(message, field="frame", limit=limit)
