"""An installation without the C module works, and says so in the places where operators look."""

import json
import subprocess
import sys

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.integration.cli.commands import environment

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

HIDE_MODULE = "import sys\nsys.modules['kvorum.native._native'] = None\n"
TWO_CLIENTS = """
import sys
from kvorum.client import Client
from tests.integration.support.values import OPAQUE
for _ in range(2):
    with Client(sys.argv[1], namespace="n", fingerprint=OPAQUE) as client:
        client.connect(60)
        assert client.store([1] * OPAQUE.block_tokens, [b"block"])
"""
MESSAGE = "running without the C module"


def test_the_node_the_client_and_the_doctor_say_so(tmp_path, monkeypatch, pytestconfig):
    (tmp_path / "sitecustomize.py").write_text(HIDE_MODULE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("KVORUM_NATIVE", raising=False)

    def run(*arguments):
        return subprocess.run(
            [sys.executable, *arguments],
            env={**environment(), "PYTHONPATH": str(tmp_path)},
            cwd=pytestconfig.rootpath,
            capture_output=True,
            text=True,
            check=True,
        )

    settings = LocalSettings(zones=1, memory_bytes=32 << 20, directory=tmp_path / "nodes")
    with LocalCluster(settings) as cluster:
        (endpoint,) = cluster.endpoints
        assert run("-c", TWO_CLIENTS, endpoint).stderr.count(MESSAGE) == 1
        doctor = run("-m", "kvorum.cli.main", "doctor", "--json", "--endpoint", endpoint)
    checks = {one["check"]: one["status"] for one in json.loads(doctor.stdout)["checks"]}
    assert (checks["C module"], checks["TLS rate"], checks["selftest"]) == ("warn", "ok", "ok")
    (log,) = (tmp_path / "nodes").rglob("kvorum-a-0*.log")
    (line,) = [line for line in log.read_text().splitlines() if MESSAGE in line]
    assert "warning" in line.lower()
