"""SegmentStore: written blocks are readable, dropped ones never return, corrupt ones are misses."""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
from pathlib import Path

import pytest

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import (
    ChecksumError,
    KvorumError,
    OverloadedError,
    TooLargeError,
)
from kvorum.node.tiers.cold.segments import io, writer
from kvorum.node.tiers.cold.segments.removals import read_tombstones
from kvorum.node.tiers.errors import ColdDiskError, ColdSpaceError
from tests.unit.node.tiers.blocks import (
    MIB,
    block,
    crash,
    empty_like,
    open_cold_store,
    payload,
    read_one,
)
from tests.unit.node.tiers.sizes import file_bytes

SHAPES = [
    ((1,),),
    ((1024,),),
    ((4096,),),
    ((65_536, 65_536), (65_537, 1)),
    ((5, 1_500_000, 9),),
    ((10,), (20, 30)),
]


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("sizes", SHAPES, ids=str)
async def test_block_of_any_shape_is_read_back(
    tmp_path: Path, sizes: tuple[tuple[int, ...], ...], is_direct: bool
) -> None:
    opened = await open_cold_store(tmp_path, is_direct=is_direct)
    items = [block(number, sizes) for number in range(5)]
    handles = await opened.store.write(items)
    for handle, (made, parts) in zip(handles, items, strict=True):
        target = empty_like(parts)
        assert isinstance(handle, int)
        await read_one(opened.store, handle, made, target)
        assert target == parts
    await opened.store.close()


@pytest.mark.parametrize("shift", [1, 512])
async def test_memory_that_is_not_aligned_is_copied(tmp_path: Path, shift: int) -> None:
    opened = await open_cold_store(tmp_path)
    made, parts = block(1, ((3_000_001,), (5_000,)))
    moved = [memoryview(bytearray(part.nbytes + shift))[shift:] for part in parts]
    for target, part in zip(moved, parts, strict=True):
        target[:] = part
    [handle] = await opened.store.write([(made, moved)])
    into = [memoryview(bytearray(part.nbytes + shift))[shift:] for part in parts]
    assert isinstance(handle, int)
    await read_one(opened.store, handle, made, into)
    assert into == parts
    await opened.store.close()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("how", ["close", "crash"])
async def test_restart_restores_all_written_blocks(tmp_path: Path, how: str) -> None:
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(100))
    await (opened.store.close() if how == "close" else opened.store.sync())
    if how == "crash":
        crash(opened)
    again = await open_cold_store(tmp_path)
    assert set(again.offered) == set(handles)
    assert again.numbers() == set(range(100))
    assert all(made == block(made.group - 1)[0] for made in again.offered.values())
    for number, handle in enumerate(handles):
        assert await again.read(handle, number) == payload(number * 1_000, 65_536)
    [fresh] = await again.write(100)
    assert fresh not in handles
    await again.store.close()


@pytest.mark.parametrize("how", ["close", "crash"])
async def test_dropped_blocks_are_not_restored(tmp_path: Path, how: str) -> None:
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(40))
    for handle in handles[::2]:
        opened.store.drop(handle)
    if how == "close":
        await opened.store.close()
    else:
        await opened.store.sync()
        crash(opened)
    again = await open_cold_store(tmp_path, refuse=[1])
    assert again.numbers() == set(range(3, 40, 2))
    with pytest.raises(ColdDiskError):
        await again.read(handles[0], 0)
    await again.store.close()
    third = await open_cold_store(tmp_path)
    assert third.numbers() == set(range(3, 40, 2))
    await third.store.close()


async def test_corrupt_tombstone_discards_its_segment(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(10))
    opened.store.drop(handles[3])
    await opened.store.close()
    [path] = tmp_path.glob("*.dead")
    flip(path, 2)
    again = await open_cold_store(tmp_path)
    assert again.numbers() == set()
    await again.store.close()


async def test_failed_tombstone_write_discards_its_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = await open_cold_store(tmp_path, segment_bytes=MIB)
    handles = await opened.write(*range(12))
    await opened.write(*range(12, 20))

    def full(*_: object) -> int:
        raise OSError(28, "full")

    monkeypatch.setattr(os, "write", full)
    opened.store.drop(handles[0])
    await opened.store.sync()
    monkeypatch.undo()
    assert set(handles[1:]) <= set(opened.lost)
    assert opened.store.counters.space_errors == 1
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert 0 not in again.numbers()
    await again.store.close()


