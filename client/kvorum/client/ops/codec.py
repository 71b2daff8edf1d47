"""Encodes blocks for stores and decodes fetched blocks, according to the namespace's codec.

Transfers treat encoded blocks like any others, through `EncodedSource` and `DecodingDestination`.
Coding runs per block in a bounded thread pool (NumPy and zstd release the GIL), and decoding
overlaps with the transfer. Raw namespaces pay nothing.
"""

from __future__ import annotations

import enum
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np

from kvorum.client.buffers.destinations import Destination
from kvorum.client.buffers.sources import Source
from kvorum.client.buffers.tensors import Array
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.block_outcome import RECEIVED, BlockOutcome
from kvorum.core import limits
from kvorum.core.checksum import frame_views
from kvorum.core.codecs import (
    LOSSY,
    OVERHEAD_BYTES_MAX,
    Calibration,
    Codec,
    Compressor,
    FrameShape,
    codec_of,
    decode_frames,
    encode_frame,
)
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.core.structures.runs import split_rows
from kvorum.offload import Offloader

MARGIN: Final = 0.10
"""Advantage required before `AutoCodec` switches, as hysteresis."""
PROBE_S: Final = 30.0
"""Interval at which `AutoCodec` measures compression again."""
_WEIGHT: Final = 0.2
_CLASSES_MAX: Final = 32
_SAMPLE_BYTES_MIN: Final = 64 << 10
_CODECS: Final = {
    CodecPolicy.LOSSLESS: Codec.LOSSLESS,
    CodecPolicy.INT8: Codec.INT8,
    CodecPolicy.MIXED: Codec.MIXED,
    CodecPolicy.FP8: Codec.FP8,
}


@dataclass(frozen=True, slots=True)
class EncodedSource:
    """The encoded frames of each block, by position."""

    codec: int
    blocks: Mapping[int, tuple[bytes, ...]]

    def frame_sizes(self, position: int) -> tuple[int, ...]:
        """Return the bytes of each encoded frame of a block."""
        return tuple(map(len, self.blocks[position]))

    def runs(self, position: int) -> list[memoryview]:
        """Return the encoded frames of a block."""
        return [memoryview(frame) for frame in self.blocks[position]]


def layout_of(fingerprint: Fingerprint) -> BlockLayout | None:
    """Return the block layout for codecs; None if blocks have no known axes."""
    shaped = fingerprint.layout != "opaque" and fingerprint.cp_size == 1
    return BlockLayout.of(fingerprint) if shaped else None


def decoding_destination(
    inner: Destination, fingerprint: Fingerprint, layers: tuple[int, int] | None
) -> Destination:
    """Wrap a destination so that it also accepts encoded blocks."""
    layout = layout_of(fingerprint)
    if layout is None:
        return inner
    begin, end = layers or (0, layout.layers)
    return DecodingDestination(inner, FrameShape.of(layout), end - begin, fingerprint.codec_class)


def encode_block(
    source: Source,
    position: int,
    codec: Codec,
    shape: FrameShape,
    precise_heads: Sequence[Sequence[int]],
    compressor: Compressor | None = None,
) -> tuple[bytes, ...]:
    """Return the encoded frames of one block of a raw source."""
    runs = split_rows(source.runs(position))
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
class _EncodedBlock:
    codec: Codec
    sizes: tuple[int, ...]
    buffer: Array


class Decoded(NamedTuple):
    """Result of decoding one block; `codec` is None if it failed."""

    codec: Codec | None
    seconds: float


