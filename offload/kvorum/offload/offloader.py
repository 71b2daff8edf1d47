"""Sends the checksum, compression and decompression work of a node or a client to an engine."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from typing import Final

from kvorum.core import checksum
from kvorum.core.codecs import Codec, FrameShape, decode_frames, encode_frame, zstd
from kvorum.core.errors import ChecksumError
from kvorum.core.pacing.circuit_breaker import BreakerState
from kvorum.offload.batch_jobs import OPERATIONS
from kvorum.offload.factory import choose
from kvorum.offload.fallback import FallbackEngine
from kvorum.offload.protocol import Algorithm
from kvorum.offload.settings import SOFTWARE, OffloadSettings

_LOG: Final = logging.getLogger(__name__)
_USED: Final = frozenset({Algorithm.CRC32C, Algorithm.ZSTD})
_BATCH_FRAMES: Final = 1_024


class Offloader:
    """Runs Kvorum's work on the named engine, and in software if the engine cannot do it.

    All methods are thread-safe and block, the first one for up to `start_s`, so they must not run
    on an event loop. An instance is also a codec `Compressor`. It is falsy for `software`, for
    which callers use their own code.

    Raises:
        InvalidArgumentError: the name is invalid.
    """

    def __init__(self, engine: str) -> None:
        self._settings = OffloadSettings(engine=engine)
        self._lock = threading.Lock()
        self._engine: FallbackEngine | None = None
        self._is_starting = False
        self._closed = threading.Event()

    def __bool__(self) -> bool:
        """Whether an engine other than software is configured."""
        return self._settings.engine != SOFTWARE

    @property
    def is_started(self) -> bool:
        """Whether the engine was accepted or rejected, so that no work waits for its start."""
        return self._engine is not None

    def start(self) -> None:
        """Start the engine in the background, so that a rejection is logged before any work."""
        if not (self._is_starting or self.is_started):
            self._is_starting = True
            threading.Thread(target=self._started, name="kvorum-offload-start", daemon=True).start()

    def is_intact(
        self, data: memoryview, frame_sizes: Sequence[int], checksums: Sequence[int]
    ) -> bool:
        """Return whether the engine finds these checksums; if not, the caller must verify them."""
        engine = self._engine_for(Algorithm.CRC32C)
        if engine is None or sum(frame_sizes) != data.nbytes or len(frame_sizes) != len(checksums):
            return False
        frames = checksum.frame_views(data.toreadonly(), frame_sizes)
        found: list[int] = []
        for begin in range(0, len(frames), _BATCH_FRAMES):
            found += engine.crc32c(frames[begin : begin + _BATCH_FRAMES])
        for frame, actual, expected in zip(frames, found, checksums, strict=True):
            if actual != expected:
                if actual != checksum.crc32c(frame):
                    engine.disable("CRC-32C differs from software's")
                return False
        return True

    def __call__(self, plane: memoryview) -> bytes:
        """Return a plane as one zstd frame, or b"" if the engine does not compress."""
        engine = self._engine_for(Algorithm.ZSTD)
        if engine is None:
            return b""
        (packed,) = engine.compress(Algorithm.ZSTD, [plane.toreadonly()])
        return zstd.single_segment(packed, plane.nbytes)

    def decompress(self, data: memoryview, into: memoryview, crc32c: int) -> None:
        """Fill `into` from one zstd frame whose content has this checksum.

        Raises:
            ChecksumError: the frame is corrupt.
        """
        engine = self._engine_for(Algorithm.ZSTD)
        if engine is None:
            into[:] = zstd.decompress(data, into.nbytes)
            checksum.verify(into, [into.nbytes], [crc32c])
        else:
            zstd.check_size(data, into.nbytes)
            engine.decompress(Algorithm.ZSTD, [data.toreadonly()], [into], [crc32c])

    def encode_verified(self, raw: memoryview, shape: FrameShape) -> bytes:
        """Return a lossless frame that was decoded again, for callers that then discard `raw`."""
        frame = encode_frame(Codec.LOSSLESS, raw, shape, compressor=self)
        engine = self._engine_for(Algorithm.ZSTD)
        if engine is None:
            return frame
        try:
            # Decoding checks the result against the CRC-32C of `raw`, which is in the header.
            scratch = memoryview(bytearray(shape.raw_bytes))
            self.decode_frames(Codec.LOSSLESS, [memoryview(frame)], scratch, shape)
        except ChecksumError:
            engine.disable("compressed data does not decode")
            return encode_frame(Codec.LOSSLESS, raw, shape)
        return frame

    def decode_frames(
        self, codec: Codec, frames: Sequence[memoryview], into: memoryview, shape: FrameShape
    ) -> None:
        """Decode like `kvorum.core.codecs.decode_frames`, with the same errors.

        Every frame carries the CRC-32C of its decoded bytes, so every result is verified.
        """
        engine = self._engine_for(Algorithm.ZSTD)
        if engine is None:
            decode_frames(codec, frames, into, shape)
            return

        def decompress(data: memoryview, size: int) -> memoryview:
            plane = memoryview(bytearray(size))
            engine.decompress(Algorithm.ZSTD, [data.toreadonly()], [plane])
            return plane

        try:
            with zstd.decompressing(decompress):
                decode_frames(codec, frames, into, shape)
        except ChecksumError:
            decode_frames(codec, frames, into, shape)  # raises if the input is corrupt
            engine.disable("decompressed bytes differ from software's")

    def counts(self) -> dict[str, int]:
        """Return the counters.

        `checksum`, `compress`, `decompress`: items that the engine completed. `software`: items
        that software did in its place. `moved`: those among them on which the engine failed or
        timed out. `wrong`: wrong results. `refused`: 1 if the engine was rejected.
        """
        counts = dict.fromkeys((*OPERATIONS, "software", "moved", "wrong", "refused"), 0)
        if (engine := self._engine) is not None:
            stats = engine.stats
            counts |= stats.plugin_items
            counts |= {
                "software": stats.software_items,
                "moved": stats.moved_items,
                "wrong": stats.plugin.wrong,
                "refused": int(_USED.isdisjoint(engine.offloaded)),
            }
        return counts

    def close(self) -> None:
        """Stop the engine, without waiting for its start. Later work runs in software."""
        self._closed.set()
        if self._engine is not None:
            self._engine.close()

    def _engine_for(self, algorithm: Algorithm) -> FallbackEngine | None:
        engine = self._started()
        if engine is None or engine.state is BreakerState.DISTRUSTED:
            return None
        return engine if algorithm in engine.offloaded else None

    def _started(self) -> FallbackEngine | None:
        with self._lock:
            if self._closed.is_set() or not self:
                return None
            if self._engine is None:
                self._engine = engine = choose(self._settings)
                if self._closed.is_set():  # during the start
                    engine.close()
                    return None
                if engine.refusal is None and _USED.isdisjoint(engine.offloaded):
                    _LOG.warning(
                        "offload engine supports neither crc32c nor zstd: engine=%s", engine.name
                    )
            return self._engine


class ZstdStep(Offloader):
    """A codec `Compressor` that compresses on every engine, `software` included."""

    def __call__(self, plane: memoryview) -> bytes:
        """Return a plane as one zstd frame, also with `software`; b"" if the engine is rejected."""
        if self:
            return super().__call__(plane)
        with self._lock:
            self._engine = engine = self._engine or choose(self._settings)
        return engine.compress(Algorithm.ZSTD, [plane])[0]

    def counts(self) -> dict[str, int]:
        """Return `software`, `moved` and `refused`, which is also 1 for an engine without zstd."""
        counts, engine = super().counts(), self._engine
        refused = bool(self) and engine is not None and Algorithm.ZSTD not in engine.offloaded
        return {"software": counts["software"], "moved": counts["moved"], "refused": int(refused)}
