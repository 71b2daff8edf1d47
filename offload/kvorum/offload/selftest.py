"""A quick correctness test that an engine must pass before it is used."""

from __future__ import annotations

import hashlib
from contextlib import closing
from typing import Final

from kvorum.core.errors import ChecksumError, UnavailableError
from kvorum.offload.protocol import COMPRESSIONS, Algorithm, Capabilities, OffloadEngine
from kvorum.offload.software import SoftwareEngine

CRC32C_VECTORS: Final = (
    (b"", 0x00000000),
    (b"123456789", 0xE3069283),
    (bytes(32), 0x8A9136AA),
    (b"\xff" * 32, 0x62A8AB43),
    (bytes(range(32)), 0x46DD794E),
    (bytes(range(31, -1, -1)), 0x113FDB5C),
)
"""Data and its CRC-32C; all but the first two are of RFC 3720, appendix B.4."""


def sample(size: int, seed: int = 0) -> bytes:
    """Return `size` deterministic, slightly compressible bytes."""
    noise = hashlib.shake_128(seed.to_bytes(8, "little")).digest(max(size // 2, 1))
    return (noise.hex().encode() + bytes(size))[:size]


_SAMPLES: Final = tuple(sample(size, size) for size in (0, 1, 63, 4_097, 65_536))


def check(engine: OffloadEngine, capabilities: Capabilities) -> None:
    """Compare each declared algorithm with software.

    Raises:
        UnavailableError: a result is wrong.
        Exception: any other error from the engine.
    """
    if Algorithm.CRC32C in capabilities.algorithms:
        _check_crc32c(engine)
    with closing(SoftwareEngine(workers=1)) as software:
        for algorithm in COMPRESSIONS:
            if algorithm in capabilities.algorithms:
                _check_round_trip(engine, algorithm, software)
                _check_refusal(engine, algorithm, software)


def _check_crc32c(engine: OffloadEngine) -> None:
    found = [engine.crc32c([data])[0] for data, _ in CRC32C_VECTORS]
    if found != [value for _, value in CRC32C_VECTORS]:
        raise UnavailableError(f"wrong CRC-32C of the test vectors: {found}")


def _check_round_trip(
    engine: OffloadEngine, algorithm: Algorithm, software: SoftwareEngine
) -> None:
    """Check that the engine and software read each other's output."""
    for writer, reader in ((engine, software), (software, engine)):
        packed = [writer.compress(algorithm, [data])[0] for data in _SAMPLES]
        for data, stored in zip(_SAMPLES, packed, strict=True):
            target = memoryview(bytearray(len(data)))
            reader.decompress(algorithm, [stored], [target])
            if target != data:
                raise UnavailableError(f"{len(data)} bytes changed in a {algorithm} round trip")


def _check_refusal(engine: OffloadEngine, algorithm: Algorithm, software: SoftwareEngine) -> None:
    stored = software.compress(algorithm, _SAMPLES[-1:])[0]
    target = memoryview(bytearray(len(_SAMPLES[-1])))
    try:
        engine.decompress(algorithm, [stored[: len(stored) // 2]], [target])
    except ChecksumError:
        return
    raise UnavailableError(f"a truncated {algorithm} item was accepted")