class DecodingDestination:
    """Passes raw blocks to `inner`, and buffers encoded ones until they are decoded into it.

    `codec_class` names the only lossy codec that is accepted. With an `executor`, decoding starts
    as soon as a block arrives. With an `offloader`, its engine decompresses once it has started.
    """

    def __init__(
        self, inner: Destination, shape: FrameShape, frames: int, codec_class: str
    ) -> None:
        self.shape = shape
        self.executor: Executor | None = None
        self.offloader: Offloader | None = None
        self._inner = inner
        self._frames = frames
        self._codec_class = codec_class
        self._coded: dict[int, _EncodedBlock] = {}
        self._jobs: dict[int, Future[Decoded]] = {}

    @property
    def block_bytes(self) -> int:
        """Raw bytes of a block."""
        return self._frames * self.shape.raw_bytes

    def begin(
        self, position: int, size: int, codec: int = 0, frame_sizes: Sequence[int] = ()
    ) -> None:
        """Prepare for a block; see `Destination`."""
        self._discard(position)
        if not codec:
            self._inner.begin(position, size)
            return
        kind = codec_of(codec)
        lossy = kind in LOSSY and kind.name.lower() != self._codec_class
        if lossy or kind is Codec.DELTA:
            raise ChecksumError(
                f"unexpected codec {kind.name}",
                field="codec",
                limit=f"lossless or {self._codec_class}",
            )
        largest = self.shape.raw_bytes + OVERHEAD_BYTES_MAX
        if len(frame_sizes) != self._frames or max(frame_sizes) > largest:
            raise ChecksumError(
                f"got {len(frame_sizes)} encoded frames of up to {max(frame_sizes, default=0)} "
                "bytes",
                field="frame_sizes",
                limit=f"{self._frames} frames of at most {largest} bytes",
            )
        self._inner.begin(position, self.block_bytes)
        buffer = np.empty(size, dtype=np.uint8)
        self._coded[position] = _EncodedBlock(kind, tuple(frame_sizes), buffer)

    def write(self, position: int, offset: int, data: memoryview) -> None:
        """See `Destination`."""
        coded = self._coded.get(position)
        if coded is None:
            self._inner.write(position, offset, data)
        else:
            buffer = np.frombuffer(data, dtype=np.uint8)
            coded.buffer[offset : offset + buffer.size] = buffer

    def runs(self, begin: int, end: int) -> list[memoryview]:
        """See `Destination`."""
        if self._coded.keys().isdisjoint(range(begin, end)):
            return self._inner.runs(begin, end)
        runs: list[memoryview] = []
        for position in range(begin, end):
            coded = self._coded.get(position)
            if coded is None:
                runs += self._inner.runs(position, position + 1)
            else:
                runs.append(coded.buffer.data)
        return runs

    def place(self, begin: int, end: int, size: int) -> list[memoryview]:
        """See `Destination`."""
        if self._coded:
            for position in range(begin, end):
                self._discard(position)
        return self._inner.place(begin, end, size)

    def start_decoding(self, position: int) -> None:
        """Start decoding a block that has been received and verified."""
        if self.executor is not None and position in self._coded:
            self._jobs[position] = self.executor.submit(self._decode, position)

    def coded(self, blocks: int) -> list[int]:
        """Return the positions below `blocks` that still await `decode`."""
        return sorted(position for position in self._coded if position < blocks)

    def decode(self, positions: Sequence[int], executor: Executor) -> list[Decoded]:
        """Decode these positions, or wait for their running jobs, and return the results."""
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

    def _decode_block(self, coded: _EncodedBlock, position: int) -> None:
        frames = frame_views(coded.buffer.data, coded.sizes)
        runs = split_rows(self._inner.runs(position, position + 1))
        if len(runs) == 1:
            self._decode_frames(coded.codec, frames, runs[0])
        else:
            self._scatter(coded.codec, frames, runs)

    def _decode_frames(self, codec: Codec, frames: Sequence[memoryview], into: memoryview) -> None:
        if self.offloader is not None:
            self.offloader.start()  # may take longer than the fetch's deadline
            if self.offloader.is_started:
                self.offloader.decode_frames(codec, frames, into, self.shape)
                return
        decode_frames(codec, frames, into, self.shape)

    def _discard(self, position: int) -> None:
        """Drop a buffered block and make sure that no job still writes to its position."""
        self._coded.pop(position, None)
        job = self._jobs.pop(position, None)
        if job is not None and not job.cancel():
            wait((job,))

    def _scatter(
        self, codec: Codec, frames: Sequence[memoryview], runs: Sequence[memoryview]
    ) -> None:
        buffer = np.empty(self.block_bytes, dtype=np.uint8)
        self._decode_frames(codec, frames, buffer.data)
        ends = itertools.accumulate(len(run) for run in runs)
        for run, end in zip(runs, ends, strict=True):
            np.frombuffer(run, dtype=np.uint8)[:] = buffer[end - len(run) : end]

    def finish(self, blocks: int) -> None:
        """See `Destination`. Waits for running decode jobs, since nothing may write afterwards."""
        for position in list(self._jobs):
            self._discard(position)
        self._coded.clear()
        self._inner.finish(blocks)

    def kv(self, blocks: int) -> Array | None:
        """See `Destination`."""
        return self._inner.kv(blocks)

    def views(self, blocks: int) -> list[memoryview]:
        """See `Destination`."""
        return self._inner.views(blocks)


def with_decoding(
    destination: Destination, done: Callable[[int, BlockOutcome], None]
) -> Callable[[int, BlockOutcome], None]:
    """Wrap a `done` callback so that each received block starts decoding."""
    if not isinstance(destination, DecodingDestination):
        return done

    def on_done(position: int, outcome: BlockOutcome) -> None:
        if outcome is RECEIVED:
            destination.start_decoding(position)
        done(position, outcome)

    return on_done


