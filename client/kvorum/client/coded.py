"""Coded sources and destinations: encoded blocks look to the transfer like any others.

A coded source holds the encoded frames of its blocks. A coded destination takes raw blocks straight
to where they belong, and encoded ones to memory of their own, from where each is decoded as soon as
it is there, in other threads than the transfer's. Its memory is bounded by that of the blocks
themselves.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor, Future, wait
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from kvorum.client.destinations import Destination
from kvorum.client.sources import Source
from kvorum.client.tensors import Array
from kvorum.core.checksum import frame_views
from kvorum.core.codecs import (
    LOSSY,
    OVERHEAD_BYTES_MAX,
    Codec,
    Compressor,
    FrameShape,
    codec_of,
    decode_frames,
    encode_frame,
)
from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.core.miss_reason import MissReason


@dataclass(frozen=True, slots=True)
class EncodedSource:
    """Blocks that were encoded.

    Attributes:
        codec: number of the codec.
        blocks: the encoded frames of each block, by its position.
    """

    codec: int
    blocks: Mapping[int, tuple[bytes, ...]]

    def frame_sizes(self, position: int) -> tuple[int, ...]:
        """Return the bytes of each encoded frame of a block."""
        return tuple(map(len, self.blocks[position]))

    def runs(self, position: int) -> list[memoryview]:
        """Return the encoded frames of a block."""
        return [memoryview(frame) for frame in self.blocks[position]]


def layout_of(fingerprint: Fingerprint) -> BlockLayout | None:
    """Return the layout of a block that codecs understand; None for one without axes."""
    shaped = fingerprint.layout != "opaque" and fingerprint.cp_size == 1
    return BlockLayout.of(fingerprint) if shaped else None


def coded_destination(
    inner: Destination, fingerprint: Fingerprint, layers: tuple[int, int] | None
) -> Destination:
    """Return a destination that takes encoded blocks too, for a range of layers or all."""
    layout = layout_of(fingerprint)
    if layout is None:
        return inner
    begin, end = layers or (0, layout.layers)
    return CodedDestination(inner, FrameShape.of(layout), end - begin, fingerprint.codec_class)


def encode_block(
    source: Source,
    position: int,
    codec: Codec,
    shape: FrameShape,
    precise_heads: Sequence[Sequence[int]],
    compressor: Compressor | None = None,
) -> tuple[bytes, ...]:
    """Return the encoded frames of one block of a raw source."""
    runs = source.runs(position)
    data = runs[0] if len(runs) == 1 else _joined(runs)
    frames = frame_views(data, source.frame_sizes(position))
    if not precise_heads:
        return tuple(encode_frame(codec, frame, shape, compressor=compressor) for frame in frames)
    return tuple(
        encode_frame(codec, frame, shape, precise_heads=heads, compressor=compressor)
        for frame, heads in zip(frames, precise_heads, strict=True)
    )


def _joined(runs: Sequence[memoryview]) -> memoryview:
    return np.concatenate([np.frombuffer(run, dtype=np.uint8) for run in runs]).data


@dataclass(slots=True)
class _Coded:
    """One block as it came."""

    codec: Codec
    sizes: tuple[int, ...]
    octets: Array


class Decoded(NamedTuple):
    """What became of a block.

    Attributes:
        codec: its codec; None if it does not decode.
        seconds: how long that took.
    """

    codec: Codec | None
    seconds: float


class CodedDestination:
    """A destination that also takes encoded blocks.

    Attributes:
        shape: shape of a raw frame.
        executor: decodes blocks that have come; None to leave all to `decode`.

    Args:
        inner: where raw bytes go.
        shape: shape of a raw frame.
        frames: frames of a block.
        codec_class: the lossy codec that the fingerprint allows, by name; any other for none.
    """

    def __init__(
        self, inner: Destination, shape: FrameShape, frames: int, codec_class: str
    ) -> None:
        self.shape = shape
        self.executor: Executor | None = None
        self._inner = inner
        self._frames = frames
        self._codec_class = codec_class
        self._coded: dict[int, _Coded] = {}
        self._jobs: dict[int, Future[Decoded]] = {}

    @property
    def block_bytes(self) -> int:
        """Raw bytes of a block."""
        return self._frames * self.shape.raw_bytes

    def begin(
        self, position: int, size: int, codec: int = 0, frame_sizes: Sequence[int] = ()
    ) -> None:
        """Prepare for a block; see `Destination`."""
        self._forget(position)
        if not codec:
            self._inner.begin(position, size)
            return
        kind = codec_of(codec)
        lossy = kind in LOSSY and kind.name.lower() != self._codec_class
        if lossy or kind is Codec.DELTA:
            raise ChecksumError(
                f"the codec {kind.name} came",
                field="codec",
                limit=f"lossless or {self._codec_class}",
            )
        largest = self.shape.raw_bytes + OVERHEAD_BYTES_MAX
        if len(frame_sizes) != self._frames or max(frame_sizes) > largest:
            raise ChecksumError(
                "encoded frames of other sizes came",
                field="frame_sizes",
                limit=f"{self._frames} of {largest} bytes at most",
            )
        self._inner.begin(position, self.block_bytes)
        octets = np.empty(size, dtype=np.uint8)
        self._coded[position] = _Coded(kind, tuple(frame_sizes), octets)

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """Put bytes at an offset inside a block that was begun; see `Destination`."""
        coded = self._coded.get(position)
        if coded is None:
            self._inner.write(position, offset, data)
        else:
            octets = np.frombuffer(data, dtype=np.uint8)
            coded.octets[offset : offset + octets.size] = octets

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """Return the memory that consecutive blocks are received into; see `Destination`."""
        if self._coded.keys().isdisjoint(range(begin, end)):
            return self._inner.runs(begin, end)
        runs: list[memoryview] = []
        for position in range(begin, end):
            coded = self._coded.get(position)
            if coded is None:
                runs += self._inner.runs(position, position + 1)
            else:
                runs.append(coded.octets.data)
        return runs

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        """Begin raw blocks; see `Destination`."""
        if self._coded:
            for position in range(begin, end):
                self._forget(position)
        return self._inner.place(begin, end, size)

    def arrived(self, position: int) -> None:
        """A block is there, with the checksums of its encoded frames: begin to decode it."""
        if self.executor is not None and position in self._coded:
            self._jobs[position] = self.executor.submit(self._decode, position)

    def coded(self, blocks: int) -> list[int]:
        """Return which of the first blocks came encoded and were not settled yet."""
        return sorted(position for position in self._coded if position < blocks)

    def decode(self, positions: Sequence[int], executor: Executor) -> list[Decoded]:
        """Decode blocks that have come, to where they belong, if that is not done already."""
        for position in positions:
            if position not in self._jobs:
                self._jobs[position] = executor.submit(self._decode, position)
        done = [self._jobs.pop(position).result() for position in positions]
        for position in positions:
            del self._coded[position]
        return done

    def _decode(self, position: int) -> Decoded:
        start = time.perf_counter()
        coded = self._coded[position]
        try:
            self._decode_block(coded, position)
        except KvorumError:
            return Decoded(None, time.perf_counter() - start)
        return Decoded(coded.codec, time.perf_counter() - start)

    def _decode_block(self, coded: _Coded, position: int) -> None:
        frames = frame_views(coded.octets.data, coded.sizes)
        runs = self._inner.runs(position, position + 1)
        if len(runs) == 1:
            decode_frames(coded.codec, frames, runs[0], self.shape)
        else:
            self._scatter(coded.codec, frames, runs)

    def _forget(self, position: int) -> None:
        """A block comes anew: what came before goes, and nothing writes to its place any more."""
        self._coded.pop(position, None)
        job = self._jobs.pop(position, None)
        if job is not None and not job.cancel():
            wait((job,))

    def _scatter(
        self, codec: Codec, frames: Sequence[memoryview], runs: Sequence[memoryview]
    ) -> None:
        octets = np.empty(self.block_bytes, dtype=np.uint8)
        decode_frames(codec, frames, octets.data, self.shape)
        ends = itertools.accumulate(len(run) for run in runs)
        for run, end in zip(runs, ends, strict=True):
            np.frombuffer(run, dtype=np.uint8)[:] = octets[end - len(run) : end]

    def finish(self, blocks: int) -> None:
        """Keep the first `blocks` blocks; see `Destination`.

        It waits for blocks that are being decoded, for nothing may be written afterwards: a few
        milliseconds, in fetches that end before they are complete.
        """
        for position in list(self._jobs):
            self._forget(position)
        self._coded.clear()
        self._inner.finish(blocks)

    def kv(self, blocks: int) -> Array | None:
        """Return the first blocks as a tensor; see `Destination`."""
        return self._inner.kv(blocks)

    def views(self, blocks: int) -> list[memoryview]:
        """Return the bytes of each of the first blocks; see `Destination`."""
        return self._inner.views(blocks)


def noting(
    destination: Destination, done: Callable[[int, MissReason | bool], None]
) -> Callable[[int, MissReason | bool], None]:
    """Return `done`, which is told what became of a block, so that what is there is decoded."""
    if not isinstance(destination, CodedDestination):
        return done

    def noted(position: int, outcome: MissReason | bool) -> None:
        if outcome is True:
            destination.arrived(position)
        done(position, outcome)

    return noted
