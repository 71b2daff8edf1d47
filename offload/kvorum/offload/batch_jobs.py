"""Jobs: one batch of one kind, as the fallback sees it: who does an item, and is the answer right?

A plug-in never gets a caller's target. It may still be writing when its time is over, or after it
said that it was done, so it fills scratch memory, and what is copied from there is what is checked.
"""

from __future__ import annotations

import abc
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Generic, TypeVar

from kvorum.core import checksum
from kvorum.core.errors import ChecksumError, InvalidArgumentError
from kvorum.offload.protocol import Algorithm, Octets, OffloadEngine
from kvorum.offload.software import SoftwareEngine, fill

ResultT = TypeVar("ResultT")


class Job(abc.ABC, Generic[ResultT]):
    """A batch of items.

    Attributes:
        algorithm: what is to be done.
        sizes: bytes of each item, uncompressed.
    """

    algorithm: Algorithm
    sizes: list[int]

    @abc.abstractmethod
    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[ResultT]]:
        """Ask a plug-in for some items."""

    @abc.abstractmethod
    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[ResultT]:
        """Let software do some items.

        Raises:
            KvorumError: an item is at fault, not the engine.
        """

    @abc.abstractmethod
    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> ResultT:
        """Return the answer of a plug-in if it can be right.

        Args:
            item: place of the item.
            result: what the plug-in answered.
            software: what to check with.
            verify: whether to check it to the last byte.

        Raises:
            WrongAnswerError: it is not.
            DoubtfulAnswerError: it is not, or the data is corrupt.
        """


class WrongAnswerError(Exception):
    """A plug-in answered something else than software does."""


class DoubtfulAnswerError(Exception):
    """Either the plug-in is wrong or the data is; software will tell."""


class Checksums(Job[int]):
    """CRC-32C of each view."""

    def __init__(self, views: Sequence[Octets]) -> None:
        self.algorithm = Algorithm.CRC32C
        self.sizes = [memoryview(view).nbytes for view in views]
        self._views = views

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[int]]:
        """Ask a plug-in."""
        return engine.submit_crc32c([self._views[item] for item in items])

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[int]:
        """Do it."""
        return engine.crc32c([self._views[item] for item in items])

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> int:
        """Check that it is a CRC; if told so, that it is this one."""
        if not isinstance(result, int) or not 0 <= result < 1 << 32:
            raise WrongAnswerError("no number of 32 bits")
        if verify and software.crc32c([self._views[item]]) != [result]:
            raise WrongAnswerError("another CRC-32C")
        return int(result)


class Compressions(Job[bytes]):
    """Each view compressed."""

    def __init__(self, algorithm: Algorithm, views: Sequence[Octets]) -> None:
        self.algorithm = algorithm
        self.sizes = [memoryview(view).nbytes for view in views]
        self._views = views

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[bytes]]:
        """Ask a plug-in."""
        return engine.submit_compress(self.algorithm, [self._views[item] for item in items])

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[bytes]:
        """Do it."""
        return engine.compress(self.algorithm, [self._views[item] for item in items])

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> bytes:
        """Check that it is bytes; if told so, that they are this view, compressed."""
        if not isinstance(result, bytes):
            raise WrongAnswerError("no bytes")
        if verify:
            target = memoryview(bytearray(self.sizes[item]))
            try:
                software.decompress(self.algorithm, [result], [target])
            except ChecksumError as error:
                raise WrongAnswerError(str(error)) from error
            if target != memoryview(self._views[item]).cast("B"):
                raise WrongAnswerError("other bytes, compressed")
        return result


class Decompressions(Job[None]):
    """Each target filled.

    Args:
        algorithm: the format of the data.
        data: what is compressed.
        into: one target for each; checked by whoever made this.
        crc32c: of each target once it is filled; None if the caller checks it, or cannot know.
    """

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
                    f"{len(data)} items and {len(others)} of {field}",
                    field=field,
                    limit="one for each",
                )
        if any(target.readonly or not target.c_contiguous for target in into):
            raise InvalidArgumentError(
                "a target is read-only or scattered", field="into", limit="writable, contiguous"
            )
        self.algorithm = algorithm
        self.sizes = [target.nbytes for target in into]
        self._data = data
        self._into = [view.cast("B") if view.nbytes else view for view in into]
        self._crc32c = crc32c
        self._scratch: dict[int, bytearray] = {}

    def submit(self, engine: OffloadEngine, items: Sequence[int]) -> list[Future[None]]:
        """Ask a plug-in, which fills scratch memory."""
        scratch = {item: bytearray(self.sizes[item]) for item in items}
        self._scratch.update(scratch)
        return engine.submit_decompress(
            self.algorithm,
            [self._data[item] for item in items],
            [memoryview(buffer) for buffer in scratch.values()],
        )

    def software(self, engine: SoftwareEngine, items: Sequence[int]) -> list[None]:
        """Do it, and check it."""
        engine.decompress(
            self.algorithm,
            [self._data[item] for item in items],
            [self._into[item] for item in items],
        )
        for item in items:
            if not self._is_right(item):
                raise ChecksumError(
                    f"item {item} of {len(self._data)} has another CRC-32C than announced",
                    field="data",
                )
        return [None] * len(items)

    def take(self, item: int, result: object, software: SoftwareEngine, *, verify: bool) -> None:
        """Copy it, then check the copy: by its CRC-32C if that is known, or if told so."""
        if result is not None:
            raise WrongAnswerError("an answer where none belongs")
        target = self._into[item]
        fill(target, self._scratch.pop(item))
        if not self._is_right(item):
            raise DoubtfulAnswerError("another CRC-32C than announced")
        if verify and self._crc32c is None:
            again = memoryview(bytearray(target.nbytes))
            try:
                software.decompress(self.algorithm, [self._data[item]], [again])
            except ChecksumError as error:
                raise WrongAnswerError("malformed data was taken for good") from error
            if again != target:
                raise WrongAnswerError("other bytes")

    def _is_right(self, item: int) -> bool:
        return self._crc32c is None or checksum.crc32c(self._into[item]) == self._crc32c[item]