class Choice(enum.Enum):
    """Encoding of one store. `PROBE` compresses in order to measure the benefit."""

    RAW = "raw"
    LOSSLESS = "lossless"
    PROBE = "probe"


@dataclass(slots=True)
class _Rate:
    """Moving average in bytes per second; 0 before the first sample."""

    value: float = 0.0

    def add(self, size: int, seconds: float) -> None:
        if size < _SAMPLE_BYTES_MIN or seconds <= 0:
            return
        sample = size / seconds
        self.value += (sample - self.value) * (_WEIGHT if self.value else 1.0)


@dataclass(slots=True)
class _SizeClass:
    """Measurements for blocks of similar size."""

    store_rate: _Rate = field(default_factory=_Rate)
    fetch_rate: _Rate = field(default_factory=_Rate)
    encoding: _Rate = field(default_factory=_Rate)
    decoding: _Rate = field(default_factory=_Rate)
    ratio: float = 0.0
    use_compression: bool = False
    probed_at: float | None = None

    def has_link_rate(self) -> bool:
        """Whether the link was measured in any direction."""
        return bool(self.store_rate.value or self.fetch_rate.value)

    def gain(self) -> float:
        """Return the ratio of raw to compressed transfer time."""
        decoding = self.decoding.value or 2 * self.encoding.value
        store_rate = self.store_rate.value or self.fetch_rate.value
        raw = 1 / store_rate + 1 / (self.fetch_rate.value or store_rate)
        return raw / (1 / self.encoding.value + 1 / decoding + raw / self.ratio)


class AutoCodec:
    """Decides per block size, from the client's own measurements, whether compression pays off.

    It compares the seconds per byte for a block that is stored once and fetched once:

        raw          1 / store + 1 / fetch
        compressed   1 / encoding + 1 / decoding + (1 / store + 1 / fetch) / ratio

    `store` and `fetch` are the link rates, which can differ widely with shared memory. An
    unmeasured direction is assumed to equal the other. Reads no clock.
    """

    def __init__(self) -> None:
        self._classes: dict[int, _SizeClass] = {}

    def choose(self, block_bytes: int, now_s: float) -> Choice:
        """Choose the encoding for a store of blocks with this raw size."""
        size_class = self._size_class(block_bytes)
        if not size_class.has_link_rate():
            return Choice.RAW  # the first store measures the link
        if size_class.probed_at is None or now_s - size_class.probed_at >= PROBE_S:
            size_class.probed_at = now_s
            return Choice.PROBE
        return Choice.LOSSLESS if size_class.use_compression else Choice.RAW

    def record_sent(self, block_bytes: int, sent_bytes: int, seconds: float) -> None:
        """Record the transfer time of a store."""
        size_class = self._size_class(block_bytes)
        size_class.store_rate.add(sent_bytes, seconds)
        self._decide(size_class)

    def record_fetch(self, block_bytes: int, sent_bytes: int, seconds: float) -> None:
        """Record the transfer time of a fetch."""
        size_class = self._size_class(block_bytes)
        size_class.fetch_rate.add(sent_bytes, seconds)
        self._decide(size_class)

    def record_encoded(
        self, block_bytes: int, raw_bytes: int, coded_bytes: int, seconds: float
    ) -> None:
        """Record the sizes and duration of an encoding."""
        size_class = self._size_class(block_bytes)
        size_class.encoding.add(raw_bytes, seconds)
        if coded_bytes:
            ratio = raw_bytes / coded_bytes
            size_class.ratio += (ratio - size_class.ratio) * (_WEIGHT if size_class.ratio else 1.0)
        self._decide(size_class)

    def record_decoded(self, block_bytes: int, raw_bytes: int, seconds: float) -> None:
        """Record the duration of a decoding."""
        size_class = self._size_class(block_bytes)
        size_class.decoding.add(raw_bytes, seconds)
        self._decide(size_class)

    def _decide(self, size_class: _SizeClass) -> None:
        if not (size_class.has_link_rate() and size_class.encoding.value and size_class.ratio):
            return
        gain = size_class.gain()
        if gain > 1 + MARGIN:
            size_class.use_compression = True
        elif gain < 1 / (1 + MARGIN):
            size_class.use_compression = False

    def _size_class(self, block_bytes: int) -> _SizeClass:
        """Return the class of a size: one per power of two."""
        return self._classes.setdefault(min(block_bytes.bit_length(), _CLASSES_MAX), _SizeClass())


