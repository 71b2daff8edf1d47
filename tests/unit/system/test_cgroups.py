"""CPU limits are found in each layout of cgroups, and limit threads and polling."""

import math
import os

import pytest

from kvorum.system import cgroups


def quota(directory, quota_us):
    return {f"{directory}/cpu.cfs_quota_us": quota_us, f"{directory}/cpu.cfs_period_us": 100}


@pytest.mark.parametrize(
    ("group", "mount", "files", "limit"),
    [
        ("", "", {}, math.inf),
        ("0::/", "", {"cpu.max": "max 100"}, math.inf),
        ("0::/", "", {"cpu.max": "50 0"}, math.inf),
        ("0::/", "", {"cpu.max": "50 100"}, 0.5),
        (
            "0::/a/b/c",
            "",
            {"a/cpu.max": "250 100", "a/b/cpu.max": "max 100", "a/b/c/cpu.max": "8 1"},
            2.5,
        ),
        ("0::/a", "/ /sys/fs/cgroup/unified rw - cgroup2 none rw", {"unified/a/cpu.max": "3 1"}, 3),
        ("1:cpu:/", "", quota("cpu", -1), math.inf),
        ("2:cpuset:/\n1:cpu,cpuacct:/hidden", "", quota("cpu,cpuacct", 200), 2),
        (
            "1:cpuacct,cpu:/docker/id/inner",
            "/docker/id /sys/fs/cgroup/cpu rw shared:1 - cgroup cgroup rw,cpu,cpuacct",
            quota("cpu", 400) | quota("cpu/inner", 150),
            1.5,
        ),
    ],
)
def test_the_lowest_limit_counts(tmp_path, group, mount, files, limit):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files |= {"proc/self/cgroup": group, "proc/self/mountinfo": f"2 1 0:3 {mount}"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cgroups.cpu_limit(tmp_path) == limit


@pytest.mark.parametrize(
    ("cpus", "limit", "expected"),
    [
        (64, math.inf, (64, 64, True)),
        (1, math.inf, (1, 0, True)),
        (4, 4, (4, 4, True)),
        (64, 4.5, (4, 3, True)),
        (64, 1.5, (1, 0, False)),
        (64, 0.25, (1, 0, False)),
    ],
)
def test_threads_and_polling_stay_within_the_limit(monkeypatch, cpus, limit, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cpus))
    monkeypatch.setattr(cgroups, "cpu_limit", lambda: limit)
    assert (cgroups.usable_cpus(), cgroups.spare_cpus(), cgroups.allows_polling()) == expected
