"""Conformance cases for capabilities, limits, threads, cancellation and closing."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TypeVar

from kvorum.core.checksum import crc32c
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    TooLargeError,
    UnavailableError,
)
from kvorum.offload.conformance.case import (
    batches,
    checksums,
    compressions,
    packed,
    require,
    unpacked,
)
from kvorum.offload.futures import unfinished
from kvorum.offload.protocol import (
    COMPRESSIONS,
    INTERFACE_VERSION,
    Algorithm,
    Capabilities,
    Octets,
    OffloadEngine,
)
from kvorum.offload.selftest import sample

ResultT = TypeVar("ResultT")

WAIT_S = 30.0
_THREADS = 4
_ROUNDS = 8
_ITEM_BYTES_TRIED_MAX = 64 << 20


def capabilities_hold(engine: OffloadEngine) -> None:
    """Capabilities have the right type and interface version and do not change."""
    found: object = engine.capabilities
    require(isinstance(found, Capabilities), "capabilities is not a Capabilities")
    require(engine.capabilities == found, "capabilities changed between calls")
    version = engine.capabilities.interface_version
    require(
        version == INTERFACE_VERSION,
        f"interface version mismatch: expected {INTERFACE_VERSION}, got {version}",
    )


def empty_batches_are_nothing(engine: OffloadEngine) -> None:
    """An empty batch returns no results."""
    if Algorithm.CRC32C in engine.capabilities.algorithms:
        require(engine.crc32c([]) == [], "an empty batch returned results")
        require(engine.submit_crc32c([]) == [], "an empty batch returned results")
    for algorithm in compressions(engine):
        require(engine.compress(algorithm, []) == [], "an empty batch returned results")
        engine.decompress(algorithm, [], [])
        require(
            engine.submit_decompress(algorithm, [], []) == [], "an empty batch returned results"
        )


def limits_are_enforced(engine: OffloadEngine) -> None:
    """Exceeding the declared item count or size raises `TooLargeError`."""
    many = [b"a"] * (engine.capabilities.batch_items_max + 1)
    size = engine.capabilities.item_bytes_max + 1
    calls: list[tuple[str, Callable[[], object]]] = []
    for entry_point in _entry_points(engine):
        calls.append(("too many items", partial(entry_point, many)))
        if size <= _ITEM_BYTES_TRIED_MAX + 1:
            calls.append(("an oversized item", partial(entry_point, [bytes(size)])))
    for what, call in calls:
        _expect(TooLargeError, what, call)


def misuse_is_refused(engine: OffloadEngine) -> None:
    """Unsupported algorithms and unusable buffers raise `InvalidArgumentError`."""
    scattered = memoryview(bytes(64))[::2]
    for entry_point in _entry_points(engine):
        _expect(InvalidArgumentError, "a non-contiguous buffer", partial(entry_point, [scattered]))
    for algorithm in COMPRESSIONS:
        if algorithm not in engine.capabilities.algorithms:
            _expect(
                InvalidArgumentError,
                f"unsupported algorithm {algorithm}",
                partial(engine.compress, algorithm, [b"a"]),
            )
    for algorithm in compressions(engine):
        (stored,) = packed(engine, algorithm, [b"abc"])
        for what, targets in (
            ("a read-only target", [memoryview(b"...")]),
            ("fewer targets than items", []),
        ):
            _expect(
                InvalidArgumentError,
                what,
                partial(engine.decompress, algorithm, [stored], targets),
            )


def futures_tell_the_same(engine: OffloadEngine) -> None:
    """Futures complete in time, in item order, and fail independently."""
    data = [sample(size, size) for size in (1, 1_000, 100_000)]
    if Algorithm.CRC32C in engine.capabilities.algorithms:
        submitted = [each for some in batches(engine, data) for each in engine.submit_crc32c(some)]
        require(_results(submitted) == list(map(crc32c, data)), "a future returned a wrong CRC-32C")
    for algorithm in compressions(engine):
        stored = [
            bytes(each)
            for some in batches(engine, data)
            for each in _results(engine.submit_compress(algorithm, some))
        ]
        stored[1] = stored[1][:-3]
        targets = [memoryview(bytearray(len(each))) for each in data]
        futures: list[Future[None]] = []
        for some in batches(engine, range(len(data))):
            futures += engine.submit_decompress(
                algorithm, [stored[at] for at in some], [targets[at] for at in some]
            )
        _settle(futures)
        failed = [future.exception() is not None for future in futures]
        require(failed == [False, True, False], "expected only the malformed item to fail")
        require(targets[0] == data[0] and targets[2] == data[2], "futures produced wrong bytes")


def cancelling_leaves_it_usable(engine: OffloadEngine) -> None:
    """Cancelled futures complete, and later calls succeed."""
    data = sample(1 << 20)
    for algorithm in compressions(engine):
        futures = [
            future
            for some in batches(engine, [data] * 16)
            for future in engine.submit_compress(algorithm, some)
        ]
        for future in futures:
            future.cancel()
        _settle(futures)
        (stored,) = packed(engine, algorithm, [data])
        (back,) = unpacked(engine, algorithm, [stored], [len(data)])
        require(back == data, f"{algorithm}: wrong result after a cancelled batch")


def threads_do_not_mix(engine: OffloadEngine) -> None:
    """Concurrent threads each receive their own results."""
    failures: list[str] = []

    def work(number: int) -> None:
        data = [sample(30_000 + 17 * number, 100 * number + at) for at in range(5)]
        sizes = [len(each) for each in data]
        try:
            for _ in range(_ROUNDS):
                if Algorithm.CRC32C in engine.capabilities.algorithms:
                    require(checksums(engine, data) == list(map(crc32c, data)), "wrong CRC-32C")
                for algorithm in compressions(engine):
                    stored = packed(engine, algorithm, data)
                    back = unpacked(engine, algorithm, stored, sizes)
                    require(back == data, f"{algorithm}: wrong bytes under concurrent use")
        except Exception as error:  # noqa: BLE001  # reported by the main thread
            failures.append(f"{type(error).__name__}: {error}")

    threads = [threading.Thread(target=work, args=(at,), daemon=True) for at in range(_THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    require(not any(thread.is_alive() for thread in threads), f"not done within {WAIT_S:g} s")
    require(not failures, "; ".join(failures[:3]))


def the_end_is_final(engine: OffloadEngine) -> None:
    """`close` is idempotent and completes pending futures; later calls raise `UnavailableError`."""
    waiting: list[Future[bytes]] = []
    for algorithm in compressions(engine):
        for some in batches(engine, [sample(1 << 20)] * 8):
            waiting += engine.submit_compress(algorithm, some)
    engine.close()
    engine.close()
    _settle(waiting)
    for entry_point in _entry_points(engine):
        _expect(UnavailableError, "a call after close", partial(entry_point, [b"a"]))


def overload_is_told(engine: OffloadEngine) -> None:
    """Excess work completes or raises `OverloadedError`, and later calls succeed."""
    data = sample(10_000)
    for algorithm in compressions(engine):
        futures: list[Future[bytes]] = []
        batch = [data] * min(engine.capabilities.batch_items_max, 256)
        for _ in range(40):
            try:
                futures += engine.submit_compress(algorithm, batch)
            except OverloadedError:
                break
        _results(futures)
        (stored,) = packed(engine, algorithm, [data])
        (back,) = unpacked(engine, algorithm, [stored], [len(data)])
        require(back == data, f"{algorithm}: wrong result after overload")


def _entry_points(engine: OffloadEngine) -> list[Callable[[Sequence[Octets]], object]]:
    """Return every call that takes views."""
    calls: list[Callable[[Sequence[Octets]], object]] = []
    if Algorithm.CRC32C in engine.capabilities.algorithms:
        calls += [engine.crc32c, engine.submit_crc32c]
    for algorithm in compressions(engine):
        calls.append(partial(engine.compress, algorithm))
        calls.append(partial(engine.submit_compress, algorithm))
    return calls


def _expect(kind: type[KvorumError], what: str, call: Callable[[], object]) -> None:
    """Require that a call, or one of the futures that it returns, raises `kind`."""
    try:
        answer = call()
        if isinstance(answer, list):
            _results([each for each in answer if isinstance(each, Future)])
    except kind:
        return
    require(holds=False, otherwise=f"{what}: expected {kind.__name__}")


def _settle(futures: Sequence[Future[ResultT]]) -> None:
    left = unfinished(futures, time.monotonic() + WAIT_S)
    require(not left, f"{len(left)} futures are still pending after {WAIT_S:g} s")


def _results(futures: Sequence[Future[ResultT]]) -> list[ResultT]:
    _settle(futures)
    return [future.result() for future in futures]
