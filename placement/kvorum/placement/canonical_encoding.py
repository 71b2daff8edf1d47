"""Canonical byte encoding of the values that go into placement digests."""

from __future__ import annotations

import struct


def text(value: str) -> bytes:
    """Return UTF-8 prefixed with its length as little-endian uint32."""
    data = value.encode()
    return struct.pack("<I", len(data)) + data


def numbers(*values: int) -> bytes:
    """Return each value as little-endian uint64."""
    return struct.pack(f"<{len(values)}Q", *values)
