"""ItemEngine: a base for engines that work item by item; a bounded pool makes batches of it.

A subclass says what it can do and how one item is done. Batches, futures, limits, cancellation and
the end come from here, and are the same for every engine built on it.
"""

from __future__ import annotations

import abc
import os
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
from kvorum.offload.protocol import Algorithm, Capabilities, Octets

ResultT = TypeVar("ResultT")

WORKERS_MAX: Final = 64
PENDING_ITEMS_MAX: Final = 4_096
_CRC32C_SPREAD_BYTES_MIN: Final = 1 << 20
"""Bytes of an item from which on a second thread gains more than the hand-over to it costs, some
20 to 50 µs: a checksum runs at 20 GB/s, ..."""
_COMPRESSION_SPREAD_BYTES_MIN: Final = 32 << 10
"""... compression at less than 1 GB/s."""


class ItemEngine(abc.ABC):
    """An engine that does one item at a time, on as many threads as it is given.

    Args:
        workers: threads; 0 for one a core, 4 at most. A thread starts when there is work for it.
        pending_items_max: items that may wait or run at once.

    Raises:
        InvalidArgumentError: an argument is out of its range.
    """

    def __init__(self, workers: int = 0, pending_items_max: int = PENDING_ITEMS_MAX) -> None:
        if not 0 <= workers <= WORKERS_MAX:
            raise InvalidArgumentError(
                f"workers is {shown(workers)}", field="workers", limit=f"0 to {WORKERS_MAX}"
            )
        if pending_items_max < 1:
            raise InvalidArgumentError(
                f"pending_items_max is {shown(pending_items_max)}",
                field="pending_items_max",
                limit="1 at least",
            )
        self._workers = workers or min(os.cpu_count() or 1, 4)
        self._pool = ThreadPoolExecutor(self._workers, thread_name_prefix="kvorum-offload")
        self._pending = 0
        self._pending_max = pending_items_max
        self._lock = threading.Lock()
        self._closed = False

    @property
    @abc.abstractmethod
    def capabilities(self) -> Capabilities:
        """What it does."""

    def crc32c_one(self, data: memoryview) -> int:
        """Return the CRC-32C of `data`; called only if it is announced."""
        raise NotImplementedError

    def compress_one(self, algorithm: Algorithm, data: memoryview) -> bytes:
        """Return `data` compressed; called only for what is announced."""
        raise NotImplementedError

    def decompress_one(self, algorithm: Algorithm, data: memoryview, into: memoryview) -> None:
        """Fill `into` to its last byte; called only for what is announced.

        Raises:
            ChecksumError: the data is malformed or of another length.
        """
        raise NotImplementedError

    def crc32c(self, views: Sequence[Octets]) -> list[int]:
        """Return the CRC-32C of each view; see `OffloadEngine`."""
        calls = self._crc32c_calls(views)
        size = sum(memoryview(view).nbytes for view in views)
        return self._now(calls, size, _CRC32C_SPREAD_BYTES_MIN)

    def compress(self, algorithm: Algorithm, views: Sequence[Octets]) -> list[bytes]:
        """Return each view compressed; see `OffloadEngine`."""
        calls = self._compress_calls(algorithm, views)
        size = sum(memoryview(view).nbytes for view in views)
        return self._now(calls, size, _COMPRESSION_SPREAD_BYTES_MIN)

    def decompress(
        self, algorithm: Algorithm, data: Sequence[Octets], into: Sequence[memoryview]
    ) -> None:
        """Fill each target; see `OffloadEngine`."""
        calls = self._decompress_calls(algorithm, data, into)
        self._now(calls, sum(view.nbytes for view in into), _COMPRESSION_SPREAD_BYTES_MIN)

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
        """Cancel what waits, and let the threads end when they have done what they do."""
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
                f"{len(data)} items and {len(into)} targets", field="into", limit="one for each"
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
        """Check that a batch of so many items may be asked for.

        Raises:
            InvalidArgumentError: the algorithm is not announced.
            TooLargeError: there are too many items.
        """
        capabilities = self.capabilities
        if algorithm not in capabilities.algorithms or not isinstance(algorithm, Algorithm):
            raise InvalidArgumentError(
                f"{capabilities.name} does not do {shown(algorithm)}",
                field="algorithm",
                limit=", ".join(sorted(capabilities.algorithms)),
            )
        if items > capabilities.batch_items_max:
            raise TooLargeError(
                f"{items} items", field="views", limit=f"{capabilities.batch_items_max} items"
            )

    def _octets(self, data: Octets, field: str) -> memoryview:
        view = memoryview(data)
        if view.nbytes > self.capabilities.item_bytes_max:
            raise TooLargeError(
                f"an item of {view.nbytes} bytes",
                field=field,
                limit=f"{self.capabilities.item_bytes_max} bytes",
            )
        if not view.c_contiguous:
            raise InvalidArgumentError(
                "an item is scattered in memory", field=field, limit="one contiguous buffer"
            )
        return view.cast("B") if view.nbytes else view

    def _now(
        self, calls: list[Callable[[], ResultT]], size: int, spread_bytes_min: int
    ) -> list[ResultT]:
        """Return every result; the caller's thread works too, alone if items are small."""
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
        """Do, from the end, what the pool has not begun yet, and wait for the rest."""
        results: dict[int, ResultT] = {}
        try:
            for at in reversed(range(len(calls))):
                if futures[at].cancel():  # nobody has begun it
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
                    f"{self._pending} items wait already",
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
