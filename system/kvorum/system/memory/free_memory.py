"""How much memory this process can allocate before the kernel has to kill a process."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.system import cgroups

_FIELD: Final = re.compile(r"^(\w+):?\s.*?(\d+)( kB)?$", re.MULTILINE)


class FreeMemory(NamedTuple):
    """The memory of the machine or of one cgroup.

    Attributes:
        scope: "machine" or "cgroup".
        available_bytes: what is free, or can be reclaimed or swapped out.
        shared_bytes: what memory files and tmpfs take.
    """

    scope: str
    total_bytes: int
    available_bytes: int
    shared_bytes: int


def free_memory(root: Path = Path("/")) -> Iterator[FreeMemory]:
    """Yield the memory of the machine, if it is known, and of each cgroup that limits this process.

    `root` contains `proc` and `sys`.
    """
    machine = _fields(root / "proc/meminfo")
    if "MemAvailable" in machine:
        # ZFS shrinks its cache on demand, but the kernel counts it as used.
        zfs = _fields(root / "proc/spl/kstat/zfs/arcstats")
        zfs_bytes = max(zfs["size"] - zfs["c_min"], 0)
        available = machine["MemAvailable"] + machine["SwapFree"] + zfs_bytes
        yield FreeMemory("machine", machine["MemTotal"], available, machine["Shmem"])
    for group, limit in cgroups.memory_limited_groups(root):
        # A cgroup's usage includes the page cache, so add up what cannot be reclaimed instead.
        stat = _fields(group / "memory.stat")
        private = stat["total_rss"] or stat["anon"]  # in version 1 or 2
        shared = stat["total_shmem"] or stat["shmem"]
        yield FreeMemory("cgroup", limit, max(limit - private - shared, 0), shared)


def _fields(path: Path) -> Counter[str]:
    """Return the last number of each line, in bytes, by the line's first word."""
    try:
        lines = _FIELD.findall(path.read_text(encoding="ascii", errors="replace"))
    except OSError:
        return Counter()
    return Counter({name: int(number) * (1024 if unit else 1) for name, number, unit in lines})
