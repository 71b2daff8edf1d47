"""Nodes are forked unless a test needs fresh processes, and look the same from outside."""

import os
import signal
from pathlib import Path

import psutil
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.integration.cli.commands import gone

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("variable", "is_forked"),
    [
        pytest.param("UNRELATED", True, marks=pytest.mark.smoke),
        pytest.param("UNRELATED", False, marks=pytest.mark.fresh_processes),
        ("PYTHONHASHSEED", False),
    ],
)
def test_a_node_is_a_child_with_its_own_command_line_and_group(monkeypatch, variable, is_forked):
    monkeypatch.setenv(variable, "12345")
    with LocalCluster(LocalSettings(zones=1, memory_bytes=16 << 20)) as cluster:
        node = cluster.process("kvorum-a-0")
        control = psutil.Process(node.pid)
        (data,) = control.children()
        assert control.ppid() == os.getpid()
        assert "--name=kvorum-a-0" in control.cmdline()
        assert "kvorum.node.data" in data.cmdline()
        assert os.getpgid(control.pid) == os.getpgid(data.pid) == control.pid
        # Only a fork of the server has gRPC in its data process.
        assert ("cygrpc" in Path(f"/proc/{data.pid}/maps").read_text()) == is_forked

        node.kill()
        assert node.returncode == -signal.SIGKILL
        assert gone(data.pid)


def test_the_servers_start_before_a_cluster_sets_its_deadline(monkeypatch, pytestconfig):
    servers, steps = pytestconfig.pluginmanager.get_plugin("fork_servers"), []
    monkeypatch.setattr(servers, "_start_servers", lambda: steps.append("servers"))
    monkeypatch.setattr(LocalCluster, "_start", lambda *_: steps.append("cluster"))
    with LocalCluster():
        assert steps == ["servers", "cluster"]