async def test_a_flipped_bit_is_found_and_the_record_is_gone(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(4))
    [path] = tmp_path.glob("*.seg")
    flip(path, 4096 + 10_000)
    with pytest.raises(ChecksumError):
        await opened.read(handles[0], 0)
    assert opened.store.counters.corrupt_records == 1
    with pytest.raises(ColdDiskError):
        await opened.read(handles[0], 0)
    assert await opened.read(handles[1], 1) == payload(1_000, 65_536)
    await opened.store.close()
    again = await open_cold_store(tmp_path)
    assert again.numbers() == {1, 2, 3}
    await again.store.close()


@pytest.mark.slow
async def test_no_flipped_bit_of_a_file_is_ever_served(tmp_path: Path) -> None:
    """Method: corrupt each region of a closed file in turn; every successful read is intact."""
    opened = await open_cold_store(tmp_path)
    handles = await opened.write(*range(3), size=9_000)
    await opened.store.close()
    [path] = tmp_path.glob("*.seg")
    whole = path.read_bytes()
    intact_counts = []
    for position in range(0, len(whole), 509):
        path.write_bytes(whole)
        flip(path, position)
        again = await open_cold_store(tmp_path)
        intact = 0
        for handle in again.offered:
            number = handles.index(handle)
            try:
                data = await again.read(handle, number, 9_000)
            except KvorumError:
                continue
            assert data == payload(number * 1_000, 9_000)
            intact += 1
        intact_counts.append(intact)
        await again.store.close()
        for stale in [*tmp_path.glob("*.dead"), *tmp_path.glob("*.seg")]:
            stale.unlink()
    # One flipped bit costs at most its own record, and always does if it is in a payload.
    assert min(intact_counts) == 2
    assert intact_counts.count(2) >= 3 * (9_000 // 509)


async def test_torn_segment_keeps_its_complete_records(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path)
    await opened.write(*range(4), size=9_000)
    crash(opened)
    [path] = tmp_path.glob("*.seg")
    whole = path.read_bytes()
    record = len(whole) // 4
    for length in range(0, len(whole) + 1, 1_111):
        for stale in tmp_path.glob("*.*"):
            stale.unlink()
        path.write_bytes(whole[:length])
        again = await open_cold_store(tmp_path)
        assert again.numbers() == set(range(length // record))
        await again.store.close()


async def test_payload_that_looks_like_a_record_is_never_taken_for_one(tmp_path: Path) -> None:
    """Method: a block whose payload is the file of another store, cut off in the middle of it."""
    inner = await open_cold_store(tmp_path / "inner")
    await inner.write(5)
    await inner.store.close()
    [path] = (tmp_path / "inner").glob("*.seg")
    forged = path.read_bytes()
    opened = await open_cold_store(tmp_path / "outer")
    made, parts = block(1, ((len(forged) + 8_192,),))
    parts[0][: len(forged)] = forged
    answers = await opened.store.write([(made, parts)])
    assert isinstance(answers[0], ChecksumError)  # and none of it is kept
    await opened.write(2)
    crash(opened)
    [path] = (tmp_path / "outer").glob("*.seg")
    again = await open_cold_store(tmp_path / "outer")
    assert again.numbers() == {2}
    await again.store.close()


async def test_bytes_of_a_failed_compaction_are_never_parsed_as_records(tmp_path: Path) -> None:
    """Method: a payload made of records, with a corrupt last frame so that compaction aborts."""
    inner = await open_cold_store(tmp_path / "inner")
    await inner.write(5, size=100)
    await inner.store.close()
    [path] = (tmp_path / "inner").glob("*.seg")
    forged = path.read_bytes()[:4_096] * 600
    opened = await open_cold_store(tmp_path / "outer", segment_bytes=8 * MIB)
    made, parts = block(1, ((len(forged), 4_096),))
    parts[0][: len(forged)] = forged
    sums = frame_checksums(parts[0], (len(forged), 4_096))
    [handle] = await opened.store.write([(made._replace(frame_crc32c=(sums,)), parts)])
    [good, dead] = [(await opened.write(2))[0], (await opened.write(3, size=3_500_000))[0]]
    await opened.store._log.seal()
    opened.store.drop(dead)
    [path] = (tmp_path / "outer").glob("*.seg")
    flip(path, 4_096 + len(forged) + 7)
    await opened.store.compact()
    assert opened.lost == [handle]
    crash(opened)
    again = await open_cold_store(tmp_path / "outer")
    assert set(again.offered) == {good}
    await again.store.close()


async def test_read_with_another_blocks_handle_raises_checksum_error(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path)
    [first, _] = await opened.write(1, 2)
    with pytest.raises(ChecksumError):
        await opened.read(first, 2)
    await opened.store.close()


@pytest.mark.slow
@pytest.mark.smoke
async def test_quota_is_never_exceeded_and_the_oldest_segments_are_dropped(
    tmp_path: Path,
) -> None:
    opened = await open_cold_store(tmp_path, bytes_max=8 * MIB, segment_bytes=MIB)
    handles = []
    for number in range(200):
        handles += await opened.write(number)
        assert file_bytes(tmp_path) <= 8 * MIB
    assert len(opened.lost) > 80
    assert opened.lost == handles[: len(opened.lost)]
    await opened.store.close()
    again = await open_cold_store(tmp_path, bytes_max=4 * MIB, segment_bytes=MIB)
    assert file_bytes(tmp_path) <= 4 * MIB
    await again.store.close()


async def test_compaction_keeps_live_records_and_frees_the_rest(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path, segment_bytes=MIB, compact_bytes_s=1 << 40)
    handles = await opened.write(*range(60))
    live = handles[::4]
    for handle in set(handles) - set(live):
        opened.store.drop(handle)
    while await opened.store.compact():
        pass
    assert opened.lost == []
    assert opened.store.counters.compacted_records > 0
    assert opened.store.catalog.file_bytes < 2.5 * len(live) * 65_536
    for handle in live:
        number = handles.index(handle)
        assert await opened.read(handle, number) == payload(number * 1_000, 65_536)
    opened.store.drop(live[0])
    await opened.store.sync()
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert set(again.offered) == set(live[1:])
    await again.store.close()


async def test_block_dropped_during_compaction_is_not_restored(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path, segment_bytes=MIB, batch_delay_s=0.0)
    handles = await opened.write(*range(15))
    await opened.write(*range(15, 30))
    for handle in handles[1:]:
        opened.store.drop(handle)
    append = opened.store._log.append

    async def drop_meanwhile(jobs: object) -> object:
        opened.store.drop(handles[0])
        return await append(jobs)  # type: ignore[arg-type]

    opened.store._queue._commits._commit = drop_meanwhile  # type: ignore[assignment]
    await opened.store.compact()
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert again.numbers() == set(range(15, 30))
    await again.store.close()


@pytest.mark.parametrize("code", [28, 5])
async def test_write_error_fails_its_batch_and_later_writes_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    opened = await open_cold_store(tmp_path)
    [before] = await opened.write(0)
    real = os.pwritev
    kinds = {28: ColdSpaceError, 5: ColdDiskError}

    def refuse(fd: int, views: list[memoryview], offset: int) -> int:
        if sum(view.nbytes for view in views) > 100_000:
            real(fd, views[:1], offset)
            raise OSError(code, "refused")
        return real(fd, views, offset)

    monkeypatch.setattr(os, "pwritev", refuse)
    answers = await opened.store.write([block(1, ((200_000,),)), block(2, ((10,),))])
    assert [type(one) for one in answers] == [kinds[code]] * 2, answers
    monkeypatch.undo()
    [after] = await opened.write(3)
    counters = opened.store.counters
    assert (counters.space_errors, counters.disk_errors) == ((1, 0) if code == 28 else (0, 1))
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert set(again.offered) == {before, after}
    await again.store.close()


async def test_a_file_that_vanished_is_a_typed_error(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path)
    [handle] = await opened.write(0)
    [path] = tmp_path.glob("*.seg")
    path.unlink()
    with pytest.raises(ColdDiskError):
        await opened.read(handle, 0)
    assert opened.store.counters.disk_errors == 1
    await opened.store.close()


async def test_full_queue_and_oversized_block_raise_typed_errors(
    tmp_path: Path,
) -> None:
    opened = await open_cold_store(tmp_path, queue_bytes_max=200_000)
    answers = await opened.store.write([block(number) for number in range(10)])
    assert {type(one) for one in answers} == {int, OverloadedError}
    [answer] = await opened.store.write([block(1, ((17 * MIB,),))])
    assert isinstance(answer, TooLargeError)
    await opened.store.close()


async def test_the_page_cache_is_bypassed_or_emptied(tmp_path: Path) -> None:
    """Method: ask the kernel which pages of the file it holds."""
    for is_direct in (True, False):
        directory = tmp_path / str(is_direct)
        opened = await open_cold_store(directory, is_direct=is_direct)
        [handle] = await opened.write(0, size=3 * MIB)
        assert await opened.read(handle, 0, 3 * MIB) == payload(0, 3 * MIB)
        [path] = directory.glob("*.seg")
        assert cached_bytes(path) == 0
        await opened.store.close()


def cached_bytes(path: Path) -> int:
    """Bytes of a file in the page cache."""
    size = path.stat().st_size
    pages = (ctypes.c_ubyte * (size // mmap.PAGESIZE))()
    libc = ctypes.CDLL(None, use_errno=True)
    with path.open("r+b") as file, mmap.mmap(file.fileno(), size) as mapped:
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        assert libc.mincore(ctypes.c_void_p(address), ctypes.c_size_t(size), pages) == 0
    return sum(page & 1 for page in pages) * mmap.PAGESIZE


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        [value] = file.read(1)
        file.seek(position)
        file.write(bytes([value ^ 4]))


async def test_segment_is_sealed_when_its_index_reaches_the_limit(tmp_path: Path) -> None:
    opened = await open_cold_store(tmp_path, index_bytes_max=4_096)
    for start in range(0, 40, 10):
        await opened.write(*range(start, start + 10), size=10)
    assert len(list(tmp_path.glob("*.seg"))) == 2
    await opened.store.close()


async def test_compacted_file_is_removed_only_after_the_tombstones_of_its_copies(
    tmp_path, monkeypatch
):
    """Otherwise a power loss could leave the copy of a dropped record without any tombstone."""
    opened = await open_cold_store(tmp_path, segment_bytes=MIB)
    handles = await opened.write(*range(14))
    await opened.write(*range(14, 20))
    for handle in handles[1:]:
        opened.store.drop(handle)
    await opened.store.sync()
    retention, durable = opened.store.retention, []
    append, remove = opened.store._log.append, retention.remove_segment

    async def drop_meanwhile(jobs):
        opened.store.drop(handles[0])
        return await append(jobs)

    def checked_remove(number):
        durable.append(retention.removals.pending is None)
        remove(number)

    opened.store._queue._commits._commit = drop_meanwhile
    monkeypatch.setattr(retention, "remove_segment", checked_remove)
    await opened.store.compact()
    await opened.store.close()
    assert durable == [True]
    assert handles[0] in read_tombstones(retention.disk, 2)


async def test_a_batch_is_verified_while_it_is_written(tmp_path, monkeypatch):
    """Method: the check and the write each wait for the other to start."""
    opened = await open_cold_store(tmp_path)
    both = threading.Barrier(2, timeout=20)

    def after_both(function):
        def call(*arguments):
            both.wait()
            function(*arguments)

        return call

    with monkeypatch.context() as patch:
        patch.setattr(writer, "check_parts", after_both(writer.check_parts))
        patch.setattr(io, "write_all", after_both(io.write_all))
        [handle] = await opened.write(0)
    assert await opened.read(handle, 0) == payload(0, 65_536)
    await opened.store.close()


@pytest.mark.parametrize("fault", ["flipped", "truncated"])
async def test_a_corrupt_block_of_a_batch_is_refused_and_not_restored(tmp_path, fault):
    opened = await open_cold_store(tmp_path)
    items = [block(number) for number in range(3)]
    parts = items[1][1]
    if fault == "flipped":
        parts[0][7] ^= 1
    else:
        parts[0] = parts[0][:4_096]
    first, refused, last = await opened.store.write(items)
    assert isinstance(refused, ChecksumError)
    assert len(opened.store.catalog) == 2
    assert await opened.read(first, 0) == payload(0, 65_536)
    assert await opened.read(last, 2) == payload(2_000, 65_536)
    await opened.store.sync()
    crash(opened)
    again = await open_cold_store(tmp_path)
    assert again.numbers() == {0, 2}
    await again.store.close()


@pytest.mark.parametrize("is_direct", [True, False])
async def test_a_large_batch_is_written_in_bounded_pieces(tmp_path, monkeypatch, is_direct):
    """Goal: no single call is so long that a slow drive seems hung."""
    opened = await open_cold_store(tmp_path, is_direct=is_direct)
    sizes, syncs, write_all = [], [], io.write_all

    def record(fd, views, offset):
        sizes.append(sum(view.nbytes for view in views))
        write_all(fd, views, offset)

    with monkeypatch.context() as patch:
        patch.setattr(writer, "WRITE_BYTES", 150_000)
        patch.setattr(io, "write_all", record)
        patch.setattr(os, "fdatasync", syncs.append)
        handles = await opened.write(*range(6))
    assert sizes == [2 * (65_536 + 4_096)] * 3
    assert len(syncs) == (1 if opened.store.disk.is_direct else 3)
    assert await opened.read(handles[5], 5) == payload(5_000, 65_536)
    await opened.store.close()
