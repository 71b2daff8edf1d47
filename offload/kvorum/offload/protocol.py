"""The `OffloadEngine` interface for checksums and compression, in software or on a device.

The formats are standard, so engines can read each other's output:

- `CRC32C`: CRC-32C (Castagnoli, RFC 3720 appendix B.4).
- `ZSTD`: one Zstandard frame (RFC 8878) that states its content size, without a dictionary.
- `DEFLATE`: one raw DEFLATE stream (RFC 1951).

An engine receives only bytes, and `kvorum.offload.fallback` validates its results.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias, runtime_checkable

from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_integer

INTERFACE_VERSION: Final = 1
"""Incremented on changes that break existing engines."""

ITEM_BYTES_MIN: Final = 1 << 20
"""The item size that every engine must support."""
ITEM_BYTES_MAX: Final = 1 << 32
BATCH_ITEMS_MAX: Final = 1 << 16
_NAME_CHARS_MAX: Final = 128

Octets: TypeAlias = bytes | bytearray | memoryview


class Algorithm(enum.StrEnum):
    """An operation and its data format."""

    CRC32C = "crc32c"
    ZSTD = "zstd"
    DEFLATE = "deflate"


COMPRESSIONS: Final = (Algorithm.ZSTD, Algorithm.DEFLATE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """What an engine supports.

    Attributes:
        name: the engine's name in logs and reports.
        version: the engine's own version.
        algorithms: the supported algorithms; others are never submitted.
        interface_version: the `INTERFACE_VERSION` that it implements.
        batch_items_max: most items per call.
        item_bytes_max: largest uncompressed item.
        asynchronous: whether calls may overlap.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    name: str
    version: str
    algorithms: frozenset[Algorithm]
    interface_version: int = INTERFACE_VERSION
    batch_items_max: int = 1_024
    item_bytes_max: int = 64 << 20
    asynchronous: bool = True

    def __post_init__(self) -> None:
        for field in ("name", "version"):
            text = getattr(self, field)
            if not isinstance(text, str) or not 0 < len(text) <= _NAME_CHARS_MAX:
                raise InvalidArgumentError(
                    f"{field} is {shown(text)}",
                    field=field,
                    limit=f"1 to {_NAME_CHARS_MAX} characters",
                )
        if not self.algorithms or not all(isinstance(a, Algorithm) for a in self.algorithms):
            raise InvalidArgumentError(
                "algorithms is empty or has an unknown entry",
                field="algorithms",
                limit=", ".join(Algorithm),
            )
        check_integer(self.interface_version, 1, 1 << 16, "interface_version")
        check_integer(self.batch_items_max, 1, BATCH_ITEMS_MAX, "batch_items_max")
        check_integer(self.item_bytes_max, ITEM_BYTES_MIN, ITEM_BYTES_MAX, "item_bytes_max")


@runtime_checkable
class OffloadEngine(Protocol):
    """Batched checksums and compression.

    All methods are thread-safe, and results are in item order. Errors:

    - `TooLargeError`: an item or a batch exceeds a limit in `capabilities`.
    - `InvalidArgumentError`: an unsupported algorithm, a non-contiguous buffer, a read-only target,
      or different lengths of `data` and `into`.
    - `ChecksumError`: compressed data is malformed or does not fill its target exactly.
    - `UnavailableError`: the engine is closed, or the device failed.
    - `OverloadedError`: too much work is pending.

    Synchronous methods raise the first error; `submit_` methods report each item's error in its
    future. Buffers must not change until the result is ready. The target of a failed or cancelled
    item holds unspecified bytes, but nothing outside the targets is written.
    """

    @property
    def capabilities(self) -> Capabilities:
        """The supported algorithms and limits; constant."""

    def crc32c(self, views: Sequence[Octets]) -> list[int]:
        """Return the CRC-32C of each view."""

    def compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[bytes]:
        """Return each view compressed, in the format of `algorithm`."""

    def decompress(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> None:
        """Decompress each item into its target, filling it completely."""

    def submit_crc32c(self, views: Sequence[Octets]) -> list[Future[int]]:
        """Start `crc32c` and return one future per view."""

    def submit_compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[Future[bytes]]:
        """Start `compress` and return one future per view."""

    def submit_decompress(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> list[Future[None]]:
        """Start `decompress` and return one future per target."""

    def close(self) -> None:
        """Release all resources and cancel pending work. Idempotent."""
