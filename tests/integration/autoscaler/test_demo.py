"""Real traffic through all three levels and back, without and with faults."""

import json
import os
import signal
import subprocess

import pytest

from kvorum.tools.demo.autoscale.runner import run_demo
from tests.integration.cli.commands import command, environment

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(900), pytest.mark.release]


def test_the_demo_passes_all_levels_without_a_failure(tmp_path):
    plot = tmp_path / "demo.svg"
    args = command("demo", "autoscale", "--json", f"--plot={plot}")
    done = subprocess.run(args, stdout=subprocess.PIPE, env=environment(), check=False)
    report = json.loads(done.stdout)
    assert (done.returncode, report["problems"]) == (0, [])
    levels = iter(report["levels"])
    assert all(level in levels for level in (1, 2, 3, 1))
    shards = report["shards"]
    assert (shards[0], max(shards), shards[-1]) == (1, 3, 1)
    assert 0.4 <= report["edge_read_share"] <= 0.6
    assert report["failed_requests"] == report["wrong_bytes"] == report["acked_lost"] == 0
    assert "level 3" in plot.read_text()


class Faults:
    """Kills the autoscaler at each step, a zone during each migration, and an edge node."""

    OUTAGE_S = 12

    def __init__(self):
        self.done = set()
        self.down = ()
        self.restart_s = 0.0

    def __call__(self, sample, cluster, supervisor):
        direction = "in" if "edge" in self.done and sample.level < 3 else "out"
        if self.down and sample.time_s > self.restart_s:
            for name in self.down:
                cluster.process(name).start()
            self.down = ()
        if sample.edge_blocks and sample.shards == 3 and sample.is_balanced:
            if self.once("edge"):
                cluster.kill(cluster.edges[0])
        elif sample.progress == "migrating slots" and self.once(f"zone, {direction}"):
            self.down = cluster.kill_zone("b" if direction == "out" else "c")
            self.restart_s = sample.time_s + self.OUTAGE_S
        elif sample.is_resizing and self.once(f"{sample.progress.partition(':')[0]}, {direction}"):
            os.kill(supervisor.pid, signal.SIGKILL)

    def once(self, fault):
        is_new = fault not in self.done
        self.done.add(fault)
        return is_new


def test_faults_during_scaling_lose_no_acknowledged_write():
    faults = Faults()
    report = run_demo(print, faults, limit_s=780)
    assert faults.done >= {"edge", "zone, out", "zone, in", "migrating slots, out"}
    assert "cancel_scale_in" in [action for _, action, _ in report.decisions]
    assert report.is_complete, report.to_text()
    assert report.acked_blocks > 900
    assert report.acked_lost == report.wrong_bytes == 0
