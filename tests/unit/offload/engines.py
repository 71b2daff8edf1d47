"""Fake engines with one fault each, and helpers that install one as a plug-in."""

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
    """Correct results, with another name and narrower limits."""

    batch_items_max = 4

    def __init__(self) -> None:
        super().__init__(workers=2)
        self.item_calls = 0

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
        self.item_calls += 1
        return super().crc32c_one(data)

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        self.item_calls += 1
        return super().compress_one(algorithm, data)

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        self.item_calls += 1
        super().decompress_one(algorithm, data, into)


class Failing(Stub):
    """Fails compression while `fails` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.fails = True

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        packed = super().compress_one(algorithm, data)
        if self.fails:
            raise UnavailableError("unplugged")
        return packed


class FailingOnLong(Stub):
    """Fails to compress items longer than 1,000 bytes."""

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        if data.nbytes > 1_000:
            raise RuntimeError("too long for me")
        return super().compress_one(algorithm, data)


class Hanging(Stub):
    """Blocks until `unblock` is set; decompression then overwrites its target with garbage."""

    def __init__(self) -> None:
        super().__init__()
        self.unblock = threading.Event()
        self.overwritten = threading.Event()

    def crc32c_one(self, data: memoryview) -> int:
        self.unblock.wait(30)
        return super().crc32c_one(data)

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        self.unblock.wait(30)
        return super().compress_one(algorithm, data)

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        del algorithm, data
        self.unblock.wait(30)
        into[:] = b"\xee" * into.nbytes
        self.overwritten.set()


class HangingInSubmit(Stub):
    """Blocks in the submit call itself."""

    def __init__(self) -> None:
        super().__init__()
        self.unblock = threading.Event()

    def submit_compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[Future[bytes]]:
        self.unblock.wait(30)
        return super().submit_compress(algorithm, views)


class WrongResults(Stub):
    """Returns well-formed but wrong results."""

    def crc32c_one(self, data: memoryview) -> int:
        return super().crc32c_one(data) ^ 1

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        return super().compress_one(algorithm, memoryview(bytes(data.nbytes)))

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        super().decompress_one(algorithm, data, into)
        into[0] ^= 1


class WrongOnLong(Stub):
    """Returns wrong checksums only for items longer than 2,000 bytes."""

    def crc32c_one(self, data: memoryview) -> int:
        value = super().crc32c_one(data)
        return value ^ 1 if data.nbytes > 2_000 else value


class AcceptingMalformedData(Stub):
    """Accepts malformed data."""

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        try:
            super().decompress_one(algorithm, data, into)
        except ChecksumError:
            into[:] = bytes(into.nbytes)


class RejectingValidData(Stub):
    """Rejects all data as malformed."""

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
