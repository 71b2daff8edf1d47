"""Coder: encodes what is stored by the namespace's policy, and decodes what was fetched.

The work is done block by block in a bounded pool of threads: NumPy and zstd release the GIL. What a
fetch brings is decoded block by block while the next ones are on their way. A
namespace without a codec costs nothing.

Coded sources and destinations: encoded blocks look to the transfer like any others.

A coded source holds the encoded frames of its blocks. A coded destination takes raw blocks straight
to where they belong, and encoded ones to memory of their own, from where each is decoded as soon as
it is there, in other threads than the transfer's. Its memory is bounded by that of the blocks
themselves.

AutoCodec: decides from measurement whether compression pays, for each size of block.

Compressing costs time on the processor and saves time on the link. Both are measured, on the
client's own stores and fetches, and compared for a block that is stored once and read once:

    as it is     1 / store + 1 / fetch
    compressed   1 / encoding + 1 / decoding + (1 / store + 1 / fetch) / ratio

all in seconds for each byte, where `store` and `fetch` are the link in both directions, which may
differ much, as where a node shares its memory; what was not measured yet is taken to be like the
other. The decision turns only where the other way is better by a margin, and
what it rests on is measured again from time to time, because links and processors get busy. Time is
an argument; nothing here reads a clock.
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
from kvorum.client.stats import ClientStats
from kvorum.core import limits
from kvorum.core.checksum import frame_views
from kvorum.core.codec_policy import CodecPolicy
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
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.layout import BlockLayout
from kvorum.core.miss_reason import MissReason
from kvorum.offload import ZstdStep

MARGIN: Final = 0.10
"""By how much the other way has to be better before it is taken."""
PROBE_S: Final = 30.0
"""Seconds after which the way that is not taken is tried again."""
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


class Choice(enum.Enum):
    """What to do with a store."""

    RAW = "raw"
    """Send the bytes as they are."""
    LOSSLESS = "lossless"
    """Compress them."""
    PROBE = "probe"
    """Compress them, to learn what that is worth."""


@dataclass(slots=True)
class _Rate:
    """A moving average of bytes a second; 0 before the first sample."""

    value: float = 0.0

    def add(self, size: int, seconds: float) -> None:
        if size < _SAMPLE_BYTES_MIN or seconds <= 0:
            return
        sample = size / seconds
        self.value += (sample - self.value) * (_WEIGHT if self.value else 1.0)


@dataclass(slots=True)
class _Class:
    """What is known about blocks of about one size."""

    storing: _Rate = field(default_factory=_Rate)
    fetching: _Rate = field(default_factory=_Rate)
    encoding: _Rate = field(default_factory=_Rate)
    decoding: _Rate = field(default_factory=_Rate)
    ratio: float = 0.0
    pays: bool = False
    probed_at: float | None = None

    def is_linked(self) -> bool:
        """Whether the link was measured in any direction."""
        return bool(self.storing.value or self.fetching.value)

    def gain(self) -> float:
        """Return how much longer the bytes take as they are than compressed: 1.0 for the same."""
        decoding = self.decoding.value or 2 * self.encoding.value
        storing = self.storing.value or self.fetching.value
        raw = 1 / storing + 1 / (self.fetching.value or storing)
        return raw / (1 / self.encoding.value + 1 / decoding + raw / self.ratio)


class AutoCodec:
    """The decision of one client, for all sizes of block."""

    def __init__(self) -> None:
        self._classes: dict[int, _Class] = {}

    def choose(self, block_bytes: int, now_s: float) -> Choice:
        """Return what to do with a store of blocks of so many raw bytes."""
        known = self._class(block_bytes)
        if not known.is_linked():
            return Choice.RAW  # a first store, which measures the link
        if known.probed_at is None or now_s - known.probed_at >= PROBE_S:
            known.probed_at = now_s
            return Choice.PROBE
        return Choice.LOSSLESS if known.pays else Choice.RAW

    def sent(self, block_bytes: int, sent_bytes: int, seconds: float) -> None:
        """Take the time that a store's bytes took on the link, coded or not."""
        known = self._class(block_bytes)
        known.storing.add(sent_bytes, seconds)
        self._decide(known)

    def fetched(self, block_bytes: int, sent_bytes: int, seconds: float) -> None:
        """Take the time that a fetch's bytes took on the link, coded or not."""
        known = self._class(block_bytes)
        known.fetching.add(sent_bytes, seconds)
        self._decide(known)

    def encoded(self, block_bytes: int, raw_bytes: int, coded_bytes: int, seconds: float) -> None:
        """Take what encoding came to: sizes, and seconds until it was done."""
        known = self._class(block_bytes)
        known.encoding.add(raw_bytes, seconds)
        if coded_bytes:
            ratio = raw_bytes / coded_bytes
            known.ratio += (ratio - known.ratio) * (_WEIGHT if known.ratio else 1.0)
        self._decide(known)

    def decoded(self, block_bytes: int, raw_bytes: int, seconds: float) -> None:
        """Take how long decoding took."""
        known = self._class(block_bytes)
        known.decoding.add(raw_bytes, seconds)
        self._decide(known)

    def _decide(self, known: _Class) -> None:
        if not (known.is_linked() and known.encoding.value and known.ratio):
            return
        gain = known.gain()
        if gain > 1 + MARGIN:
            known.pays = True
        elif gain < 1 / (1 + MARGIN):
            known.pays = False

    def _class(self, block_bytes: int) -> _Class:
        """Blocks whose sizes have as many bits share what is known; so their number is bounded."""
        return self._classes.setdefault(min(block_bytes.bit_length(), _CLASSES_MAX), _Class())


