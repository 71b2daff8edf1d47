"""Cases about answers: the right ones, at every size, in order, and never beside their target."""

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
    """Data of every size and of different kinds: mixed, constant, and incompressible."""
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
    require(checksums(engine, data) == wanted, "a CRC-32C is wrong, or they are out of order")
    for each, value in zip(data, wanted, strict=True):
        require(checksums(engine, [each]) == [value], f"the CRC-32C of {len(each)} bytes is wrong")


def round_trips(engine: OffloadEngine) -> None:
    """Whatever it compresses it reads again, in one batch and one by one."""
    everything = list(contents())
    sizes = [len(data) for data in everything]
    for algorithm in compressions(engine):
        stored = packed(engine, algorithm, everything)
        require(
            unpacked(engine, algorithm, stored, sizes) == everything,
            f"{algorithm}: a batch came back otherwise",
        )
        for data in everything:
            (one,) = packed(engine, algorithm, [data])
            (back,) = unpacked(engine, algorithm, [one], [len(data)])
            require(back == data, f"{algorithm}: {len(data)} bytes came back otherwise")


def formats_are_public(engine: OffloadEngine) -> None:
    """Software reads what it writes, and it reads what software writes."""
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
    """Cut, extended, empty and foreign data, and targets of another length: ChecksumError."""
    data = sample(20_000)
    for algorithm in compressions(engine):
        (stored,) = packed(engine, algorithm, [data])
        for what, bad, size in (
            ("cut in half", stored[: len(stored) // 2], len(data)),
            ("without its last byte", stored[:-1], len(data)),
            ("with a byte behind it", stored + b"\0", len(data)),
            ("empty", b"", len(data)),
            ("something else", b"\xff" * 200, len(data)),
            ("too long for its target", stored, len(data) - 1),
            ("too short for its target", stored, len(data) + 1),
        ):
            try:
                unpacked(engine, algorithm, [bad], [size])
            except ChecksumError:
                continue
            require(holds=False, otherwise=f"{algorithm}: data {what} was taken for good")


def damaged_data_does_no_harm(engine: OffloadEngine) -> None:
    """A flipped bit is refused, or gives other bytes, which the caller's CRC-32C will catch."""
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
        require(back == data, f"{algorithm}: after damaged data it does not work any more")


def inputs_stay_as_they_are(engine: OffloadEngine) -> None:
    """Bytes, byte arrays and views of either are read, and never written."""
    data = sample(70_000)
    forms: list[Octets] = [data, bytearray(data), memoryview(data), memoryview(bytearray(data))]
    if Algorithm.CRC32C in engine.capabilities.algorithms:
        require(checksums(engine, forms) == [crc32c(data)] * len(forms), "forms of data differ")
    for algorithm in compressions(engine):
        stored = packed(engine, algorithm, forms)
        back = unpacked(engine, algorithm, stored, [len(data)] * len(forms))
        require(back == [data] * len(forms), f"{algorithm}: forms of data differ")
    require(all(bytes(form) == data for form in forms), "it wrote to what it should read")
