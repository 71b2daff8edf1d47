"""A compressed part decodes to the same bytes, whatever they are."""

import struct

import numpy as np
import pytest

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError
from kvorum.node.engine.events.base import Extent
from kvorum.node.tiers.warm_codec import Elements, decode, encode

MIB = 1 << 20


def compressed(raw, kv_dtype="bfloat16"):
    extent = Extent(0, (len(raw),), (crc32c(raw),))
    encoded = encode(Elements(kv_dtype, 16, 128), memoryview(raw), extent)
    data = b"".join(encoded.pieces)
    assert encoded.part == ((len(data),), struct.pack("<I", crc32c(data)))
    return data


def decoded(data, size):
    raw = bytearray(size)
    decode(memoryview(data), memoryview(raw))
    return raw


@pytest.mark.parametrize("kv_dtype", ["bfloat16", "float16", "float32"])
@pytest.mark.parametrize("size", [1, 16_384, 16_401, MIB, 2 * MIB + 16_384 + 17])
def test_any_bytes_of_any_size_survive_any_element_type(kv_dtype, size):
    random = np.random.default_rng(size)
    values = random.standard_normal(size // 2 + 1).astype(np.float16).tobytes()[:size]
    for raw in (values, random.bytes(size), b"\xff" * size):
        assert decoded(compressed(raw, kv_dtype), size) == raw


def test_damaged_part_raises_a_checksum_error():
    raw = np.random.default_rng(0).standard_normal(20_000).astype(np.float16).tobytes()
    data = compressed(raw)
    flipped = [data[:at] + bytes([data[at] ^ 0x10]) + data[at + 1 :] for at in range(12)]
    for damaged in (b"", data[:9], data[:-1], data + b"\0", bytes(len(data)), *flipped):
        with pytest.raises(ChecksumError):
            decoded(damaged, len(raw))
