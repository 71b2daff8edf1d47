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
from typing import Final

from kvorum.core.errors import ChecksumError, OverloadedError, UnavailableError
from kvorum.offload import Algorithm, Capabilities, ItemEngine

CONTEXTS: Final = 8
_RAW: Final = -15
_CONTEXT_WAIT_S: Final = 1.0
_CAPABILITIES: Final = Capabilities(
    name="example",
    version="0.1.0",
    # Algorithms not listed here run in software. Software CRC-32C is faster than a round trip to a
    # device.
    algorithms=frozenset({Algorithm.DEFLATE}),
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

    def deflate(self, data: memoryview, timeout_s: float) -> tuple[Status, bytes]:
        """Compress `data`. The output is empty unless the status is `DONE`."""
        if not self._is_open:
            return Status.GONE, b""
        if not self._contexts.acquire(timeout=timeout_s):
            return Status.BUSY, b""
        try:
            stream = zlib.compressobj(1, zlib.DEFLATED, _RAW)
            return Status.DONE, stream.compress(data) + stream.flush()
        finally:
            self._contexts.release()

    def inflate(self, data: memoryview, size: int, timeout_s: float) -> tuple[Status, bytes]:
        """Decompress `data` to `size` bytes. The output is empty unless the status is `DONE`."""
        if not self._is_open:
            return Status.GONE, b""
        if not self._contexts.acquire(timeout=timeout_s):
            return Status.BUSY, b""
        try:
            stream = zlib.decompressobj(_RAW)
            raw = stream.decompress(data, size + 1)
        except zlib.error:
            return Status.BAD_DATA, b""
        finally:
            self._contexts.release()
        is_whole = len(raw) == size and stream.eof and not stream.unused_data
        return (Status.DONE, raw) if is_whole else (Status.BAD_DATA, b"")

    def close(self) -> None:
        """Release the device."""
        self._is_open = False


class ExampleEngine(ItemEngine):
    """Offloads DEFLATE to the device."""

    def __init__(self) -> None:
        super().__init__(workers=CONTEXTS)
        self._device = Device()

    @property
    def capabilities(self) -> Capabilities:
        """The algorithms and limits of the device."""
        return _CAPABILITIES

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:  # noqa: ARG002  # DEFLATE only
        """Return `data` as a raw DEFLATE stream."""
        status, stream = self._device.deflate(data, _CONTEXT_WAIT_S)
        _check(status)
        return stream

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:  # noqa: ARG002  # DEFLATE only
        """Decompress `data`, filling `into` exactly."""
        status, raw = self._device.inflate(data, into.nbytes, _CONTEXT_WAIT_S)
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
