"""A failed TLS handshake is reported once, by its caller."""

import subprocess
import sys

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.tools.bench.certificates import Certificates

pytestmark = pytest.mark.slow


def test_the_caller_gets_the_remedy_and_the_node_logs_nothing(tmp_path, monkeypatch):
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)  # this process has set it
    own, other = Certificates(tmp_path / "own"), Certificates(tmp_path / "other")
    settings = LocalSettings(zones=1, node_flags=own.flags, directory=tmp_path / "logs")
    with LocalCluster(settings) as cluster:
        command = [sys.executable, "-m", "kvorum.cli.main", "status", "--timeout=3"]
        command.append(f"--endpoints={cluster.endpoints[0]}")
        cases = {"it requires TLS": [], "another CA": [f"--tls-ca={other.flags['tls-ca']}"]}
        for reason, flags in cases.items():
            done = subprocess.run([*command, *flags], capture_output=True, text=True, check=False)
            (line,) = done.stderr.splitlines()
            assert reason in line
            assert "kvorum doctor" in line
    assert "Handshake" not in (tmp_path / "logs/kvorum-a-0.log").read_text()
