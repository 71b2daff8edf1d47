"""PayloadStore: a payload reported as durable is intact after any exit of the process."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.core.errors import (
    ArenaFullError,
    ChecksumError,
    InvalidArgumentError,
    OverloadedError,
    TooLargeError,
)
from kvorum.node.member.strong.payload import GRANULE_BYTES, PayloadId
from kvorum.node.member.strong.store import recovery
from kvorum.node.member.strong.store.payload_store import CHUNK_BYTES, PayloadStore
from kvorum.node.member.strong.store.segments import PayloadDiskError
from tests.unit.node.member.strong.payloads import octets, payload_of, run, staged

CAPACITY = 64 << 20


async def opened(path: Path, capacity: int = CAPACITY) -> PayloadStore:
    return await PayloadStore.open(path, capacity)


def segments(path: Path) -> list[Path]:
    return sorted(path.glob("*.seg"))


def taken_bytes(path: Path) -> int:
    """Return the disk space that the payloads take, excluding file headers."""
    return sum(each.stat().st_blocks * 512 - GRANULE_BYTES for each in segments(path))


def test_staged_payload_is_readable_and_survives_a_restart(tmp_path: Path) -> None:
    data = octets(3 * CHUNK_BYTES + 5)

    async def write() -> None:
        store = await opened(tmp_path)
        payload_id = await staged(store, data)
        assert b"".join([bytes(piece) async for piece in store.read_chunks(payload_id)]) == data
        await store.close()

    async def read() -> None:
        store = await opened(tmp_path)
        (payload_id,) = store.index.ids()
        payload, found = await store.load(payload_id)
        assert payload.digest == hashlib.sha256(data).digest()
        assert bytes(found) == data
        assert payload.key == payload_of(data).key
        assert store.used_bytes >= len(data)
        await store.close()

    run(write())
    run(read())


def test_unfinished_payload_leaves_no_data_on_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        await store.write(store.begin(payload_of(octets(100))), memoryview(octets(60)))
        await store.close()  # as a crash leaves it
        assert segments(tmp_path)
        store = await opened(tmp_path)
        assert (len(store), store.used_bytes, segments(tmp_path)) == (0, 0, [])
        incoming = store.begin(payload_of(octets(100)))
        await store.write(incoming, memoryview(octets(60)))
        store.abort(incoming)
        store.abort(incoming)
        await store.close()
        assert (store.used_bytes, segments(tmp_path)) == (0, [])

    run(scenario())


async def _reopened(directory: Path, files: dict[str, bytes]) -> dict[int, bytes]:
    """Open a store on these files; verify and return the payloads that it can read."""
    for path in directory.iterdir():
        path.unlink()
    for name, data in files.items():
        (directory / name).write_bytes(data)
    store = await opened(directory)
    found: dict[int, bytes] = {}
    for payload_id in list(store.index.ids()):
        number = payload_id.write_id[0]
        with contextlib.suppress(ChecksumError):
            payload, read = await store.load(payload_id)
            assert (bytes(read), payload.key) == (octets(100, number), bytes([number]) * 64)
            found[number] = bytes(read)
    await store.close()
    return found


async def _three(directory: Path) -> dict[str, bytes]:
    store = await opened(directory)
    for number in (1, 2, 3):
        await staged(store, octets(100, number), number)
    await store.close()
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def _used(segment: bytes) -> list[int]:
    """Return the offsets of a file's written bytes, and the first few after them."""
    found: list[int] = []
    for start in range(0, len(segment), GRANULE_BYTES):
        size = len(segment[start : start + GRANULE_BYTES].rstrip(b"\0"))
        found += range(start, start + size + 2)
    return found


