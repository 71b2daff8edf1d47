"""The memory policy of an arena."""

import ctypes
from pathlib import Path

import pytest

from kvorum.node.runtime.arena import Arena
from kvorum.system.memory import numa

POLICIES = Path("/proc/self/numa_maps")


@pytest.mark.skipif(not POLICIES.exists(), reason="the kernel has no NUMA support")
def test_an_arena_is_interleaved():
    arena = Arena(4 << 20)
    address = ctypes.addressof(arena._mapping.obj)
    policies = dict(line.split()[:2] for line in POLICIES.read_text().splitlines())
    arena.close()
    assert policies[f"{address:x}"].startswith("interleave:")


def test_nodes_without_cpus_are_left_out(tmp_path, monkeypatch):
    for name in ("node0/cpu0", "node1/cpu64", "node2/cpulist", "node2/memory7"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setattr(numa, "_NODES", tmp_path)
    assert numa._nodes_with_cpus() == {0, 1}
