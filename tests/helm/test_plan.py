"""`kvorum plan` against the chart."""

import json

import pytest
import yaml

from deploy.helm.generate import CHART
from kvorum.cli.main import run
from kvorum.core.parsing.values import parse_size
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import RESIDENT_BYTES, bound_bytes
from tests.helm.support import NEEDS_HELM, ZONES, environment, render

pytestmark = NEEDS_HELM


@pytest.mark.parametrize("memory", ["640Mi", "1Gi", "8Gi", "64Gi", "1Ti"])
def test_planned_values_give_the_planned_arena_and_price(memory, capsys):
    model = CHART.parents[2] / "examples/models/llama-3-70b.json"
    assert run(["plan", str(model), "--node-memory", memory, "--node-rate=1TB", "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    option = plan["choices"][-1]
    variables = environment(render(plan["helm_values"])[f"StatefulSet/kv-kvorum-{ZONES[0]}"])
    assert int(variables["KVORUM_NODE_MEMORY"]) * 3 * option["shards"] == option["arena_bytes"]
    assert variables["KVORUM_NODE_CROSS_ZONE_PRICE"] == "0.02"


def test_planned_values_for_gpu_hosts_give_the_planned_arena_and_disk(capsys):
    model = CHART.parents[2] / "examples/models/deepseek-v3.json"
    flags = ["--gpu=h200", "--prompt-tokens=32k", "--reuse=90%", "--reuse-after=20m"]
    assert run(["plan", str(model), *flags, "--host-disk=16TiB", "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    _, hosts, _ = plan["choices"]
    values = hosts["helm_values"]
    values["host"]["nodeSelector"] = {"gpu": "true"}
    values["host"]["drives"]["paths"] = ["/mnt/nvme"]
    objects = render(values, f"--values={CHART / 'values-host-nodes.yaml'}")
    (variables,) = (environment(objects[key]) for key in objects if key.startswith("DaemonSet/"))
    assert int(variables["KVORUM_NODE_MEMORY"]) * plan["hosts"] == hosts["arena_bytes"]
    assert int(variables["KVORUM_NODE_COLD_MAX"]) == hosts["disk_bytes"] // plan["hosts"] * 9 // 10
    assert variables["KVORUM_NODE_COLD_DAILY_MAX"] == values["host"]["drives"]["size"]


@pytest.mark.parametrize(
    "flags",
    [["--host-disk=16TiB"], ["--host-memory=0", "--node-disk=8TiB"]],
    ids=["host nodes", "own nodes"],
)
def test_printed_settings_are_those_that_the_chart_derives(flags, capsys):
    model = CHART.parents[2] / "examples/models/deepseek-v3.json"
    agents = ["--gpu=h200", "--prompt-tokens=32k", "--reuse=90%", "--reuse-after=20m"]
    assert run(["plan", str(model), *agents, *flags]) == 0
    *_, settings, helm, _, _ = capsys.readouterr().out.split("\n\n")
    values = yaml.safe_load(helm.partition(":\n")[2])
    if "host" in values:
        values["host"]["nodeSelector"] = {"gpu": "true"}
        values["host"]["drives"]["paths"] = ["/mnt/nvme"]
        objects = render(values, f"--values={CHART / 'values-host-nodes.yaml'}")
        (workload,) = (objects[key] for key in objects if key.startswith("DaemonSet/"))
    else:
        workload = render(values)[f"StatefulSet/kv-kvorum-{ZONES[0]}"]
    of_kv_nodes = settings.rpartition("# ")[2].partition("\n")[2]
    config = load_config({"name": "n", "cold_dir": "/mnt/nvme"}, {}, of_kv_nodes)
    variables = environment(workload)
    assert config.memory == int(variables["KVORUM_NODE_MEMORY"])
    assert config.cold_max == pytest.approx(int(variables["KVORUM_NODE_COLD_MAX"]), abs=1 << 20)
    assert config.cold_daily_max > config.cold_max


@pytest.mark.parametrize("tokens", [0, 32_768, 5_000_000])
def test_planned_members_hold_the_pins_within_their_limit(tokens, capsys):
    model = CHART.parents[2] / "examples/models/deepseek-v3.json"
    assert run(["plan", str(model), "--gpu=h200", f"--pinned-tokens={tokens}", "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    _, hosts, _ = plan["choices"]
    values = hosts["helm_values"]
    values["host"]["nodeSelector"] = {"gpu": "true"}
    objects = render(values, f"--values={CHART / 'values-host-nodes.yaml'}")
    config = load_config({}, environment(objects[f"StatefulSet/kv-kvorum-{ZONES[0]}"]))
    (claim,) = objects[f"StatefulSet/kv-kvorum-{ZONES[0]}"]["spec"]["volumeClaimTemplates"]
    volume_bytes = parse_size(claim["spec"]["resources"]["requests"]["storage"])
    in_one_zone = 0.45 * volume_bytes * hosts["shards"] / plan["kv_bytes_per_token"]
    assert tokens <= hosts["pinned_tokens"] <= in_one_zone
    assert bound_bytes(config) + RESIDENT_BYTES <= config.memory_limit
