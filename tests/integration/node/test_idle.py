"""An idle node sleeps.

Method: every process logs the timers and the periodic jobs that it runs. A timer is a wake-up, and
all jobs of one tick share one. A busy machine only lowers the rates.
"""

import os
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest

from bench.idle import idle_cluster
from kvorum.tools.bench.installation import CURRENT

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

SAMPLE_S = 5
SAMPLES_MAX = 4
PER_S_MAX = {
    "member's control process": {"timer": 20, "job": 48},
    "member's data process": {"timer": 5, "job": 20},
    "host's control process": {"timer": 2, "job": 8},
    "host's data process": {"timer": 6, "job": 16},
}
"""About a quarter above the usual rates. Before you raise one, try to wait for an event instead."""


def excesses(logs):
    """Return the rates that exceed their limit during a sample, with the callers' counts."""
    started_s = time.monotonic()
    for _, log in logs:
        log.write_text("")
    time.sleep(SAMPLE_S)
    lines = [(process, log.read_text().splitlines()) for process, log in logs]
    elapsed_s = time.monotonic() - started_s
    found = []
    for process, logged in lines:
        for kind, limit in PER_S_MAX[process].items():
            callers = Counter(line for line in logged if line.startswith(kind))
            assert callers, f"no {kind} of the {process} was logged"
            if (rate := callers.total() / elapsed_s) > limit:
                found.append(f"{process}: {rate:.1f} {kind}s per second: {callers}")
    return found


def test_an_idle_node_runs_few_timers(tmp_path, monkeypatch):
    pytest.importorskip("uvloop")
    monkeypatch.setenv("TIMER_LOGS", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("timer_log")), os.pathsep)
    with idle_cluster(CURRENT, namespaces=3) as cluster:
        logs = []
        for kind, nodes in (("member", cluster.members), ("host", cluster.hosts)):
            for node in nodes:
                control = psutil.Process(cluster.process(node.name).pid)
                (data,) = control.children()
                logs.append((f"{kind}'s control process", tmp_path / str(control.pid)))
                logs.append((f"{kind}'s data process", tmp_path / str(data.pid)))
        for _ in range(SAMPLES_MAX):  # the first ones include the work that follows the stores
            if not (found := excesses(logs)):
                break
        assert not found, "\n".join(found)
