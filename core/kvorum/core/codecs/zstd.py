"""zstd tuned as an entropy coder, with the output size checked before decompression.

KV planes contain almost no repetition, and each match that zstd finds skews its Huffman statistics.
Requiring matches of seven bytes in a tiny hash table effectively disables the search, which gives
smaller output than plain level 1 at twice the speed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Final, TypeAlias

import zstandard

from kvorum.core.codecs.frame import malformed

Compressor: TypeAlias = Callable[[memoryview], bytes]
"""Produces one single-segment zstd frame that states its content size, or b"" on failure."""
Decompressor: TypeAlias = Callable[[memoryview, int], memoryview]
"""Returns the content of one zstd frame, given its size, or raises `ChecksumError`."""

_IDLE_MAX: Final = 16
_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_PROLOGUE_BYTES: Final = 6
_SINGLE_SEGMENT: Final = 0x20
_WINDOWED: Final = (0x40, 0x80, 0xC0)  # descriptors with a window and a content size only
_PARAMETERS: Final = zstandard.ZstdCompressionParameters.from_level(
    1,
    window_log=26,  # the window covers any whole plane
    min_match=7,
    hash_log=6,
    write_content_size=True,
    write_checksum=False,
    write_dict_id=False,
)

# Contexts are expensive to create and not thread-safe. `list.pop` is atomic, so no lock is needed.
_compressors: list[zstandard.ZstdCompressor] = []
_decompressors: list[zstandard.ZstdDecompressor] = []

_chosen: Final = ContextVar[Compressor | None]("compressor", default=None)
_chosen_decompressor: Final = ContextVar[Decompressor | None]("decompressor", default=None)


@contextmanager
def compressing(compressor: Compressor | None) -> Iterator[None]:
    """Use `compressor` in this thread for the duration of the block; None selects the default."""
    token = _chosen.set(compressor)
    try:
        yield
    finally:
        _chosen.reset(token)


@contextmanager
def decompressing(decompressor: Decompressor) -> Iterator[None]:
    """Use `decompressor` in this thread for the duration of the block."""
    token = _chosen_decompressor.set(decompressor)
    try:
        yield
    finally:
        _chosen_decompressor.reset(token)


def single_segment(frame: bytes, size: int) -> bytes:
    """Return another compressor's frame of `size` bytes as `decompress` accepts it, or b"".

    A compressor with a window smaller than the content declares that window. The same blocks are
    valid with a larger one, so only the header changes.
    """
    if len(frame) > _PROLOGUE_BYTES and frame.startswith(_MAGIC) and frame[4] in _WINDOWED:
        return _prologue(size) + frame[_PROLOGUE_BYTES + (1 << (frame[4] >> 6)) :]
    return frame if _declared_size(memoryview(frame)) == size else b""


def compress(data: memoryview | bytes) -> bytes:
    """Return `data` as one zstd frame that states its size.

    An external compressor's output is used only if its frame header is one that `decompress`
    accepts.
    """
    chosen = _chosen.get()
    if chosen is not None:
        packed = chosen(memoryview(data))
        if _declared_size(memoryview(packed)) == len(data):
            return packed
    try:
        context = _compressors.pop()
    except IndexError:
        context = zstandard.ZstdCompressor(compression_params=_PARAMETERS)
    packed = context.compress(data)
    if len(_compressors) < _IDLE_MAX:
        _compressors.append(context)
    return packed


def check_size(data: memoryview, size: int) -> None:
    """Raise `ChecksumError` unless `data` is a single-segment frame that declares `size` bytes."""
    prologue = _prologue(size)
    if data[: len(prologue)] != prologue and _declared_size(data) != size:
        raise malformed(
            f"a compressed plane declares {_declared_size(data)} bytes", f"{size} bytes"
        )


def decompress(data: memoryview, size: int) -> bytes | memoryview:
    """Return the `size` bytes of one zstd frame; allocates nothing if it declares another size.

    Raises:
        ChecksumError: `data` is corrupt.
    """
    check_size(data, size)
    chosen = _chosen_decompressor.get()
    if chosen is not None:
        return chosen(data, size)
    try:
        content = _decompress(data, size)
    except zstandard.ZstdError as error:
        raise malformed(f"corrupt compressed plane: {error}") from error
    if len(content) != size:
        raise malformed(f"a compressed plane has {len(content)} bytes", f"{size} bytes")
    return content


@lru_cache(maxsize=64)
def _prologue(size: int) -> bytes:
    """Return the frame header that zstd writes for this size; comparing is faster than parsing."""
    if size < 256:
        return b"%b%c%c" % (_MAGIC, _SINGLE_SEGMENT, size)
    if size < 65_536 + 256:
        return _MAGIC + bytes([_SINGLE_SEGMENT | 1 << 6]) + (size - 256).to_bytes(2, "little")
    return _MAGIC + bytes([_SINGLE_SEGMENT | 2 << 6]) + size.to_bytes(4, "little")


def _declared_size(data: memoryview) -> int:
    """Return a zstd frame's declared content size (RFC 8878, section 3.1.1.1), or -1.

    Accepts only single-segment frames without dictionary or checksum. Their window equals their
    content, so it needs no separate limit.
    """
    if len(data) < _PROLOGUE_BYTES or bytes(data[:4]) != _MAGIC:
        return -1
    descriptor = data[4]
    if descriptor & 0x3F != _SINGLE_SEGMENT:
        return -1
    kind = descriptor >> 6
    size = int.from_bytes(data[5 : 5 + (1 << kind)], "little")
    return size + 256 if kind == 1 else size


def _decompress(data: memoryview, size: int) -> bytes:
    try:
        context = _decompressors.pop()
    except IndexError:
        context = zstandard.ZstdDecompressor()
    content = context.decompress(data, max_output_size=size, allow_extra_data=False)
    if len(_decompressors) < _IDLE_MAX:
        _decompressors.append(context)
    return content
