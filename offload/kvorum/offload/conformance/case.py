"""One case of the suite, and how it ended.

How the cases ask: in batches no larger than an engine takes, into targets with guards.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from kvorum.offload.protocol import COMPRESSIONS, Algorithm, Octets, OffloadEngine

Factory: TypeAlias = Callable[[], OffloadEngine]
ItemT = TypeVar("ItemT")

_GUARD = b"\xa5" * 64


class ConformanceError(AssertionError):
    """An engine does not do what `OffloadEngine` says."""


class Ending(enum.StrEnum):
    """How a case ended."""

    PASSED = "passed"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a case ended for an engine.

    Attributes:
        case: its name.
        ending: how it ended.
        detail: what went wrong; empty if nothing did.
    """

    case: str
    ending: Ending
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Case:
    """One thing that an engine has to do.

    Attributes:
        name: in lower case, with underscores.
        check: asks an engine and compares; raises `ConformanceError`.
    """

    name: str
    check: Callable[[OffloadEngine], None]

    def __str__(self) -> str:
        return self.name

    def run(self, factory: Factory) -> None:
        """Make an engine, check it, and close it.

        Raises:
            ConformanceError: the engine does otherwise.
            Exception: whatever else the engine raises.
        """
        engine = factory()
        try:
            self.check(engine)
        finally:
            engine.close()


def require(holds: bool, otherwise: str) -> None:
    """Raise unless something holds.

    Raises:
        ConformanceError: it does not; `otherwise` says so.
    """
    if not holds:
        raise ConformanceError(otherwise)


def compressions(engine: OffloadEngine) -> list[Algorithm]:
    """Return the formats that an engine announces."""
    return [each for each in COMPRESSIONS if each in engine.capabilities.algorithms]


def batches(engine: OffloadEngine, items: Sequence[ItemT]) -> Iterator[Sequence[ItemT]]:
    """Cut items into batches that an engine takes."""
    step = engine.capabilities.batch_items_max
    for start in range(0, len(items), step):
        yield items[start : start + step]


def checksums(engine: OffloadEngine, views: Sequence[Octets]) -> list[int]:
    """Return the CRC-32C of each view."""
    return [value for batch in batches(engine, views) for value in engine.crc32c(batch)]


def packed(engine: OffloadEngine, algorithm: Algorithm, views: Sequence[Octets]) -> list[bytes]:
    """Return each view compressed."""
    return [
        bytes(each)
        for batch in batches(engine, views)
        for each in engine.compress(algorithm, batch)
    ]


def unpacked(
    engine: OffloadEngine, algorithm: Algorithm, data: Sequence[Octets], sizes: Sequence[int]
) -> list[bytes]:
    """Return the data decompressed; each target has guards on both sides, which must survive."""
    buffers = [bytearray(_GUARD + bytes(size) + _GUARD) for size in sizes]
    targets = [memoryview(buffer)[len(_GUARD) : -len(_GUARD)] for buffer in buffers]
    try:
        for some in batches(engine, range(len(data))):
            engine.decompress(algorithm, [data[at] for at in some], [targets[at] for at in some])
    finally:
        for buffer in buffers:
            is_intact = buffer.startswith(_GUARD) and buffer.endswith(_GUARD)
            require(is_intact, "it wrote outside of its target")
    return [bytes(target) for target in targets]
