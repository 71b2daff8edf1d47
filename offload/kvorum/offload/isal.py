"""DEFLATE with Intel's ISA-L, which is several times as fast as zlib.

ISA-L's Python binding offers neither CRC-32C nor Zstandard.
"""

from __future__ import annotations

from types import ModuleType
from typing import Final

from kvorum.core.errors import UnavailableError, install_hint
from kvorum.offload.item_engine import PENDING_ITEMS_MAX, ItemEngine
from kvorum.offload.protocol import Algorithm, Capabilities
from kvorum.offload.software import fill, malformed

_LEVEL: Final = 1
_ITEM_BYTES_MAX: Final = 1 << 30  # ISA-L uses 32-bit lengths


class IsalEngine(ItemEngine):
    """An `ItemEngine` on ISA-L's igzip.

    Raises:
        UnavailableError: the `isal` extra is not installed.
        InvalidArgumentError: an argument is out of range.
    """

    def __init__(self, workers: int = 0, pending_items_max: int = PENDING_ITEMS_MAX) -> None:
        super().__init__(workers, pending_items_max)
        self._isal, version = _load()
        self._capabilities = Capabilities(
            name="isal",
            version=version,
            algorithms=frozenset({Algorithm.DEFLATE}),
            item_bytes_max=_ITEM_BYTES_MAX,
        )

    @property
    def capabilities(self) -> Capabilities:
        """DEFLATE."""
        return self._capabilities

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:  # noqa: ARG002  # only DEFLATE
        """Return `data` as a raw DEFLATE stream."""
        stream: bytes = self._isal.compress(data, _LEVEL, self._isal.COMP_DEFLATE)
        return stream

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        """Fill `into`.

        Raises:
            ChecksumError: the data is malformed or of another length.
        """
        stream = self._isal.IgzipDecompressor(flag=self._isal.DECOMP_DEFLATE)
        try:
            raw = stream.decompress(data, into.nbytes + 1)
        except self._isal.IsalError as error:
            raise malformed(algorithm, error) from error
        if len(raw) == into.nbytes and (not stream.eof or stream.unused_data):
            raise malformed(algorithm, "the stream is truncated or has trailing data")
        fill(into, raw)


def _load() -> tuple[ModuleType, str]:
    """Import the optional dependency."""
    try:
        import isal  # noqa: PLC0415  # an extra
        from isal import igzip_lib  # noqa: PLC0415  # likewise
    except ImportError as error:
        raise UnavailableError(f"cannot import isal: {error}", hint=install_hint("isal")) from error
    return igzip_lib, isal.__version__