class BlockCodec:
    """Encodes and decodes the blocks of one client. `offload` names the offload engine."""

    def __init__(
        self,
        fingerprint: Fingerprint,
        calibration: Calibration | None,
        threads: int,
        stats: ClientStats,
        offload: str = "software",
    ) -> None:
        self._fingerprint = fingerprint
        self._calibration = calibration
        self._stats = stats
        self._auto = AutoCodec()
        self._offloader = Offloader(offload) or None
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="kvorum-codec")
        self._layout = layout_of(fingerprint)

    def windows(self, indices: Sequence[int]) -> Iterator[Sequence[int]]:
        """Split a store into windows whose encoded bytes fit `CODEC_STORE_BYTES`."""
        block_bytes = 1 if self._layout is None else self._layout.part_bytes
        count = max(limits.CODEC_STORE_BYTES // block_bytes, 1)
        return (indices[start : start + count] for start in range(0, len(indices), count))

    def encode(self, source: Source, policy: CodecPolicy, positions: Sequence[int]) -> Source:
        """Return a source of the blocks at `positions`, encoded by `policy`. Opaque ones stay raw.

        Raises:
            FingerprintError: the codec is lossy and the fingerprint does not name it.
            InvalidArgumentError: `mixed` has no calibration for this model.
        """
        codec = self._choose_codec(policy, positions)
        if codec is Codec.RAW or self._layout is None:
            return source
        shape, heads = FrameShape.of(self._layout), self._precise_heads(codec)
        start = time.perf_counter()
        done = self._pool.map(
            lambda at: encode_block(source, at, codec, shape, heads, self._offloader), positions
        )
        blocks = dict(zip(positions, done, strict=True))
        seconds = time.perf_counter() - start
        raw = len(blocks) * self._layout.part_bytes
        coded = sum(len(frame) for block in blocks.values() for frame in block)
        self._auto.record_encoded(self._layout.part_bytes, raw, coded, seconds)
        self._stats.count_encoded(codec.name, len(blocks), raw, coded, seconds)
        self._count_offloaded()
        return EncodedSource(int(codec), blocks)

    def record_sent(self, sent_bytes: int, seconds: float) -> None:
        """Record the transfer time of a store."""
        if self._layout is not None:
            self._auto.record_sent(self._layout.part_bytes, sent_bytes, seconds)

    def record_fetch(self, sent_bytes: int, seconds: float) -> None:
        """Record the transfer time of a fetch, excluding decoding."""
        if self._layout is not None:
            self._auto.record_fetch(self._layout.part_bytes, sent_bytes, seconds)

    def attach(self, destination: Destination) -> None:
        """Make a destination decode blocks as they arrive."""
        if isinstance(destination, DecodingDestination):
            destination.executor = self._pool
            destination.offloader = self._offloader

    def needs_decoding(self, destination: Destination, blocks: int) -> bool:
        """Return whether any of the first `blocks` blocks is still encoded."""
        return isinstance(destination, DecodingDestination) and bool(destination.coded(blocks))

    def decode(self, destination: Destination, blocks: int) -> list[int]:
        """Decode the first `blocks` blocks; return the positions that failed."""
        if not isinstance(destination, DecodingDestination):
            return []
        positions = destination.coded(blocks)
        if not positions:
            return []
        results = destination.decode(positions, self._pool)
        # Estimated wall time on an otherwise idle pool.
        seconds = sum(result.seconds for result in results) / min(self._threads, len(results))
        good = Counter(result.codec.name for result in results if result.codec is not None)
        raw = destination.block_bytes * good.total()
        self._stats.count_decoded(good, raw, seconds)
        self._count_offloaded()
        if self._layout is not None:
            self._auto.record_decoded(self._layout.part_bytes, raw, seconds)
        return [at for at, result in zip(positions, results, strict=True) if result.codec is None]

    def close(self) -> None:
        """Shut down the threads after their current jobs."""
        self._pool.shutdown(wait=False)
        if self._offloader is not None:
            self._offloader.close()

    def _count_offloaded(self) -> None:
        if self._offloader is not None:
            self._stats.note_offload(self._offloader.counts())

    def _choose_codec(self, policy: CodecPolicy, positions: Sequence[int]) -> Codec:
        if policy is CodecPolicy.AUTO and self._layout is not None and positions:
            choice = self._auto.choose(self._layout.part_bytes, time.monotonic())
            self._stats.count_choice(choice.value)
            return Codec.RAW if choice is Choice.RAW else Codec.LOSSLESS
        policy.check(self._fingerprint)
        return _CODECS.get(policy, Codec.RAW)

    def _precise_heads(self, codec: Codec) -> Sequence[Sequence[int]]:
        if codec is not Codec.MIXED:
            return ()
        if self._calibration is None or self._fingerprint.parts > 1:
            raise InvalidArgumentError(
                "codec 'mixed' requires a calibration and single-part blocks",
                field="settings.calibration",
                limit="a calibration, and a fingerprint of one part",
            )
        self._calibration.check(self._fingerprint)
        return self._calibration.precise_heads
