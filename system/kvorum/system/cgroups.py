"""The CPU and memory limits of this process's cgroups, in version 1 or 2.

A CPU limit does not change the affinity. Threads beyond it use up each period's quota early, and
the kernel then stops every process of the container until the next period.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

_ROOT: Final = Path("/")
_POLLING_CPUS_MIN: Final = 2


def memory_limits(root: Path = _ROOT) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its visible ancestors."""
    for _, limit in memory_limited_groups(root):
        yield limit


def memory_limited_groups(root: Path = _ROOT) -> Iterator[tuple[Path, int]]:
    """Yield the directory of each of those cgroups that has a limit, and the limit."""
    for group in _groups("memory", root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with contextlib.suppress(ValueError):  # absent, or "max"
                yield group, int(_read(group / name))


@cache
def cpu_limit(root: Path = _ROOT) -> float:
    """Return the lowest CPU limit of those cgroups, or infinity. It is read only once."""
    limit = math.inf
    for group in _groups("cpu", root):
        version_1 = _read(group / "cpu.cfs_quota_us"), _read(group / "cpu.cfs_period_us")
        with contextlib.suppress(ValueError):  # absent, or "max"
            quota_us, period_us = map(int, _read(group / "cpu.max").split() or version_1)
            if quota_us > 0 and period_us > 0:
                limit = min(limit, quota_us / period_us)
    return limit


def usable_cpus() -> int:
    """Return how many threads can run at once without being throttled; at least 1."""
    return max(int(min(_allowed_cpus(), cpu_limit())), 1)


def spare_cpus() -> int:
    """Return how many threads may be busy beside the event loops.

    The scheduler shares real CPUs fairly, but not a quota, so one CPU of that is left to the loops.
    """
    cpus = usable_cpus()
    return cpus - 1 if cpus == 1 or cpus < _allowed_cpus() else cpus


def allows_polling() -> bool:
    """Whether the CPU limit leaves a CPU for other work while a thread busy-polls."""
    return cpu_limit() >= _POLLING_CPUS_MIN


def _allowed_cpus() -> int:
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _groups(controller: str, root: Path) -> Iterator[Path]:
    """Yield the directories that may limit this process through `controller`."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        for top, mount_point in _mounts(controllers, root):
            own = Path(path).relative_to(top) if Path(path).is_relative_to(top) else Path()
            for group in (own, *own.parents):
                yield root / mount_point.lstrip("/") / group


def _mounts(controllers: str, root: Path) -> list[tuple[str, str]]:
    """Return the top cgroup and the path of a hierarchy's mounts; version 2 names no controller."""
    found = []
    for line in _read(root / "proc/self/mountinfo").splitlines():
        mount, separator, options = line.partition(" - cgroup " if controllers else " - cgroup2 ")
        if separator and (
            not controllers or set(controllers.split(",")) <= set(options.split(","))
        ):
            top, mount_point = mount.split()[3:5]
            found.append((top, mount_point))
    return found or [("/", f"/sys/fs/cgroup/{controllers}")]


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
