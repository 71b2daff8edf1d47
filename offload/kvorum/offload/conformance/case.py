"""Conformance cases, their results, and the batched engine calls that cases share."""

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
    """An engine violates the `OffloadEngine` contract."""


class CaseOutcome(enum.StrEnum):
    """Whether a case passed."""

    PASSED = "passed"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one case; `detail` describes a failure."""

    case: str
    ending: CaseOutcome
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Case:
    """One requirement; `check` raises `ConformanceError` if an engine does not meet it."""

    name: str
    check: Callable[[OffloadEngine], None]

    def __str__(self) -> str:
        return self.name

    def run(self, factory: Factory) -> None:
        """Create an engine, check it and close it.

        Raises:
            ConformanceError: the check failed.
            Exception: any other error from the engine.
        """
        engine = factory()
        try:
            self.check(engine)
        finally:
            engine.close()


def require(holds: bool, otherwise: str) -> None:
    """Raise `ConformanceError(otherwise)` unless `holds`."""
    if not holds:
        raise ConformanceError(otherwise)


def compressions(engine: OffloadEngine) -> list[Algorithm]:
    """Return the compression formats that an engine supports."""
    return [each for each in COMPRESSIONS if each in engine.capabilities.algorithms]


def batches(engine: OffloadEngine, items: Sequence[ItemT]) -> Iterator[Sequence[ItemT]]:
    """Split items into batches within the engine's limit."""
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
    """Decompress into targets surrounded by guard bytes, and check that those are intact."""
    buffers = [bytearray(_GUARD + bytes(size) + _GUARD) for size in sizes]
    targets = [memoryview(buffer)[len(_GUARD) : -len(_GUARD)] for buffer in buffers]
    try:
        for some in batches(engine, range(len(data))):
            engine.decompress(algorithm, [data[at] for at in some], [targets[at] for at in some])
    finally:
        for buffer in buffers:
            is_intact = buffer.startswith(_GUARD) and buffer.endswith(_GUARD)
            require(is_intact, "the engine wrote outside its target")
    return [bytes(target) for target in targets]
