"""Arena: bounds, bytes shared between views, sealing, and invalid capacities."""

from __future__ import annotations

import gc
import mmap
import os
from pathlib import Path

import numpy as np
import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.runtime import arena as arena_module
from kvorum.node.runtime.arena import Arena
from kvorum.node.tiers.cold.segments.io import is_aligned
from kvorum.wire.connections import shared_memory
from kvorum.wire.frames.session import ARENA_HEAD_BYTES
from tests.integration.support.settling import eventually

PAGE = 4096
MIB = 1 << 20


def test_views_share_the_bytes_of_the_arena() -> None:
    arena = Arena(2 * PAGE)
    arena.view(PAGE - 2, 4)[:] = b"abcd"
    assert bytes(arena.view(PAGE, 2)) == b"cd"
    assert bytes(arena.view(0, 1)) == b"\0"


@pytest.mark.parametrize(("offset", "size"), [(-1, 1), (0, -1), (0, 2 * PAGE + 1), (2 * PAGE, 1)])
def test_a_view_beyond_the_arena_is_refused(offset: int, size: int) -> None:
    arena = Arena(2 * PAGE)
    with pytest.raises(ValueError, match="exceed the arena"):
        arena.view(offset, size)


def test_arena_start_is_aligned_for_disk_io_and_avoids_slow_copy_offsets() -> None:
    """A copy is slow if the target's page offset is up to 31 bytes greater than the source's."""
    view = Arena(2 * PAGE).view(0, 1)
    begin = np.frombuffer(view, dtype=np.uint8).ctypes.data
    for target in (0, 16, 64):  # pages, arrays of NumPy, tensors of PyTorch
        assert (target - begin) % PAGE not in range(1, 32)
    assert is_aligned(view)


def test_view_of_the_last_byte_is_allowed() -> None:
    arena = Arena(2 * PAGE)
    assert arena.view(2 * PAGE - 1, 1).nbytes == 1
    assert arena.view(2 * PAGE, 0).nbytes == 0


@pytest.mark.parametrize("capacity", [0, -1, 1 << 60])
def test_non_positive_or_excessive_capacity_is_refused(capacity: int) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        Arena(capacity)
    assert caught.value.field == "memory"
    assert caught.value.limit


@pytest.mark.parametrize(
    "advice", [arena_module._MADV_POPULATE_READ, -1], ids=["new", "old kernel"]
)
def test_prefault_makes_the_arena_resident_and_keeps_its_contents(
    monkeypatch: pytest.MonkeyPatch, advice: int
) -> None:
    monkeypatch.setattr(arena_module, "_MADV_POPULATE_READ", advice)
    monkeypatch.setattr(arena_module, "_PREFAULT_STEP_BYTES", 4 * PAGE)
    before = arena_mappings()
    arena = Arena(64 * PAGE)
    [mine] = arena_mappings() - before
    assert resident_kib(mine) == 0
    arena.view(0, 4)[:] = b"abcd"
    arena.seal()
    arena.prefault()
    eventually(lambda: not arena.is_prefaulting)
    assert resident_kib(mine) == 65 * PAGE // 1024, "its pages, and one with the file's head"
    assert bytes(arena.view(0, 4)) == b"abcd"
    arena.close()


def test_prefault_uses_huge_pages_in_every_process_and_keeps_the_contents() -> None:
    """Method: a second arena over the same memory file, as the data process has it.

    A client's mapping needs them too, or its page tables take 1/512 of what it reads.
    """
    before = arena_mappings()
    first = Arena(9 * MIB)
    second = Arena(9 * MIB, os.dup(first.file))
    first.view(3 * MIB, 4)[:] = b"abcd"
    first.seal()
    for arena in (first, second):
        arena.prefault()
        eventually(lambda arena=arena: not arena.is_prefaulting)
    client = shared_memory._map(first.file, ARENA_HEAD_BYTES + 9 * MIB)
    client[::PAGE].tobytes()
    huge_kib = [resident_kib(span, "ShmemPmdMapped") for span in arena_mappings() - before]
    assert bytes(second.view(3 * MIB, 4)) == b"abcd"
    is_supported = arena_module.collapse(first._mapping)
    first.close()
    second.close()
    if not is_supported:
        pytest.skip("the kernel gives no huge pages")
    assert huge_kib == [8 * 1024] * 3


def test_prefault_stops_asking_for_huge_pages_that_it_does_not_get(monkeypatch) -> None:
    attempts = []
    monkeypatch.setattr(arena_module, "collapse", attempts.append)
    monkeypatch.setattr(arena_module, "_PREFAULT_STEP_BYTES", PAGE)
    monkeypatch.setattr(arena_module, "_THREADS_MAX", 1)
    before = arena_mappings()
    arena = Arena(64 * PAGE)
    [mine] = arena_mappings() - before
    arena.prefault()
    eventually(lambda: not arena.is_prefaulting)
    assert (len(attempts), resident_kib(mine)) == (8, 65 * PAGE // 1024)
    arena.close()


def test_arena_is_unmapped_after_the_last_view() -> None:
    """Method: look the mapping up in the process's own map, by its name."""
    before = arena_mappings()
    arena = Arena(64 * PAGE)
    [mine] = arena_mappings() - before
    arena.prefault()
    view = arena.view(0, 1)
    arena.close()
    with pytest.raises(ValueError, match="closed"):
        arena.view(0, 1)
    assert mine in arena_mappings()
    del view
    gc.collect()
    assert mine not in arena_mappings()


def test_sealed_arena_allows_new_mappings_only_for_reading() -> None:
    """Method: a second arena over the same memory file, as the data process has it."""
    arena = Arena(2 * PAGE)
    other = Arena(2 * PAGE, os.dup(arena.file))
    other.view(0, 4)[:] = b"abcd"
    assert bytes(arena.view(0, 4)) == b"abcd"
    assert arena.seal()
    with pytest.raises(PermissionError):
        mmap.mmap(arena.file, 2 * PAGE)
    with pytest.raises(PermissionError):
        os.write(arena.file, b"x")
    with mmap.mmap(arena.file, 2 * PAGE, prot=mmap.PROT_READ) as third:
        other.view(1, 1)[:] = b"B"
        shown = third[ARENA_HEAD_BYTES:][:4]
        assert shown == b"aBcd", "mappings that were there may write on"
    arena.close()
    other.close()


def test_attaching_a_file_of_another_size_is_refused() -> None:
    arena = Arena(PAGE)
    with pytest.raises(InvalidArgumentError) as caught:
        Arena(2 * PAGE, os.dup(arena.file))
    assert caught.value.field == "memory"
    arena.close()
    with pytest.raises(ValueError, match="is closed"):
        _ = arena.file


def arena_mappings() -> set[str]:
    lines = Path(f"/proc/{os.getpid()}/maps").read_text().splitlines()
    return {line.split()[0] for line in lines if "kvorum-arena" in line}


def resident_kib(span: str, kind: str = "Rss") -> int:
    text = Path(f"/proc/{os.getpid()}/smaps").read_text()
    section = text[text.index(span) :].splitlines()
    return int(next(line for line in section if line.startswith(f"{kind}:")).split()[1])
