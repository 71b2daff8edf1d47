"""Batches of offload work that can run on a plug-in or in software, and checks of their results.

A plug-in never receives the caller's target buffer, because it might keep writing after its
deadline or after reporting completion. It fills scratch memory, and the copy from there is
verified.
"""

from __future__ import annotations

import abc
from collections.abc import Sequence
from concurrent.futures import Future
from typing import ClassVar, Final, Generic, TypeVar

from kvorum.core import checksum
from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.offload.protocol import Algorithm, Octets, OffloadEngine
from kvorum.offload.software import SoftwareEngine, fill

ResultT = TypeVar("ResultT")

OPERATIONS: Final = ("checksum", "compress", "decompress")


class Job(abc.ABC, Generic[ResultT]):
    """A batch of items for one algorithm; `sizes` are their uncompressed sizes."""

    operation: ClassVar[str]
    algorithm: Algorithm
    sizes: list[int]

    @abc.abstractmethod
    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[ResultT]]:
        """Submit some items to a plug-in."""

    @abc.abstractmethod
    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[ResultT]:
        """Process some items in software.

        Raises:
            KvorumError: an item's input is invalid.
        """

    @abc.abstractmethod
    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> ResultT:
        """Validate a plug-in's result; with `verify`, compare it with software's.

        Raises:
            WrongResultError: the result is wrong.
            SuspectResultError: the result is wrong, or the input is corrupt.
        """


class WrongResultError(Exception):
    """A plug-in's result differs from software's."""


class SuspectResultError(Exception):
    """Either the plug-in or its input is wrong; a retry in software decides which."""


class ChecksumJob(Job[int]):
    """Computes the CRC-32C of each view."""

    operation = "checksum"

    def __init__(self, views: Sequence[Octets]) -> None:
        self.algorithm = Algorithm.CRC32C
        self.sizes = [memoryview(view).nbytes for view in views]
        self._views = views

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[int]]:
        """Submit items to a plug-in."""
        return engine.submit_crc32c([self._views[item] for item in items])

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[int]:
        """Process items in software."""
        return engine.crc32c([self._views[item] for item in items])

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> int:
        """Check the result's range and, with `verify`, its value."""
        if not isinstance(result, int) or not 0 <= result < 1 << 32:
            raise WrongResultError("result is not a 32-bit integer")
        if verify and software.crc32c([self._views[item]]) != [result]:
            raise WrongResultError("CRC-32C differs from software's")
        return int(result)


class CompressJob(Job[bytes]):
    """Compresses each view."""

    operation = "compress"

    def __init__(self, algorithm: Algorithm, views: Sequence[Octets]) -> None:
        self.algorithm = algorithm
        self.sizes = [memoryview(view).nbytes for view in views]
        self._views = views

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[bytes]]:
        """Submit items to a plug-in."""
        return engine.submit_compress(self.algorithm, [self._views[item] for item in items])

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[bytes]:
        """Process items in software."""
        return engine.compress(self.algorithm, [self._views[item] for item in items])

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> bytes:
        """Check the result's type and, with `verify`, that it decompresses to the input."""
        if not isinstance(result, bytes):
            raise WrongResultError("result is not bytes")
        if verify:
            target = memoryview(bytearray(self.sizes[item]))
            try:
                software.decompress(self.algorithm, [result], [target])
            except ChecksumError as error:
                raise WrongResultError(str(error)) from error
            if target != memoryview(self._views[item]).cast("B"):
                raise WrongResultError("result does not decompress to the input")
        return result


class DecompressJob(Job[None]):
    """Decompresses each item into its target, and verifies it if `crc32c` is given."""

    operation = "decompress"

    def __init__(
        self,
        algorithm: Algorithm,
        data: Sequence[Octets],
        into: Sequence[memoryview],
        crc32c: Sequence[int] | None,
    ) -> None:
        for field, others in (("into", into), ("crc32c", crc32c)):
            if others is not None and len(others) != len(data):
                raise InvalidArgumentError(
                    f"{field} has {len(others)} entries for {len(data)} items",
                    field=field,
                    limit="one per item",
                )
        if any(target.readonly or not target.c_contiguous for target in into):
            raise InvalidArgumentError(
                "a target is read-only or not contiguous",
                field="into",
                limit="writable, contiguous",
            )
        self.algorithm = algorithm
        self.sizes = [target.nbytes for target in into]
        self._data = data
        self._into = [view.cast("B") if view.nbytes else view for view in into]
        self._crc32c = crc32c
        self._scratch: dict[int, bytearray] = {}

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[None]]:
        """Submit items to a plug-in, with scratch memory as their targets."""
        scratch = {item: bytearray(self.sizes[item]) for item in items}
        self._scratch.update(scratch)
        return engine.submit_decompress(
            self.algorithm,
            [self._data[item] for item in items],
            [memoryview(buffer) for buffer in scratch.values()],
        )

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[None]:
        """Process items in software and verify them."""
        engine.decompress(
            self.algorithm,
            [self._data[item] for item in items],
            [self._into[item] for item in items],
        )
        for item in items:
            if not self._is_right(item):
                raise ChecksumError(
                    f"CRC-32C mismatch in item {item} of {len(self._data)}",
                    field="data",
                )
        return [None] * len(items)

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> None:
        """Copy the result to its target; check its CRC-32C or, with `verify`, its bytes."""
        if result is not None:
            raise WrongResultError("decompression returned a value instead of None")
        target = self._into[item]
        fill(target, self._scratch.pop(item))
        if not self._is_right(item):
            raise SuspectResultError("CRC-32C mismatch after decompression")
        if verify and self._crc32c is None:
            again = memoryview(bytearray(target.nbytes))
            try:
                software.decompress(self.algorithm, [self._data[item]], [again])
            except ChecksumError as error:
                raise WrongResultError("malformed data was accepted") from error
            if again != target:
                raise WrongResultError("decompressed bytes differ from software's")

    def _is_right(self, item: int) -> bool:
        return self._crc32c is None or checksum.crc32c(self._into[item]) == self._crc32c[item]