@pytest.mark.slow
@pytest.mark.smoke
def test_truncated_segment_keeps_the_payloads_before_the_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        files = await _three(tmp_path)
        monkeypatch.setattr(os, "fsync", lambda _: None)
        monkeypatch.setattr(os, "fdatasync", lambda _: None)
        index = files.pop(recovery.NAME)
        (name,) = (name for name in files if name.endswith(".seg"))
        segment = files[name]
        for number, size in enumerate(_used(segment)[::7]):
            files[recovery.NAME] = index if number % 2 else b""
            found = await _reopened(tmp_path, {**files, name: segment[:size]})
            assert len(found) >= max(size // GRANULE_BYTES - 1, 0)

    run(scenario())


def test_flipped_bit_loses_at_most_one_payload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        files = await _three(tmp_path)
        monkeypatch.setattr(os, "fsync", lambda _: None)
        monkeypatch.setattr(os, "fdatasync", lambda _: None)
        index = files.pop(recovery.NAME)
        (name,) = (name for name in files if name.endswith(".seg"))
        offsets = [at for at in _used(files[name]) if at >= GRANULE_BYTES]
        for number, at in enumerate(offsets[::7]):
            files[recovery.NAME] = index if number % 2 else b""
            broken = bytearray(files[name])
            broken[at] ^= 1 << at % 8
            found = await _reopened(tmp_path, {**files, name: bytes(broken)})
            assert len(found) >= 2

    run(scenario())


def test_corrupt_index_is_rebuilt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        files = await _three(tmp_path)
        monkeypatch.setattr(os, "fsync", lambda _: None)
        monkeypatch.setattr(os, "fdatasync", lambda _: None)
        index = files[recovery.NAME]
        for at in (0, 5, 9, 13, 21, 30, len(index) // 2, len(index) - 1):
            broken = bytearray(index)
            broken[at] ^= 4
            for damaged in (bytes(broken), index[:at]):
                found = await _reopened(tmp_path, {**files, recovery.NAME: damaged})
                assert len(found) == 3

    run(scenario())


def test_every_flipped_bit_of_a_payload_raises_checksum_error(tmp_path: Path) -> None:
    data = octets(200)

    async def scenario() -> None:
        store = await opened(tmp_path)
        payload_id = await staged(store, data)
        (path,) = segments(tmp_path)
        whole = path.read_bytes()[: 2 * GRANULE_BYTES]
        end = GRANULE_BYTES + len(whole[GRANULE_BYTES:].rstrip(b"\0"))
        for at in range(GRANULE_BYTES, end):
            with path.open("r+b") as file:
                file.seek(at)
                file.write(bytes([whole[at] ^ 1 << at % 8]))
            with pytest.raises(ChecksumError):
                await store.load(payload_id)
            with pytest.raises(ChecksumError):
                _ = [piece async for piece in store.read_chunks(payload_id)]
            with path.open("r+b") as file:
                file.seek(at)
                file.write(whole[at : at + 1])
        assert bytes((await store.load(payload_id))[1]) == data
        await store.close()

    run(scenario())


def test_full_store_refuses_payloads_until_one_is_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path, 3 * 4_096)
        first = await staged(store, octets(5_000))
        with pytest.raises(ArenaFullError) as refused:
            await staged(store, octets(5_000), 2)
        assert refused.value.field == "payload_max"
        await store.remove([first, first])
        assert (store.used_bytes, store.find(first)) == (0, None)
        await staged(store, octets(5_000), 2)
        await store.close()
        assert taken_bytes(tmp_path) == 2 * GRANULE_BYTES

    run(scenario())


def test_payload_removed_during_a_read_stays_readable_until_the_read_ends(tmp_path: Path) -> None:
    data = octets(3 * CHUNK_BYTES)

    async def scenario() -> None:
        store = await opened(tmp_path)
        payload_id = await staged(store, data)
        await staged(store, octets(100), 2)  # so that the file stays
        pieces = store.read_chunks(payload_id)
        found = bytes(await anext(pieces))
        await store.remove([payload_id])
        assert found + b"".join([bytes(piece) async for piece in pieces]) == data
        await store.close()
        assert taken_bytes(tmp_path) == GRANULE_BYTES

    run(scenario())


def test_directory_in_an_older_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / f"{'0f' * 16}.0").write_bytes(b"KVP1")
    with pytest.raises(PayloadDiskError, match=r"older format"):
        run(opened(tmp_path))


