"""An example offload engine, packaged as a plug-in.

`Device` simulates an accelerator and its driver: it has a fixed number of contexts, returns status
codes and can be unplugged. `ExampleEngine` declares its capabilities and maps the status codes to
Kvorum errors. The base class `ItemEngine` adds batching, futures, limits and shutdown. A device
with its own queues should implement `OffloadEngine` directly; the same conformance suite applies.
"""

from __future__ import annotations

import enum
import threading
import zlib
from collections.abc import Callable
from typing import Final

import zstandard
from fastcrc import crc32

from kvorum.core.errors import ChecksumError, OverloadedError, UnavailableError
from kvorum.offload import Algorithm, Capabilities, ItemEngine

CONTEXTS: Final = 8
_RAW: Final = -15
_CONTEXT_WAIT_S: Final = 1.0
_CAPABILITIES: Final = Capabilities(
    name="example",
    version="0.1.0",
    # Nodes and clients use CRC-32C and zstd. Algorithms that are not listed run in software.
    algorithms=frozenset({Algorithm.CRC32C, Algorithm.ZSTD, Algorithm.DEFLATE}),
    batch_items_max=256,
    item_bytes_max=16 << 20,
)


class Status(enum.IntEnum):
    """Driver status codes."""

    DONE = 0
    BUSY = 1
    BAD_DATA = 2
    GONE = 3


class Device:
    """An open device handle."""

    def __init__(self) -> None:
        self._contexts = threading.BoundedSemaphore(CONTEXTS)
        self._is_open = True

    def checksum(self, data: memoryview) -> tuple[Status, bytes]:
        """Return the CRC-32C of `data` as four little-endian bytes."""
        return self._run(lambda: crc32.iscsi(data).to_bytes(4, "little"))

    def compress(self, algorithm: Algorithm, data: memoryview) -> tuple[Status, bytes]:
        """Compress `data`."""
        if algorithm is Algorithm.ZSTD:
            return self._run(lambda: zstandard.compress(data, 1))
        return self._run(lambda: zlib.compress(data, 1, _RAW))

    def decompress(self, algorithm: Algorithm, data: memoryview, size: int) -> tuple[Status, bytes]:
        """Decompress `data` to exactly `size` bytes."""
        expand = _unzstd if algorithm is Algorithm.ZSTD else _inflate
        return self._run(lambda: expand(data, size))

    def close(self) -> None:
        """Release the device."""
        self._is_open = False

    def _run(self, work: Callable[[], bytes | None]) -> tuple[Status, bytes]:
        """Run one command in a free context. The output is empty unless the status is `DONE`."""
        if not self._is_open:
            return Status.GONE, b""
        if not self._contexts.acquire(timeout=_CONTEXT_WAIT_S):
            return Status.BUSY, b""
        try:
            output = work()
        except (zlib.error, zstandard.ZstdError):
            output = None
        finally:
            self._contexts.release()
        return (Status.BAD_DATA, b"") if output is None else (Status.DONE, output)


def _inflate(data: memoryview, size: int) -> bytes | None:
    stream = zlib.decompressobj(_RAW)
    raw = stream.decompress(data, size + 1)
    return raw if len(raw) == size and stream.eof and not stream.unused_data else None


def _unzstd(data: memoryview, size: int) -> bytes | None:
    if zstandard.frame_content_size(data) != size:  # checked first: it determines the allocation
        return None
    return zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False)


class ExampleEngine(ItemEngine):
    """Offloads checksums, compression and decompression to the device."""

    def __init__(self) -> None:
        super().__init__(workers=CONTEXTS)
        self._device = Device()

    @property
    def capabilities(self) -> Capabilities:
        """The algorithms and limits of the device."""
        return _CAPABILITIES

    def crc32c_one(self, data: memoryview) -> int:
        """Return the CRC-32C of `data`."""
        status, output = self._device.checksum(data)
        _check(status)
        return int.from_bytes(output, "little")

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        """Return `data` as one zstd frame or raw DEFLATE stream."""
        status, output = self._device.compress(algorithm, data)
        _check(status)
        return output

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        """Decompress `data`, filling `into` exactly."""
        status, raw = self._device.decompress(algorithm, data, into.nbytes)
        _check(status)
        if raw:
            into[:] = raw

    def close(self) -> None:
        """Stop the worker threads, then release the device."""
        super().close()
        self._device.close()


def _check(status: Status) -> None:
    """Raise the Kvorum error for a driver status.

    Raises:
        ChecksumError: the data is malformed. Kvorum retries the item in software.
        OverloadedError: every context is in use.
        UnavailableError: the device is unavailable. Kvorum falls back to software, and after
            repeated failures disables the device until it passes its self-test.
    """
    match status:
        case Status.BAD_DATA:
            raise ChecksumError("the device rejected the data as malformed", field="data")
        case Status.BUSY:
            raise OverloadedError("every context is in use", limit=f"{CONTEXTS} contexts")
        case Status.GONE:
            raise UnavailableError("the device is unavailable")
        case Status.DONE:
            return
