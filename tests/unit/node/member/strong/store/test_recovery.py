"""A payload reported as durable survives a process crash or a power loss at any step.

The directory is captured at every call that changes it, in two forms: as a killed process leaves
it, and as a power loss may leave it, where any unsynced granule or file name may or may not have
reached the disk. A store is opened on each.
"""

from __future__ import annotations

import asyncio
import os
import random
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvorum.core.errors import ChecksumError
from kvorum.node.member.strong.payload import GRANULE_BYTES, PayloadId
from kvorum.node.member.strong.store import payload_store as store_module
from kvorum.node.member.strong.store import recovery, segments
from kvorum.node.member.strong.store import recovery as checkpoint
from kvorum.node.member.strong.store import segments as disk
from kvorum.node.member.strong.store.payload_store import PayloadStore
from tests.unit.node.member.strong.payloads import octets, run, staged

CAPACITY = 64 << 20


class DiskState(NamedTuple):
    """A directory's contents, its synced contents, and the payloads reported as durable.

    `names` maps file names to inode numbers, and `files` maps those to bytes.
    """

    names: Mapping[str, int]
    files: Mapping[int, bytes]
    synced_names: Mapping[str, int]
    synced_files: Mapping[int, bytes]
    kept: frozenset[int]
    gone: frozenset[int]


