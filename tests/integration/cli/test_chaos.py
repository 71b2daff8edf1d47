"""Goal: `kvorum chaos` injects faults, reports the outcome, and requires permission to do so."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.cli import LocalCluster
from kvorum.core.errors import UnavailableError
from kvorum.tools.chaos.faults import drives
from kvorum.tools.chaos.runner import RunPlan, run_on_local_cluster
from kvorum.tools.chaos.scenarios import SCENARIOS
from tests.integration.cli.commands import Kvorum, nodes_of

pytestmark = [pytest.mark.slow, pytest.mark.alone]

CHECKED = {"faults", "prompts_read", "operations_checked", "keys_audited"}


@pytest.mark.timeout(400)
def test_a_zone_is_cut_off_and_nothing_is_lost(here: Kvorum, tmp_path: Path) -> None:
    report, plot, logs = tmp_path / "out.json", tmp_path / "out.svg", tmp_path / "logs"
    files = ["--report", str(report), "--plot", str(plot), "--log-dir", str(logs)]
    done = here("chaos", "run", "partition", "--duration", "6s", "--json", *files)
    assert json.loads(report.read_text()) == done.value
    measured = {one["name"]: one["measured"] for one in done.value["criteria"]}
    assert all(measured[name] >= 1 for name in CHECKED), done
    lost = ("acked_lost", "blocks_lost", "wrong_bytes", "impossible_keys")
    assert [measured[name] for name in lost] == [0, 0, 0, 0], done
    assert done.value["digests_equal_s"] is not None
    # Timing criteria also depend on the machine.
    assert done.code == (0 if done.value["passed"] else 1)
    assert "<svg" in plot.read_text()
    histories = [str(path) for path in logs.glob("*.jsonl")]
    assert here("check", *histories).code == 0
    assert nodes_of(tmp_path) == []


@pytest.mark.timeout(400)
def test_faults_on_an_existing_cluster_require_permit_faults(
    kvorum: Kvorum, cluster: LocalCluster
) -> None:
    given = ["--cluster", str(cluster.cluster_file), "--duration", "5s", "--json"]
    refused = kvorum("chaos", "run", "bit-flip", *given)
    assert (refused.code, refused.value["error"]["field"]) == (2, "--permit-faults")
    unable = kvorum("chaos", "run", "zone-kill", *given, "--permit-faults")
    assert (unable.code, unable.value["error"]["code"]) == (1, "UNSUPPORTED")
    assert all(cluster.process(member.name).running for member in cluster.members)

    done = kvorum("chaos", "run", "bit-flip", *given, "--permit-faults")
    measured = {one["name"]: one["measured"] for one in done.value["criteria"]}
    assert measured["faults"] == 1, done
    assert (measured["wrong_bytes"], measured["acked_lost"]) == (0, 0), done
    assert kvorum("namespace", "list", "--json").value == {"namespaces": []}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "scenario", ["resize", "address-change", "leader-disk-low", "cluster-restart"]
)
@pytest.mark.release
def test_operational_faults_lose_nothing(scenario: str, tmp_path: Path) -> None:
    measured = run_on_local_cluster(SCENARIOS[scenario], RunPlan(6.0, 1, tmp_path), 1).measured
    assert all(measured[name] for name in CHECKED), measured
    lost = {"acked_lost", "wrong_bytes", "impossible_keys"} | SCENARIOS[scenario].limits.keys() & {
        "blocks_lost"
    }
    assert not any(measured[name] for name in lost), measured


@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", ["rolling-restart", "zone-kill", "resize"])
@pytest.mark.release
def test_faults_with_full_arenas_and_disks_lose_nothing(scenario, tmp_path):
    plan = RunPlan(6.0, 1, tmp_path)
    measured = run_on_local_cluster(SCENARIOS[scenario], plan, 1, 1 << 30).measured
    assert all(measured[name] for name in CHECKED), measured
    assert not any(measured[name] for name in ("acked_lost", "wrong_bytes", "deletes_undone"))
    assert scenario == "zone-kill" or not measured["blocks_lost"], measured
    assert list(tmp_path.glob("state/*/cold/*.seg"))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", ["power-loss", "hung-drive"])
@pytest.mark.release
def test_faults_of_drives_lose_nothing(scenario, tmp_path):
    if why := drives.missing():
        pytest.skip(why)
    measured = run_on_local_cluster(SCENARIOS[scenario], RunPlan(20.0, 1, tmp_path), 1).measured
    assert all(measured[name] for name in CHECKED), measured
    assert not any(measured[name] for name in ("acked_lost", "wrong_bytes", "deletes_undone"))


@pytest.mark.timeout(900)
@pytest.mark.parametrize("disk_bytes", [0, 1 << 30])
@pytest.mark.parametrize("scenario", ["host-kill", "host-pause", "host-partition", "zone-kill"])
@pytest.mark.release
def test_faults_of_hosts_keep_pins_and_deletes(scenario, disk_bytes, tmp_path):
    report = run_on_local_cluster(SCENARIOS[scenario], RunPlan(20.0, 1, tmp_path), 1, disk_bytes)
    assert not [one for one in report.criteria if one.at_least and not one.passed]
    assert report.measured["wrong_bytes"] == report.measured["deletes_undone"] == 0, report.troubles
    assert (report.measured["pins_read"], report.measured["survivor_misses"]) == (24, 0)


@pytest.mark.timeout(400)
def test_recovery_is_awaited_while_the_watcher_has_not_reconnected(tmp_path):
    refusals = [UnavailableError("Connection refused")] * 20

    async def disconnect_watcher(fault):
        status = fault.watcher.status

        async def refused_at_first():
            if refusals:
                raise refusals.pop()
            return await status()

        fault.begin()
        fault.watcher.status = refused_at_first

    scenario = replace(SCENARIOS["all-at-once"], act=disconnect_watcher)
    measured = run_on_local_cluster(scenario, RunPlan(2.0, 1, tmp_path), 1).measured
    assert not refusals
    assert measured["replication_restored_s"] is not None