def test_payload_longer_or_shorter_than_announced_is_refused(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        incoming = store.begin(payload_of(octets(100)))
        await store.write(incoming, memoryview(octets(60)))
        with pytest.raises(TooLargeError):
            await store.write(incoming, memoryview(octets(60)))
        with pytest.raises(InvalidArgumentError):
            await store.finish(incoming, bytes(32))
        store.abort(incoming)
        await store.close()

    run(scenario())


@pytest.mark.parametrize("call", ["fdatasync", "pwritev"])
def test_store_refuses_all_writes_after_a_disk_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        kept = await staged(store, octets(100))
        monkeypatch.setattr(os, call, _failing(errno.EIO))
        with pytest.raises(PayloadDiskError):
            await staged(store, octets(100, 2), 2)
        monkeypatch.undo()
        with pytest.raises(PayloadDiskError):  # although the disk works again
            await staged(store, octets(100, 3), 3)
        assert store.find(payload_of(b"ab", 2).id) is None
        assert bytes((await store.load(kept))[1]) == octets(100)
        await store.close()

    run(scenario())


@pytest.mark.parametrize("call", ["fdatasync", "posix_fallocate"])
def test_full_disk_refuses_the_payload_without_failing_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        monkeypatch.setattr(os, call, _failing(errno.ENOSPC))
        incoming = store.begin(payload_of(octets(100)))

        async def stage() -> None:
            await store.write(incoming, memoryview(octets(100)))
            await store.finish(incoming, bytes(32))

        with pytest.raises(ArenaFullError):
            await stage()
        store.abort(incoming)
        monkeypatch.undo()
        assert store.used_bytes == 0
        await staged(store, octets(100))
        await store.close()
        assert taken_bytes(tmp_path) == GRANULE_BYTES

    run(scenario())


def test_concurrent_payloads_share_syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs = []
    fdatasync = os.fdatasync

    def counted(fd: int) -> None:
        syncs.append(fd)
        fdatasync(fd)

    monkeypatch.setattr(os, "fdatasync", counted)

    async def scenario() -> None:
        store = await opened(tmp_path)

        async def whole(number: int) -> None:
            data = octets(100, number)
            incoming = store.begin(payload_of(data, number))
            await store.write(incoming, memoryview(data))
            await store.finish(incoming, hashlib.sha256(data).digest())

        await asyncio.gather(*(whole(n) for n in range(40)))
        assert len(store) == 40
        assert len(syncs) < 20
        await store.close()

    run(scenario())


def test_directory_cannot_be_opened_twice(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        with pytest.raises(PayloadDiskError):
            await opened(tmp_path)
        await store.close()

    run(scenario())


def _failing(number: int) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


def test_successive_waves_of_concurrent_payloads_all_complete(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        for start in range(0, 200, 4):
            await asyncio.gather(
                *(staged(store, octets(50, n), n) for n in range(start, start + 4))
            )
        assert len(store) == 200
        await store.close()

    run(scenario())


def test_payload_is_committed_intact_even_if_its_caller_is_cancelled(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = await opened(tmp_path)
        task = asyncio.create_task(staged(store, octets(100)))
        while not store._group_commit._workers:
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait((task,))
        await store.close()
        assert len(store) == 1
        store = await opened(tmp_path)
        assert bytes((await store.load(PayloadId(bytes([1]) * 16, 0)))[1]) == octets(100)
        await store.close()

    run(scenario())


def test_finish_raises_if_the_segment_file_was_removed(tmp_path: Path) -> None:
    """Method: remove the file that is being written to."""

    async def finish(store: PayloadStore, number: int) -> None:
        data = octets(1_000)
        incoming = store.begin(payload_of(data, number))
        await store.write(incoming, memoryview(data))  # one piece, so it is written at the sync
        async with asyncio.timeout(20):
            await store.finish(incoming, hashlib.sha256(data).digest())

    async def scenario() -> None:
        store = await opened(tmp_path)
        await finish(store, 1)
        used_bytes = store.used_bytes
        for path in segments(tmp_path):
            path.unlink()
        for number in (2, 3):  # the store keeps refusing afterwards
            with pytest.raises(PayloadDiskError):
                await finish(store, number)
        assert store.used_bytes == used_bytes
        await store.close()

    run(scenario())


@pytest.mark.parametrize("size", [100, 2 * CHUNK_BYTES])
def test_running_out_of_descriptors_is_not_a_disk_failure(
    tmp_path: Path, monkeypatch, size
) -> None:
    def exhausted(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario() -> None:
        store = await opened(tmp_path)
        first = await staged(store, octets(10))
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", exhausted)
            with pytest.raises(OverloadedError):
                await staged(store, octets(size))
            await store.remove([first])
        assert store.failure is None
        assert (await store.load(await staged(store, octets(size))))[1] == octets(size)
        await store.close()

    run(scenario())


def test_a_restart_keeps_the_default_capacity(tmp_path: Path, monkeypatch) -> None:
    volume = SimpleNamespace(free=CAPACITY)
    monkeypatch.setattr("shutil.disk_usage", lambda _: volume)
    monkeypatch.setattr("kvorum.node.member.strong.store.payload_store.DISK_RESERVE_BYTES", 0)

    async def scenario() -> None:
        for _ in range(2):
            store = await opened(tmp_path, 0)
            assert store.capacity_bytes == CAPACITY // 2
            await staged(store, octets(CHUNK_BYTES))
            volume.free = CAPACITY - store.used_bytes - store._segments.ballast.size_bytes
            await store.close()

    run(scenario())
