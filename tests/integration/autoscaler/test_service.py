"""The autoscaler's processes against real nodes: the lease, fencing, dry runs and resuming."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess

import pytest

from kvorum.autoscaler.loop import HISTORY_POLICY
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncAdmin
from kvorum.client.tuning import Tuning
from kvorum.core.errors import InvalidArgumentError, LeaseExpiredError, TooLargeError
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state
from tests.integration.cli.commands import call, command, environment, gone, nodes_of
from tests.integration.operations.observed import http_get
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

QUICK = ("--set=interval_s=0.5", "--set=lease_s=3", "--set=forecast.bucket_s=1")
QUICK += ("--set=forecast.history_s=1h", "--set=forecast.backtest_s=1m")
QUICK += ("--set=forecast.horizon_s=5",)
WAIT_S = 120


@pytest.fixture(scope="module")
def cluster():
    settings = LocalSettings(zones=1, shards=2, spare_shards=1, memory_bytes=16 << 20, drain_s=1)
    with LocalCluster(settings) as running:
        yield running


def admin_of(file):
    parsed = ClusterFile.parse(file.read_text())
    return AsyncAdmin([one.address for one in parsed.map.members], token=parsed.admin_token)


def ask(file, work):
    async def run():
        async with admin_of(file) as admin:
            return await work(admin)

    return asyncio.run(run())


def history(file):
    return ask(file, lambda admin: admin.policies.get(HISTORY_POLICY))


def state_where(file, what, holds):
    return eventually(
        lambda: decode_state(ask(file, lambda admin: admin.policies.get(STATE_POLICY))),
        what,
        holds=lambda state: state is not None and holds(state),
        deadline_s=WAIT_S,
    )


@contextlib.contextmanager
def started(*args, endpoints=()):
    process = subprocess.Popen(
        command(*args), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(endpoints)
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


async def test_a_replaced_holder_can_change_nothing(cluster):
    async with admin_of(cluster.cluster_file) as admin:
        policies = admin.policies
        old = (await policies.lease("old", 60)).fence
        assert await policies.lease("new", 60) == (0, "old")
        await policies.set("autoscaler/test", b"old", fence=old)
        await policies.lease("old", 0, fence=old)
        new = (await policies.lease("new", 60)).fence
        assert new > old
        assert (await policies.lease("old", 60, fence=old)).fence == 0
        for request in (
            policies.set("autoscaler/test", b"late", fence=old),
            admin.shards.rebalance(add=[1], fence=old),
            admin.shards.cancel(fence=old),
            admin.shards.retire(1, fence=old),
            admin.edges.offload(0.5, fence=old),
        ):
            with pytest.raises(LeaseExpiredError):
                await request
        await policies.lease("new", 0, fence=new)
        assert await policies.get("autoscaler/test") == b"old"
        assert [one.slots > 0 for one in await admin.shards.infos()] == [True, False]
        with pytest.raises(InvalidArgumentError, match="invalid policy name"):
            await policies.get("credential/@admin")
        with pytest.raises(TooLargeError):
            await policies.set("autoscaler/test", bytes(65 << 10))


def test_a_standby_takes_over_and_a_dry_run_changes_nothing(cluster):
    file, endpoints = cluster.cluster_file, cluster.endpoints
    flags = ("autoscale", f"--cluster={file}", *QUICK, "--set=control.shards_min=3", "--json")
    flags += ("--set=signals.rated_bytes_per_s=8Mbit",)
    with started(*flags, endpoints=endpoints) as first:
        state = state_where(file, "a decision", lambda state: state.decisions)
        assert f"-{first.pid}-" in state.holder
        assert (state.decisions[0].action, state.shards, state.goal_shards) == ("scale_out", 3, 0)
        early = eventually(lambda: history(file), "a history", holds=lambda data: len(data) > 40)
        url = ask(file, lambda admin: admin.status())[0].http_url
        metrics, reason = http_get(f"{url}/metrics").decode(), state.decisions[0].reason
        assert 'kvorum_autoscaler_decisions_total{action="scale_out"' in metrics
        assert reason.partition(";")[2] in metrics
        page = json.loads(http_get(f"{url}/status.json"))["autoscaler"]
        assert reason.partition(";")[2] in page["decisions"][0]["reason"]
        assert call("autoscale", "reset", f"--cluster={file}", endpoints=endpoints).code == 2

        with started(*flags, endpoints=endpoints) as second:
            first.send_signal(signal.SIGSTOP)
            later = state_where(file, "a takeover", lambda now: f"-{second.pid}-" in now.holder)
            assert later.decision_counts["scale_out"] == 1
            first.send_signal(signal.SIGCONT)
            log = (json.loads(line)["message"] for line in first.stderr)
            assert any(reason in line for line in log)
            assert any(line.startswith("standby") for line in log)
            second.terminate()
            assert second.wait(WAIT_S) == 0
        state_where(file, "the return", lambda now: f"-{first.pid}-" in now.holder)
        first.terminate()
        assert first.wait(WAIT_S) == 0
    assert history(file)[22:30] == early[22:30]  # the successors kept the oldest buckets
    assert len(history(file)) > len(early)

    assert ask(file, lambda admin: admin.shards.moves()).slots == 0
    assert ask(file, lambda admin: admin.tuning.get()) == Tuning()
    advice = call(
        "autoscale", "advise", f"--cluster={file}", "--window=0.2", "--json", endpoints=endpoints
    ).value
    assert (advice["rated_bytes_per_s"], advice["recommended_shards"]) == (1e6, 3)
    status = ("autoscale", "status", f"--cluster={file}", "--json")
    assert call(*status, endpoints=endpoints).value["autoscaler"]["actuator"] == "dry-run"
    assert call("autoscale", "reset", f"--cluster={file}", endpoints=endpoints).code == 0
    assert call(*status, endpoints=endpoints).code == 3


@pytest.mark.parametrize(
    ("args", "field"),
    [
        (("autoscale", "--admin-token=t", "--set=control.gain=-1"), "control.gain"),
        (("autoscale", "--admin-token=t", "--set=interval_s"), "--set"),
        (("autoscale", "--set=interval_s=1", "status"), "--set"),
        (("up", "--autoscale", "--set=control.shards_max=30"), "control.shards_max"),
    ],
)
def test_bad_settings_are_refused_before_anything_starts(args, field):
    done = call(*args)
    assert done.code == 2
    assert f"field: {field}" in done.err


@pytest.mark.smoke
def test_up_scales_out_although_its_autoscaler_is_killed(tmp_path):
    file = tmp_path / "cluster.toml"
    flags = ("--zones=1", "--memory=16MiB", "--port=0", "--drain=1", f"--cluster-file={file}")
    settings = (*QUICK, "--set=control.shards_min=2", "--set=schedule.enabled=true")
    with started("up", *flags, "--autoscale", *settings, "--json") as up:
        pid = json.loads(up.stdout.readline())["autoscaler_pid"]
        state_where(file, "a scale-out", lambda state: state.goal_shards == 2)
        os.kill(pid, signal.SIGKILL)
        state = state_where(
            file,
            "a migration by the next autoscaler",
            lambda state: f"-{pid}-" not in state.holder and state.progress == "migrating slots",
        )
        assert (state.level, state.decision_counts["scale_out"], state.error) == (2, 1, "")
        assert ask(file, lambda admin: admin.shards.moves()).slots == 8_192
        assert ask(file, lambda admin: admin.tuning.get()).eviction in ("prefix-lru", "lfu")
        children = [one.pid for one in nodes_of(tmp_path)]
        up.terminate()
        assert up.wait(WAIT_S) == 0
    assert all(map(gone, children))
