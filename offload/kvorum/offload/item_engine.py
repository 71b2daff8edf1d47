"""Base class for engines that process one item per call.

A subclass declares its capabilities and implements the `*_one` methods. The base class adds
batching, futures, limits, cancellation and closing, on a bounded thread pool.
"""

from __future__ import annotations

import abc
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

from kvorum.core.errors import (
    InvalidArgumentError,
    OverloadedError,
    TooLargeError,
    UnavailableError,
    shown,
)
from kvorum.core.validation import check_range
from kvorum.offload.protocol import Algorithm, Capabilities, Octets
from kvorum.system import cgroups

ResultT = TypeVar("ResultT")

WORKERS_MAX: Final = 64
PENDING_ITEMS_MAX: Final = 4_096
_CRC32C_SPREAD_BYTES_MIN: Final = 1 << 20
"""Smallest item worth a thread handoff (20 to 50 µs) for a checksum, which runs at 20 GB/s."""
_COMPRESSION_SPREAD_BYTES_MIN: Final = 32 << 10
"""The same for compression, which runs below 1 GB/s."""


class ItemEngine(abc.ABC):
    """An engine that processes items independently on a thread pool.

    Args:
        workers: threads, started on demand; 0 for one per core, at most 4.
        pending_items_max: items that may be queued or running.

    Raises:
        InvalidArgumentError: an argument is out of range.
    """

    def __init__(self, workers: int = 0, pending_items_max: int = PENDING_ITEMS_MAX) -> None:
        check_range(workers, 0, WORKERS_MAX, "workers")
        if pending_items_max < 1:
            raise InvalidArgumentError(
                f"pending_items_max is {shown(pending_items_max)}",
                field="pending_items_max",
                limit="at least 1",
            )
        self._workers = workers or min(cgroups.usable_cpus(), 4)
        self._pool = ThreadPoolExecutor(self._workers, thread_name_prefix="kvorum-offload")
        self._pending = 0
        self._pending_max = pending_items_max
        self._lock = threading.Lock()
        self._closed = False

    @property
    @abc.abstractmethod
    def capabilities(self) -> Capabilities:
        """The supported algorithms and limits."""

    def crc32c_one(self, data: memoryview) -> int:
        """Return the CRC-32C of `data`; required if declared in `capabilities`."""
        raise NotImplementedError

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        """Return `data` compressed; required for the declared algorithms."""
        raise NotImplementedError

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        """Fill `into` completely; required for the declared algorithms.

        Raises:
            ChecksumError: the data is malformed or has the wrong length.
        """
        raise NotImplementedError

    def crc32c(self, views: Sequence[Octets]) -> list[int]:
        """Return the CRC-32C of each view; see `OffloadEngine`."""
        calls = self._crc32c_calls(views)
        size = sum(memoryview(view).nbytes for view in views)
        return self._run_batch(calls, size, _CRC32C_SPREAD_BYTES_MIN)

    def compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[bytes]:
        """Return each view compressed; see `OffloadEngine`."""
        calls = self._compress_calls(algorithm, views)
        size = sum(memoryview(view).nbytes for view in views)
        return self._run_batch(calls, size, _COMPRESSION_SPREAD_BYTES_MIN)

    def decompress(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> None:
        """Fill each target; see `OffloadEngine`."""
        calls = self._decompress_calls(algorithm, data, into)
        self._run_batch(calls, sum(view.nbytes for view in into), _COMPRESSION_SPREAD_BYTES_MIN)

    def submit_crc32c(self, views: Sequence[Octets]) -> list[Future[int]]:
        """Return a future for each view; see `OffloadEngine`."""
        return self._submit(self._crc32c_calls(views))

    def submit_compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[Future[bytes]]:
        """Return a future for each view; see `OffloadEngine`."""
        return self._submit(self._compress_calls(algorithm, views))

    def submit_decompress(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> list[Future[None]]:
        """Return a future for each target; see `OffloadEngine`."""
        return self._submit(self._decompress_calls(algorithm, data, into))

    def close(self) -> None:
        """Cancel queued items; running ones finish."""
        with self._lock:
            self._closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _crc32c_calls(self, views: Sequence[Octets]) -> list[Callable[[], int]]:
        self.check_batch(Algorithm.CRC32C, len(views))
        octets = [self._octets(view, "views") for view in views]
        return [partial(self.crc32c_one, view) for view in octets]

    def _compress_calls(
        self, algorithm: Algorithm, views: Sequence[Octets]
    ) -> list[Callable[[], bytes]]:
        self.check_batch(algorithm, len(views))
        octets = [self._octets(view, "views") for view in views]
        return [partial(self.compress_one, algorithm, view) for view in octets]

    def _decompress_calls(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> list[Callable[[], None]]:
        self.check_batch(algorithm, len(data))
        if len(data) != len(into):
            raise InvalidArgumentError(
                f"{len(data)} items and {len(into)} targets", field="into", limit="one per item"
            )
        targets = [self._octets(view, "into") for view in into]
        if any(target.readonly for target in targets):
            raise InvalidArgumentError("a target is read-only", field="into", limit="writable")
        sources = [self._octets(item, "data") for item in data]
        return [
            partial(self.decompress_one, algorithm, source, target)
            for source, target in zip(sources, targets, strict=True)
        ]

    def check_batch(self, algorithm: Algorithm, items: int) -> None:
        """Validate a batch against `capabilities`.

        Raises:
            InvalidArgumentError: the algorithm is unsupported.
            TooLargeError: there are too many items.
        """
        capabilities = self.capabilities
        if algorithm not in capabilities.algorithms or not isinstance(algorithm, Algorithm):
            raise InvalidArgumentError(
                f"{capabilities.name} does not support {shown(algorithm)}",
                field="algorithm",
                limit=", ".join(sorted(capabilities.algorithms)),
            )
        if items > capabilities.batch_items_max:
            raise TooLargeError(
                f"the batch has {items} items",
                field="views",
                limit=f"{capabilities.batch_items_max} items",
            )

    def _octets(self, data: Octets, field: str) -> memoryview:
        view = memoryview(data)
        if view.nbytes > self.capabilities.item_bytes_max:
            raise TooLargeError(
                f"an item has {view.nbytes} bytes",
                field=field,
                limit=f"{self.capabilities.item_bytes_max} bytes",
            )
        if not view.c_contiguous:
            raise InvalidArgumentError(
                "an item is not contiguous", field=field, limit="one contiguous buffer"
            )
        return view.cast("B") if view.nbytes else view

    def _run_batch(
        self, calls: list[Callable[[], ResultT]], size: int, spread_bytes_min: int
    ) -> list[ResultT]:
        """Run the calls synchronously, using the pool only if the items are large."""
        if self._closed:
            raise self._closed_error()
        if len(calls) < 2 or self._workers < 2 or size < len(calls) * spread_bytes_min:
            return [call() for call in calls]
        try:
            futures = self._submit(calls)
        except OverloadedError:
            return [call() for call in calls]
        return self._shared(calls, futures)

    @staticmethod
    def _shared(
        calls: list[Callable[[], ResultT]], futures: list[Future[ResultT]]
    ) -> list[ResultT]:
        """Run the calls that the pool has not started, last first, and wait for the rest."""
        results: dict[int, ResultT] = {}
        try:
            for at in reversed(range(len(calls))):
                if futures[at].cancel():  # not started yet
                    results[at] = calls[at]()
            for at, future in enumerate(futures):
                if at not in results:
                    results[at] = future.result()
        except BaseException:
            # Nothing may write into a target after this has returned.
            for future in futures:
                if not future.cancel():
                    future.exception()
            raise
        return [results[at] for at in range(len(calls))]

    def _submit(self, calls: list[Callable[[], ResultT]]) -> list[Future[ResultT]]:
        with self._lock:
            if self._closed:
                raise self._closed_error()
            if self._pending + len(calls) > self._pending_max:
                raise OverloadedError(
                    f"offload queue is full: {self._pending} items pending",
                    field="pending_items_max",
                    limit=f"{self._pending_max} items",
                )
            self._pending += len(calls)
            futures = [self._pool.submit(call) for call in calls]
        for future in futures:
            future.add_done_callback(self._ended)
        return futures

    def _ended(self, _: Future[ResultT]) -> None:
        with self._lock:
            self._pending -= 1

    def _closed_error(self) -> UnavailableError:
        return UnavailableError(f"{self.capabilities.name} is closed")
