"""Conformance cases for the correctness and order of results at every size."""

from __future__ import annotations

import random
from collections.abc import Iterator
from itertools import pairwise

from kvorum.core.checksum import crc32c
from kvorum.core.errors import ChecksumError
from kvorum.offload.conformance.case import checksums, compressions, packed, require, unpacked
from kvorum.offload.protocol import Algorithm, Octets, OffloadEngine
from kvorum.offload.selftest import CRC32C_VECTORS, sample
from kvorum.offload.software import SoftwareEngine

SIZES = (0, 1, 2, 15, 16, 17, 63, 64, 65, 4_095, 4_096, 4_097, 65_535, 65_536, 65_537, 1 << 20)
_DAMAGES = 32


def contents() -> Iterator[bytes]:
    """Yield mixed, constant and incompressible data of various sizes."""
    for size in SIZES:
        yield sample(size, size)
    yield bytes(300_000)
    yield random.Random(5).randbytes(300_000)  # noqa: S311  # the same data each time


def checksums_of_known_data(engine: OffloadEngine) -> None:
    """CRC-32C of the published vectors, and of every size."""
    if Algorithm.CRC32C not in engine.capabilities.algorithms:
        return
    data = [*(data for data, _ in CRC32C_VECTORS), *contents()]
    wanted = [*(value for _, value in CRC32C_VECTORS), *map(crc32c, contents())]
    require(checksums(engine, data) == wanted, "a CRC-32C is wrong or out of order")
    for each, value in zip(data, wanted, strict=True):
        require(checksums(engine, [each]) == [value], f"the CRC-32C of {len(each)} bytes is wrong")


def round_trips(engine: OffloadEngine) -> None:
    """Data survives compression and decompression, batched and singly."""
    everything = list(contents())
    sizes = [len(data) for data in everything]
    for algorithm in compressions(engine):
        stored = packed(engine, algorithm, everything)
        require(
            unpacked(engine, algorithm, stored, sizes) == everything,
            f"{algorithm}: a batch changed in a round trip",
        )
        for data in everything:
            (one,) = packed(engine, algorithm, [data])
            (back,) = unpacked(engine, algorithm, [one], [len(data)])
            require(back == data, f"{algorithm}: {len(data)} bytes changed in a round trip")


def formats_are_public(engine: OffloadEngine) -> None:
    """The engine and software read each other's output."""
    everything = list(contents())
    sizes = [len(data) for data in everything]
    software = SoftwareEngine(workers=1)
    try:
        for algorithm in compressions(engine):
            for writer, reader in pairwise((engine, software, engine)):
                stored = packed(writer, algorithm, everything)
                require(
                    unpacked(reader, algorithm, stored, sizes) == everything,
                    f"{algorithm}: {reader.capabilities.name} does not read "
                    f"what {writer.capabilities.name} wrote",
                )
    finally:
        software.close()


def malformed_data_is_refused(engine: OffloadEngine) -> None:
    """Malformed data and targets of the wrong length raise `ChecksumError`."""
    data = sample(20_000)
    for algorithm in compressions(engine):
        (stored,) = packed(engine, algorithm, [data])
        for what, bad, size in (
            ("cut in half", stored[: len(stored) // 2], len(data)),
            ("without its last byte", stored[:-1], len(data)),
            ("with a trailing byte", stored + b"\0", len(data)),
            ("empty", b"", len(data)),
            ("of another format", b"\xff" * 200, len(data)),
            ("too long for its target", stored, len(data) - 1),
            ("too short for its target", stored, len(data) + 1),
        ):
            try:
                unpacked(engine, algorithm, [bad], [size])
            except ChecksumError:
                continue
            require(holds=False, otherwise=f"{algorithm}: data {what} was accepted")


def damaged_data_does_no_harm(engine: OffloadEngine) -> None:
    """A flipped bit is rejected or gives wrong bytes, and leaves the engine usable."""
    data = sample(20_000)
    dice = random.Random(7)  # noqa: S311  # the same damage each time
    for algorithm in compressions(engine):
        (stored,) = packed(engine, algorithm, [data])
        for _ in range(_DAMAGES):
            bad = bytearray(stored)
            bad[dice.randrange(len(bad))] ^= 1 << dice.randrange(8)
            try:
                unpacked(engine, algorithm, [bytes(bad)], [len(data)])
            except ChecksumError:
                continue
        (back,) = unpacked(engine, algorithm, [stored], [len(data)])
        require(back == data, f"{algorithm}: wrong result after corrupt input")


def inputs_stay_as_they_are(engine: OffloadEngine) -> None:
    """Bytes, bytearrays and memoryviews are accepted and not modified."""
    data = sample(70_000)
    forms: list[Octets] = [data, bytearray(data), memoryview(data), memoryview(bytearray(data))]
    if Algorithm.CRC32C in engine.capabilities.algorithms:
        require(
            checksums(engine, forms) == [crc32c(data)] * len(forms),
            "the result depends on the buffer type",
        )
    for algorithm in compressions(engine):
        stored = packed(engine, algorithm, forms)
        back = unpacked(engine, algorithm, stored, [len(data)] * len(forms))
        require(back == [data] * len(forms), f"{algorithm}: the result depends on the buffer type")
    require(all(bytes(form) == data for form in forms), "the engine modified its input")
