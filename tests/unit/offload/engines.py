"""Engines that misbehave in one way each, and a plug-in made of one."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager

from kvorum.core.errors import ChecksumError, UnavailableError
from kvorum.offload import FallbackEngine, Offloader, OffloadSettings
from kvorum.offload.plugin_thread import PluginThread
from kvorum.offload.protocol import Algorithm, Capabilities, Octets
from kvorum.offload.registry import StartedEngine
from kvorum.offload.software import SoftwareEngine


class Stub(SoftwareEngine):
    """Right answers, under another name and narrower limits."""

    batch_items_max = 4

    def __init__(self) -> None:
        super().__init__(workers=2)
        self.asked = 0

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(
            name="stub",
            version="1",
            algorithms=frozenset(Algorithm),
            batch_items_max=self.batch_items_max,
            item_bytes_max=1 << 20,
        )

    def crc32c_one(self, data: memoryview) -> int:
        self.asked += 1
        return super().crc32c_one(data)

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        self.asked += 1
        return super().compress_one(algorithm, data)

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        self.asked += 1
        super().decompress_one(algorithm, data, into)


class Failing(Stub):
    """Fails while it is told to."""

    def __init__(self) -> None:
        super().__init__()
        self.fails = True

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        packed = super().compress_one(algorithm, data)
        if self.fails:
            raise UnavailableError("unplugged")
        return packed


class FailingOnLong(Stub):
    """Does short items only."""

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        if data.nbytes > 1_000:
            raise RuntimeError("too long for me")
        return super().compress_one(algorithm, data)


class Hanging(Stub):
    """Never answers before it is let go; then it scribbles over its targets."""

    def __init__(self) -> None:
        super().__init__()
        self.let_go = threading.Event()
        self.scribbled = threading.Event()

    def crc32c_one(self, data: memoryview) -> int:
        self.let_go.wait(30)
        return super().crc32c_one(data)

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        self.let_go.wait(30)
        return super().compress_one(algorithm, data)

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        del algorithm, data
        self.let_go.wait(30)
        into[:] = b"\xee" * into.nbytes
        self.scribbled.set()


class HangingAtOnce(Stub):
    """Does not even come back from taking the work."""

    def __init__(self) -> None:
        super().__init__()
        self.let_go = threading.Event()

    def submit_compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[Future[bytes]]:
        self.let_go.wait(30)
        return super().submit_compress(algorithm, views)


class Lying(Stub):
    """Wrong answers that look right."""

    def crc32c_one(self, data: memoryview) -> int:
        return super().crc32c_one(data) ^ 1

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        return super().compress_one(algorithm, memoryview(bytes(data.nbytes)))

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        super().decompress_one(algorithm, data, into)
        into[0] ^= 1


class LyingLater(Stub):
    """Right at first, wrong about items that are longer than the first ones."""

    def crc32c_one(self, data: memoryview) -> int:
        value = super().crc32c_one(data)
        return value ^ 1 if data.nbytes > 2_000 else value


class Trusting(Stub):
    """Takes everything for good."""

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        try:
            super().decompress_one(algorithm, data, into)
        except ChecksumError:
            into[:] = bytes(into.nbytes)


class Fussy(Stub):
    """Calls everything malformed."""

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        del algorithm, data, into
        raise ChecksumError("I don't like it", field="data")


def started(engine: Stub) -> StartedEngine:
    """Return the engine as one that passed its self-test."""
    return StartedEngine(engine, engine.capabilities, PluginThread(engine.capabilities.name))


@contextmanager
def offloading(engine: Stub) -> Iterator[Offloader]:
    """Yield an offloader on the engine, without deadlines or sampled verification."""
    settings = OffloadSettings(engine="stub", deadline_s=30.0, verify_every=0)
    offloader = Offloader("stub")
    offloader._engine = FallbackEngine(settings, started(engine))
    try:
        yield offloader
    finally:
        offloader.close()
