"""The default and fallback engine, which runs every algorithm on the CPU."""

from __future__ import annotations

import threading
import zlib
from dataclasses import replace
from typing import Final

import numpy as np
import zstandard

from kvorum.core import checksum
from kvorum.core.errors import ChecksumError
from kvorum.core.validation import check_range
from kvorum.offload.item_engine import PENDING_ITEMS_MAX, ItemEngine
from kvorum.offload.protocol import BATCH_ITEMS_MAX, ITEM_BYTES_MAX, Algorithm, Capabilities

_ZSTD_LEVEL: Final = 1
_ZSTD_LEVEL_MAX: Final = 19
_DEFLATE_LEVEL: Final = 1
_DEFLATE_WINDOW: Final = -15  # raw
_CAPABILITIES: Final = Capabilities(
    name="software",
    version=f"zstd {'.'.join(map(str, zstandard.ZSTD_VERSION))}, zlib {zlib.ZLIB_RUNTIME_VERSION}",
    algorithms=frozenset(Algorithm),
    batch_items_max=BATCH_ITEMS_MAX,
    item_bytes_max=ITEM_BYTES_MAX,
)


class SoftwareEngine(ItemEngine):
    """An `ItemEngine` on fastcrc, Zstandard and zlib, all of which release the GIL.

    `zstd_level` defaults to 1, which compresses KV byte planes better than 3.

    Raises:
        InvalidArgumentError: an argument is out of range.
    """

    def __init__(
        self,
        workers: int = 0,
        pending_items_max: int = PENDING_ITEMS_MAX,
        zstd_level: int = _ZSTD_LEVEL,
    ) -> None:
        super().__init__(workers, pending_items_max)
        check_range(zstd_level, 1, _ZSTD_LEVEL_MAX, "zstd_level")
        self._zstd_level = zstd_level
        self._capabilities = replace(
            _CAPABILITIES, batch_items_max=min(BATCH_ITEMS_MAX, pending_items_max)
        )
        self._contexts = threading.local()

    @property
    def capabilities(self) -> Capabilities:
        """All algorithms."""
        return self._capabilities

    def crc32c_one(self, data: memoryview) -> int:
        """Return the CRC-32C of `data`."""
        return checksum.crc32c(data)

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        """Return `data` as one frame or stream."""
        if algorithm is Algorithm.ZSTD:
            return self._compressor().compress(data)
        stream = zlib.compressobj(_DEFLATE_LEVEL, zlib.DEFLATED, _DEFLATE_WINDOW)
        return stream.compress(data) + stream.flush()

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        """Fill `into`.

        Raises:
            ChecksumError: the data is malformed or of another length.
        """
        if algorithm is Algorithm.ZSTD:
            self._unzstd(data, into)
        else:
            fill(into, inflate(data, into.nbytes))

    def _unzstd(self, data: memoryview, into: memoryview) -> None:
        # Check the declared size first, because it determines the allocation.
        try:
            parameters = zstandard.get_frame_parameters(data)
            if parameters.content_size != into.nbytes:
                raise length_error(parameters.content_size, into.nbytes)
            if not into.nbytes:
                return
            raw = self._decompressor().decompress(data, allow_extra_data=False)
        except zstandard.ZstdError as error:
            raise malformed(Algorithm.ZSTD, error) from error
        fill(into, raw)

    # Contexts are expensive to make and serve one thread at a time.
    def _compressor(self) -> zstandard.ZstdCompressor:
        found: zstandard.ZstdCompressor | None = getattr(self._contexts, "compressor", None)
        if found is None:
            found = zstandard.ZstdCompressor(level=self._zstd_level, write_content_size=True)
            self._contexts.compressor = found
        return found

    def _decompressor(self) -> zstandard.ZstdDecompressor:
        found: zstandard.ZstdDecompressor | None = getattr(self._contexts, "decompressor", None)
        if found is None:
            found = zstandard.ZstdDecompressor()
            self._contexts.decompressor = found
        return found


def inflate(data: memoryview, size: int) -> bytes:
    """Decompress a raw DEFLATE stream to at most `size + 1` bytes.

    Raises:
        ChecksumError: the stream is malformed, truncated, or has trailing data.
    """
    stream = zlib.decompressobj(_DEFLATE_WINDOW)
    try:
        raw = stream.decompress(data, size + 1)
    except zlib.error as error:
        raise malformed(Algorithm.DEFLATE, error) from error
    if len(raw) == size and (not stream.eof or stream.unused_data):
        raise malformed(Algorithm.DEFLATE, "the stream is truncated or has trailing data")
    return raw


def fill(into: memoryview, raw: bytes | bytearray) -> None:
    """Copy `raw` into a target of the same length without holding the GIL.

    Raises:
        ChecksumError: the lengths differ.
    """
    if len(raw) != into.nbytes:
        raise length_error(len(raw), into.nbytes)
    if raw:
        np.copyto(np.frombuffer(into, dtype=np.uint8), np.frombuffer(raw, dtype=np.uint8))


def malformed(algorithm: Algorithm, why: object) -> ChecksumError:
    """Return the error for malformed compressed data."""
    return ChecksumError(f"malformed {algorithm} data: {why}", field="data")


def length_error(found: int, wanted: int) -> ChecksumError:
    """Return the error for data that does not fill its target exactly."""
    return ChecksumError(
        f"the data holds {found} bytes", field="data", limit=f"exactly {wanted} bytes"
    )
