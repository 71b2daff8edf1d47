"""Binary encoding of commands, results and snapshots: little-endian and length-prefixed.

`Reader` is strict. A machine turns its errors into a result, so every replica handles a malformed
command in the same way.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar

import msgspec

from kvorum.core.errors import InvalidArgumentError

_U8: Final = struct.Struct("<B")
_U16: Final = struct.Struct("<H")
_U32: Final = struct.Struct("<I")
_U64: Final = struct.Struct("<Q")
_ROW_LENGTHS: Final = struct.Struct("<HI")
_T = TypeVar("_T")
_EnumT = TypeVar("_EnumT", bound=enum.IntEnum)


class MalformedError(ValueError):
    """Bytes do not match their format. `apply` converts it to `Outcome.MALFORMED`."""


class Writer:
    """Builds a body field by field. The methods can be chained."""

    __slots__ = ("_out",)

    def __init__(self) -> None:
        self._out = bytearray()

    def u8(self, value: int) -> Writer:
        """Append one byte."""
        self._out += _U8.pack(value)
        return self

    def u16(self, value: int) -> Writer:
        """Append two bytes."""
        self._out += _U16.pack(value)
        return self

    def u32(self, value: int) -> Writer:
        """Append four bytes."""
        self._out += _U32.pack(value)
        return self

    def u64(self, value: int) -> Writer:
        """Append eight bytes."""
        self._out += _U64.pack(value)
        return self

    def raw(self, value: bytes) -> Writer:
        """Append bytes without a length prefix."""
        self._out += value
        return self

    def data(self, value: bytes) -> Writer:
        """Append bytes with a 4-byte length prefix."""
        self._out += _U32.pack(len(value)) + value
        return self

    def text(self, value: str) -> Writer:
        """Append UTF-8 with a 2-byte length prefix."""
        octets = value.encode()
        self._out += _U16.pack(len(octets)) + octets
        return self

    def finish(self) -> bytes:
        """Return the encoded bytes."""
        return bytes(self._out)


class Reader:
    """Reads a body field by field. Every method raises `MalformedError` for invalid input."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def left(self) -> int:
        """Number of unread bytes."""
        return len(self._data) - self._at

    def raw(self, count: int) -> bytes:
        """Read `count` bytes."""
        end = self._at + count
        if end > len(self._data):
            raise MalformedError(f"truncated input: expected {count} bytes, got {self.left}")
        found = self._data[self._at : end]
        self._at = end
        return found

    def u8(self) -> int:
        """Read one byte."""
        return self.raw(1)[0]

    def u16(self) -> int:
        """Read two bytes."""
        return int.from_bytes(self.raw(2), "little")

    def u32(self) -> int:
        """Read four bytes."""
        return int.from_bytes(self.raw(4), "little")

    def u64(self) -> int:
        """Read eight bytes."""
        return int.from_bytes(self.raw(8), "little")

    def fields(self, layout: struct.Struct) -> tuple[Any, ...]:
        """Read several fields of fixed size."""
        return layout.unpack(self.raw(layout.size))

    def flag(self) -> bool:
        """Read a byte that must be 0 or 1."""
        value = self.u8()
        if value > 1:
            raise MalformedError(f"invalid flag {value}")
        return value == 1

    def choice(self, kind: type[_EnumT]) -> _EnumT:
        """Read a byte that must be a value of `kind`."""
        number = self.u8()
        try:
            return kind(number)
        except ValueError as error:
            raise MalformedError(f"unknown {kind.__name__} {number}") from error

    def count(self, most: int, least: int = 0) -> int:
        """Read a 4-byte number of items, which must be `least` to `most`."""
        count = self.u32()
        if not least <= count <= most:
            raise MalformedError(f"invalid count: expected {least} to {most}, got {count}")
        return count

    def data(self, most: int) -> bytes:
        """Read up to `most` bytes with a 4-byte length prefix."""
        count = self.u32()
        if count > most:
            raise MalformedError(f"field is too long: expected at most {most} bytes, got {count}")
        return self.raw(count)

    def text(self, most: int, least: int = 1) -> str:
        """Read `least` to `most` bytes of UTF-8 with a 2-byte length prefix."""
        count = self.u16()
        if not least <= count <= most:
            raise MalformedError(
                f"invalid text length: expected {least} to {most} bytes, got {count}"
            )
        try:
            return self.raw(count).decode()
        except UnicodeDecodeError as error:
            raise MalformedError("invalid UTF-8") from error

    def rest(self) -> bytes:
        """Read all remaining bytes."""
        return self.raw(len(self._data) - self._at)

    def end(self) -> None:
        """Check that no bytes remain."""
        if self._at != len(self._data):
            raise MalformedError(f"{self.left} trailing bytes")


def decode_record(decode: Callable[[bytes], _T], data: bytes) -> _T:
    """Call the `decode` of a msgspec decoder, and raise `MalformedError` if it fails."""
    try:
        return decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError, InvalidArgumentError) as error:
        raise MalformedError(f"invalid record: {error}") from error


def pack_row(key: bytes, record: bytes) -> bytes:
    """Return a key and its record behind their lengths."""
    return _ROW_LENGTHS.pack(len(key), len(record)) + key + record


def unpack_rows(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and records of concatenated `pack_row`s, or raise `MalformedError`."""
    at = 0
    while at < len(data):
        if at + _ROW_LENGTHS.size > len(data):
            raise MalformedError("truncated row")
        key_bytes, record_bytes = _ROW_LENGTHS.unpack_from(data, at)
        middle = at + _ROW_LENGTHS.size + key_bytes
        at = middle + record_bytes
        if at > len(data):
            raise MalformedError("truncated row")
        yield data[middle - key_bytes : middle], data[middle:at]


def pack_chunks(rows: Iterable[bytes], chunk_bytes: int) -> Iterator[bytes]:
    """Concatenate rows into chunks of at most `chunk_bytes`, without splitting a row."""
    out = bytearray()
    for row in rows:
        if out and len(out) + len(row) > chunk_bytes:
            yield bytes(out)
            out.clear()
        out += row
    if out:
        yield bytes(out)
