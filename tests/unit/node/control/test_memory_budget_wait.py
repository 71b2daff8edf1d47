"""A node waits for the memory of its arena."""

import asyncio

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.control import memory_budget
from kvorum.node.control.memory_budget import wait_for_memory
from kvorum.system.memory.free_memory import free_memory

GIB = 1 << 30
CONFIG = NodeConfig(name="n", memory=463 * GIB)


def meminfo(available_gib, shared_gib=0, swap_gib=0, total_gib=1024):
    sizes = {
        "MemTotal": total_gib,
        "MemAvailable": available_gib,
        "SwapFree": swap_gib,
        "Shmem": shared_gib,
    }
    return {"proc/meminfo": "".join(f"{name}:  {gib << 20} kB\n" for name, gib in sizes.items())}


def cgroup(version, shared_gib):
    """The limit is on the parent, and the page cache fills what is left of it."""
    if version == 1:
        return meminfo(900) | {
            "proc/self/cgroup": "4:memory:/pod/new\n",
            "sys/fs/cgroup/memory/pod/memory.limit_in_bytes": f"{512 * GIB}\n",
            "sys/fs/cgroup/memory/pod/memory.stat": f"rss 0\nshmem 0\ntotal_cache {511 * GIB}\n"
            f"total_rss {GIB}\ntotal_shmem {shared_gib * GIB}\n",
        }
    return meminfo(900) | {
        "proc/self/cgroup": "0::/pod/new\n",
        "sys/fs/cgroup/pod/memory.max": f"{512 * GIB}\n",
        "sys/fs/cgroup/pod/memory.stat": f"anon {GIB}\nfile {511 * GIB}\n"
        f"shmem {shared_gib * GIB}\n",
    }


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("before", "after", "scope"),
    [
        (meminfo(48, 463), meminfo(511), "machine"),
        (cgroup(1, 463), cgroup(1, 0), "cgroup"),
        (cgroup(2, 463), cgroup(2, 0), "cgroup"),
    ],
)
async def test_it_waits_until_the_old_arena_is_free(tmp_path, caplog, before, after, scope):
    write(tmp_path, before)
    waiting = asyncio.create_task(wait_for_memory(CONFIG, tmp_path))
    await asyncio.sleep(0)
    assert not waiting.done()
    assert f"needs 476028 MiB of memory to start, but its {scope} has 49152 MiB" in caplog.text
    assert "a paused client" in caplog.text
    write(tmp_path, after)
    await waiting


async def test_the_wait_ends_with_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_budget, "MEMORY_WAIT_S", 0)
    write(tmp_path, meminfo(48, 1))
    with pytest.raises(UnavailableError, match="49152 MiB available") as raised:
        await wait_for_memory(CONFIG, tmp_path)
    assert "lower the setting" in raised.value.hint


@pytest.mark.parametrize(
    "files",
    [
        {},
        meminfo(500, 463),
        meminfo(400, swap_gib=100),
        meminfo(48) | {"proc/spl/kstat/zfs/arcstats": f"c_min  4  {GIB}\nsize  4  {500 * GIB}\n"},
        meminfo(48, total_gib=64),
    ],
    ids=["unknown", "room for both", "swap", "ZFS cache", "never fits"],
)
async def test_it_does_not_wait_without_need(tmp_path, monkeypatch, caplog, files):
    monkeypatch.setattr(memory_budget, "MEMORY_WAIT_S", 0)
    write(tmp_path, files)
    await wait_for_memory(CONFIG, tmp_path)
    assert not caplog.text


def test_the_kernels_own_files_are_understood():
    machine, *_ = free_memory()
    assert machine.scope == "machine"
    assert machine.total_bytes > GIB // 4
    assert machine.available_bytes > 0