class Coder:
    """Codecs of one client.

    Args:
        fingerprint: the client's fingerprint.
        calibration: which heads `mixed` keeps precise; None without one.
        threads: threads that encode and decode at once.
        stats: counts.
        offload: name of the engine that does the zstd step.
    """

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
        self._step = ZstdStep(offload)
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="kvorum-codec")
        self._layout = layout_of(fingerprint)

    def windows(self, indices: Sequence[int]) -> Iterator[Sequence[int]]:
        """Cut a store into runs of blocks whose encoded bytes may be held at once."""
        block_bytes = 1 if self._layout is None else self._layout.part_bytes
        count = max(limits.CODEC_STORE_BYTES // block_bytes, 1)
        return (indices[start : start + count] for start in range(0, len(indices), count))

    def encode(self, source: Source, policy: CodecPolicy, positions: Sequence[int]) -> Source:
        """Return the source with its blocks encoded as the namespace asks.

        Opaque blocks have no axes, and stay as they are.

        Args:
            source: the bytes of the blocks.
            policy: what the namespace asks.
            positions: the blocks; no other may be asked of what is returned.

        Raises:
            FingerprintError: the codec is lossy, and the fingerprint doesn't name it.
            InvalidArgumentError: `mixed` has no calibration for this model.
        """
        codec = self._codec(policy, positions)
        if codec is Codec.RAW or self._layout is None:
            return source
        shape, heads = FrameShape.of(self._layout), self._precise_heads(codec)
        start = time.perf_counter()
        step = self._step or None
        done = self._pool.map(
            lambda at: encode_block(source, at, codec, shape, heads, step), positions
        )
        blocks = dict(zip(positions, done, strict=True))
        seconds = time.perf_counter() - start
        raw = len(blocks) * self._layout.part_bytes
        coded = sum(len(frame) for block in blocks.values() for frame in block)
        self._auto.encoded(self._layout.part_bytes, raw, coded, seconds)
        self._stats.count_encoded(codec.name, len(blocks), raw, coded, seconds)
        if step is not None:
            self._stats.note_offload(step.counts())
        return EncodedSource(int(codec), blocks)

    def sent(self, sent_bytes: int, seconds: float) -> None:
        """Take how long the bytes of a store took."""
        if self._layout is not None:
            self._auto.sent(self._layout.part_bytes, sent_bytes, seconds)

    def fetched(self, sent_bytes: int, seconds: float) -> None:
        """Take how long the bytes of a fetch took, without their decoding."""
        if self._layout is not None:
            self._auto.fetched(self._layout.part_bytes, sent_bytes, seconds)

    def attend(self, destination: Destination) -> None:
        """Decode blocks of a fetch as they come, beside the transfer."""
        if isinstance(destination, CodedDestination):
            destination.executor = self._pool

    def is_coded(self, destination: Destination, blocks: int) -> bool:
        """Return whether some of the first blocks of a fetch have to be decoded."""
        return isinstance(destination, CodedDestination) and bool(destination.coded(blocks))

    def decode(self, destination: Destination, blocks: int) -> list[int]:
        """Decode the first blocks of a fetch; return the positions of those that don't decode."""
        if not isinstance(destination, CodedDestination):
            return []
        positions = destination.coded(blocks)
        if not positions:
            return []
        results = destination.decode(positions, self._pool)
        # As long as it takes if there is nothing else to do.
        seconds = sum(result.seconds for result in results) / min(self._threads, len(results))
        good = Counter(result.codec.name for result in results if result.codec is not None)
        raw = destination.block_bytes * good.total()
        self._stats.count_decoded(good, raw, seconds)
        if self._layout is not None:
            self._auto.decoded(self._layout.part_bytes, raw, seconds)
        return [at for at, result in zip(positions, results, strict=True) if result.codec is None]

    def close(self) -> None:
        """End the threads once they are done."""
        self._pool.shutdown(wait=False)
        self._step.close()

    def _codec(self, policy: CodecPolicy, positions: Sequence[int]) -> Codec:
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
                "mixed needs to know which heads matter",
                field="settings.calibration",
                limit="a calibration, and a fingerprint of one part",
            )
        self._calibration.check(self._fingerprint)
        return self._calibration.precise_heads
