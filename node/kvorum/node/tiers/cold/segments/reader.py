"""Reads and verifies records. It blocks, and runs in a drive's `IoThreads`.

The blocks of a segment are mostly written together. So records that are adjacent in their file form
a *run*, which takes one system call and one pass of checksums. A single record is a run of one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from kvorum.core.errors import ChecksumError, KvorumError
from kvorum.core.structures.columns import flattened
from kvorum.node.engine.events.base import ReplicaBlock
from kvorum.node.tiers.cold.segments.format import Record, padded, read_header
from kvorum.node.tiers.cold.segments.io import (
    SCRATCH_BYTES,
    RecordLocation,
    SegmentDirectory,
    decode,
    is_aligned,
    read_exactly,
    scratch_buffer,
)
from kvorum.node.tiers.cold.segments.threads import report_progress
from kvorum.node.tiers.parts import check_parts, copy
from kvorum.node.tiers.settings import GRANULE_BYTES

if TYPE_CHECKING:
    from kvorum.offload import Offloader

_RUN_GRANULES_MAX: Final = (16 << 20) // GRANULE_BYTES
"""The slowest usable drive does not seem hung in one such read."""


class ReadRequest(NamedTuple):
    """A record to read: its location, its expected header and one buffer per part.

    A compressed record is decoded, unless that is the form that `expected` describes.

    Attributes:
        header: `expected` in packed form. A header with these bytes need not be parsed.
    """

    place: RecordLocation
    expected: Record
    targets: Sequence[memoryview]
    header: bytes = b""


def read_records(
    disk: SegmentDirectory, wanted: Sequence[ReadRequest], offloader: Offloader | None = None
) -> list[KvorumError | OSError | None]:
    """Read and verify records; return None or an error for each.

    The error is `ChecksumError` for a corrupt or unexpected record, `ColdDiskError` for a truncated
    file, or `OSError`.
    """
    files: dict[int, int] = {}

    def try_read(run: Sequence[ReadRequest]) -> list[KvorumError | OSError | None]:
        number = run[0].place.segment
        try:
            if number not in files:
                files[number] = disk.open(number)
            if len(run) == 1:
                _read_one(files[number], run[0], offloader)
            else:
                _read_run(files[number], run, offloader)
        except (KvorumError, OSError) as error:
            if len(run) == 1:
                return [error]
            # One bad sector must not cost the other records.
            return flattened(try_read([one]) for one in run)
        return [None] * len(run)

    try:
        return flattened(map(try_read, _runs(wanted)))
    finally:
        for fd in files.values():
            disk.release(fd)
            os.close(fd)


def _runs(wanted: Sequence[ReadRequest]) -> Iterator[list[ReadRequest]]:
    """Yield adjacent records together, as far as one read and the scratch buffer hold them."""
    run: list[ReadRequest] = []
    next_place = None
    scratch_bytes = 0
    for one in wanted:
        segment, granule, granules = one.place
        needed_bytes = _scratch_bytes(one)
        is_raw = granules == one.expected.granules
        if run and (
            not is_raw
            or (segment, granule) != next_place
            or granule + granules - run[0].place.granule > _RUN_GRANULES_MAX
            or scratch_bytes + needed_bytes > SCRATCH_BYTES
        ):
            yield run
            run, scratch_bytes = [], 0
        run.append(one)
        scratch_bytes += needed_bytes
        next_place = (segment, granule + granules) if is_raw else None
    if run:
        yield run


def _scratch_bytes(one: ReadRequest) -> int:
    """Return what a record's header and the last granule of each part take."""
    return padded(one.expected.header_bytes) + GRANULE_BYTES * len(one.targets)


def _read_one(fd: int, one: ReadRequest, offloader: Offloader | None) -> None:
    """Blame a record only if it also fails in private memory: a client may write to the arena."""
    try:
        _read_run(fd, [one], offloader)
    except ChecksumError:
        private = [_aligned(target.nbytes) for target in one.targets]
        _read_run(fd, [one._replace(targets=private)], offloader)
        for target, source in zip(one.targets, private, strict=True):
            copy(target, source)


def _read_run(fd: int, run: Sequence[ReadRequest], offloader: Offloader | None) -> None:
    if run[0].place.granules != run[0].expected.granules:
        _read_recoded(fd, run[0], offloader)
    else:
        for one, header in zip(run, _read_raw(fd, run), strict=True):
            if one.header and bytes(header[: len(one.header)]) == one.header:
                continue
            found = read_header(header)
            _check_identity(found, one.expected)
            if found.recoded != one.expected.recoded:  # it saves less than a granule
                _read_recoded(fd, one, offloader)
    targets = flattened(one.targets for one in run)
    check_parts(targets, flattened(one.expected.frames for one in run), offloader)


def _read_raw(fd: int, run: Sequence[ReadRequest]) -> list[memoryview]:
    """Read with one call, and return the headers. Only the last granule of a part is copied."""
    scratch, used = scratch_buffer(), 0
    views: list[memoryview] = []
    headers: list[memoryview] = []
    copies: list[tuple[memoryview, memoryview]] = []
    for _, expected, targets, _ in run:
        header = scratch[used : used + padded(expected.header_bytes)]
        used += header.nbytes
        headers.append(header)
        views.append(header)
        if expected.granules == 1:  # the payload follows the header directly
            copies += zip(targets, [header[at:] for at in expected.offsets], strict=True)
            continue
        for target in targets:
            whole = target.nbytes // GRANULE_BYTES * GRANULE_BYTES if is_aligned(target) else 0
            views.append(target[:whole])
            if whole < target.nbytes:
                size = padded(target.nbytes - whole)
                is_small = size == GRANULE_BYTES and used + size <= SCRATCH_BYTES
                views.append(scratch[used : used + size] if is_small else _aligned(size))
                used += size if is_small else 0
                copies.append((target[whole:], views[-1]))
    read_exactly(fd, views, run[0].place.granule * GRANULE_BYTES)
    for target, source in copies:
        copy(target, source[: target.nbytes])
    return headers


def _read_recoded(fd: int, one: ReadRequest, offloader: Offloader | None) -> None:
    """Read a compressed record with one call, and decode its parts."""
    data = _aligned(one.place.granules * GRANULE_BYTES)
    read_exactly(fd, [data], one.place.granule * GRANULE_BYTES)
    found = read_header(data)
    _check_identity(found, one.expected)
    for target, offset, size in zip(one.targets, found.offsets, found.part_bytes, strict=True):
        decode(data[offset : offset + size], target, offloader)
        report_progress()


def _aligned(size_bytes: int) -> memoryview:
    memory = np.empty(size_bytes + GRANULE_BYTES, np.uint8)
    start = -memory.ctypes.data % GRANULE_BYTES
    return memory[start : start + size_bytes].data


def _check_identity(found: Record, expected: Record) -> None:
    if found.sequence != expected.sequence or _identity(found.block) != _identity(expected.block):
        raise ChecksumError(
            f"record does not match the index: expected sequence {expected.sequence}, found "
            f"{found.sequence}",
            field="cold_dir",
        )


def _identity(block: ReplicaBlock) -> tuple[object, ...]:
    """Return the fields that identify a block's payload; its clock may have changed since."""
    codecs = block.codecs if any(block.codecs) else ()
    frames = (block.frame_sizes, block.frame_crc32c, codecs)
    return (block.namespace, block.fingerprint_digest, block.key, block.group, *frames)