class DiskRecorder:
    """Captures a directory whenever a call is about to change it."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.states: list[DiskState] = []
        self.kept: set[int] = set()
        self.gone: set[int] = set()
        self._lock = threading.Lock()
        self._names: dict[str, int] = {}
        self._files: dict[int, bytes] = {}
        for name in ("pwritev", "posix_fallocate", "truncate", "ftruncate"):
            monkeypatch.setattr(os, name, self._before(getattr(os, name)))
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._syncing(getattr(os, name)))
        for name in ("rename", "replace", "unlink"):
            monkeypatch.setattr(Path, name, self._before(getattr(Path, name)))
        for module in (segments, recovery):
            monkeypatch.setattr(module, "punch_hole", self._before(disk.punch_hole))

    def capture(self) -> None:
        """Capture the directory; the store's threads keep running and capture it too."""
        kept = frozenset(self.kept)  # before reading the files, which may lack later payloads
        names, files = {}, {}
        for path in self.directory.iterdir():
            with suppress(FileNotFoundError), path.open("rb") as file:  # it may be renamed now
                names[path.name] = os.fstat(file.fileno()).st_ino
                files[names[path.name]] = file.read()
        synced = dict(self._names), dict(self._files)
        gone = frozenset(self.gone)  # after reading them: these may be missing too
        self.states.append(DiskState(names, files, *synced, kept - gone, gone))

    def sync_names(self) -> None:
        with self._lock:  # otherwise an older state could replace a newer one
            names = {}
            for path in self.directory.iterdir():
                with suppress(FileNotFoundError):
                    names[path.name] = path.stat().st_ino
            self._names = names

    def _before(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def watched(*args: Any, **kwargs: Any) -> Any:
            self.capture()
            return call(*args, **kwargs)

        return watched

    def _syncing(self, call: Callable[[int], None]) -> Callable[[int], None]:
        def watched(fd: int) -> None:
            self.capture()
            path = Path(f"/proc/self/fd/{fd}").readlink()
            if path == self.directory:
                self.sync_names()
            elif path.parent == self.directory:
                with self._lock:
                    self._files[os.fstat(fd).st_ino] = Path(f"/proc/self/fd/{fd}").read_bytes()
            call(fd)

        return watched


def _after_power_loss(state: DiskState, rng: random.Random) -> dict[str, bytes]:
    """Return the files that a power loss may leave."""
    found = {}
    for name in sorted({*state.names, *state.synced_names}):
        number = rng.choice((state.names, state.synced_names)).get(name)
        if number is None:
            continue
        old = state.synced_files.get(number, b"")
        new = state.files.get(number, old)
        size = max(len(old), len(new)) if rng.random() < 0.5 else len(new)
        data = bytearray()
        for start in range(0, size, GRANULE_BYTES):
            one = rng.choice((old, new))[start : start + GRANULE_BYTES]
            data += one.ljust(min(GRANULE_BYTES, size - start), b"\0")
        found[name] = bytes(data)
    return found


def _data(number: int) -> bytes:
    return octets(100 + 3_000 * (number % 5), number)


async def _check(directory: Path, files: Mapping[str, bytes], state: DiskState) -> None:
    """Check that every durable payload is present, and that every readable one is intact."""
    directory.mkdir()
    for name, data in files.items():
        (directory / name).write_bytes(data)
    store = await PayloadStore.open(directory, CAPACITY)
    found = {}
    for payload_id in list(store.index.ids()):
        number = payload_id.write_id[0]
        try:
            found[number] = bytes((await store.load(payload_id))[1])
        except ChecksumError:
            assert number in state.gone  # the removal may not have reached the index
    assert state.kept <= found.keys()
    assert all(data == _data(number) for number, data in found.items())
    await staged(store, _data(99), 99)
    assert (await store.load(PayloadId(bytes([99]) * 16, 0)))[1] == _data(99)
    await store.close()


def _no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("fsync", "fdatasync"):  # the copies being checked need not be durable
        monkeypatch.setattr(os, name, lambda _: None)


@pytest.mark.smoke
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_durable_payloads_survive_a_crash_or_power_loss_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_GRANULES", 12)
    monkeypatch.setattr(segments, "STEP_GRANULES", 2)
    monkeypatch.setattr(checkpoint, "CHANGES_MIN", 4)
    monkeypatch.setattr(store_module, "CHUNK_BYTES", 5_000)  # so that some are streamed
    directory, rng = tmp_path / "payload", random.Random(seed)

    async def live(recorder: DiskRecorder) -> None:
        async def keep(number: int) -> None:
            await staged(store, _data(number), number)
            recorder.kept.add(number)

        store = await PayloadStore.open(directory, CAPACITY)
        numbers = iter(range(1, 25))
        for count in (1, 3, 2, 4):
            await asyncio.gather(*(keep(next(numbers)) for _ in range(count)))
            gone = rng.sample(sorted(recorder.kept), len(recorder.kept) // 3)
            recorder.kept.difference_update(gone)
            recorder.gone.update(gone)
            await store.remove([PayloadId(bytes([number]) * 16, 0) for number in gone])
        await store.close()
        recorder.capture()

    with monkeypatch.context() as patched:
        recorder = DiskRecorder(directory, patched)
        run(live(recorder))
    assert len(recorder.states) > 50
    _no_sync(monkeypatch)

    async def check() -> None:
        for at, state in enumerate(recorder.states):
            await _check(tmp_path / f"lost-{at}", _after_power_loss(state, rng), state)
            if at % 4 == 0:
                killed = {name: state.files[number] for name, number in state.names.items()}
                await _check(tmp_path / f"killed-{at}", killed, state)

    run(check())


def test_payloads_recovered_at_startup_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed process may leave complete but unsynced payloads, which only recovery can sync."""
    directory = tmp_path / "payload"

    async def before() -> None:
        store = await PayloadStore.open(directory, CAPACITY)
        for number in (1, 2):
            await staged(store, _data(number), number)
        store._segments.close()  # and no checkpoint
        store._pool.shutdown()

    async def start(recorder: DiskRecorder) -> None:
        store = await PayloadStore.open(directory, CAPACITY)
        recorder.kept.update(payload_id.write_id[0] for payload_id in store.index.ids())
        recorder.capture()
        await store.close()

    with monkeypatch.context() as patched:
        _no_sync(patched)
        run(before())
    with monkeypatch.context() as patched:
        recorder = DiskRecorder(directory, patched)
        recorder.sync_names()
        run(start(recorder))
    state = next(each for each in recorder.states if each.kept)
    assert state.kept == {1, 2}
    for seed in range(8):
        files = _after_power_loss(state, random.Random(seed))
        run(_check(tmp_path / str(seed), files, state))


def test_checkpoint_position_stays_before_unindexed_payloads(tmp_path: Path) -> None:
    """A payload that is in flight while the index is written is found at the next startup."""
    log = segments.Segments(tmp_path)
    log.mark_indexed([log.reserve(100)])
    in_flight, done = log.reserve(100), log.reserve(100)
    log.mark_indexed([done])
    assert log.position()[0] == in_flight
    log.mark_indexed([in_flight])
    assert log.position()[0] > done
    log.close()
