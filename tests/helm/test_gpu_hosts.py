"""What values-gpu-hosts.yaml renders, for hosts with and without a rack label."""

from __future__ import annotations

import pytest

from deploy.helm.generate import CHART
from kvorum.node.config import load_config
from kvorum.node.control.memory_budget import chart_arena_bytes
from tests.helm.support import NEEDS_HELM, HelmError, environment, notes, pods, render

pytestmark = NEEDS_HELM

FILE = f"--values={CHART / 'values-gpu-hosts.yaml'}"
HOSTS = {"zones": ["a", "b", "c"]}
RACKS = {"zoneLabel": "example.com/rack", "zones": ["r1", "r2", "r3"]}
ALL_PODS = {
    **{f"{part}.enabled": True for part in ("edge", "autoscaler", "chaos", "backup")},
    "backup.location": "s3://bucket",
}


def cache_pods(objects):
    return [pod["spec"] for key, pod in pods(objects).items() if key.startswith("StatefulSet/")]


@pytest.mark.parametrize(
    ("values", "selectors"),
    [
        (HOSTS, [None] * 3),
        (RACKS, [{"example.com/rack": rack} for rack in RACKS["zones"]]),
    ],
    ids=["hosts", "racks"],
)
def test_no_two_cache_pods_share_a_host(values, selectors):
    objects = render(values, FILE)
    assert [spec.get("nodeSelector") for spec in cache_pods(objects)] == selectors
    for spec in cache_pods(objects):
        rules = spec["affinity"]["podAntiAffinity"]
        (term,) = rules["requiredDuringSchedulingIgnoredDuringExecution"]
        assert term["topologyKey"] == "kubernetes.io/hostname"
        assert "kvorum.io/zone" not in term["labelSelector"]["matchLabels"]


def test_every_pod_tolerates_the_gpu_taint_and_yields_to_engines():
    own = {"key": "pool", "operator": "Exists"}
    objects = render(HOSTS | ALL_PODS | {"controller.tolerations": [own]}, FILE)
    assert not [key for key in objects if key.startswith("PodDisruptionBudget/")]
    found = pods(objects)
    assert len(found) == 10
    for pod in found.values():
        priority = objects[f"PriorityClass/{pod['spec']['priorityClassName']}"]
        assert (priority["value"] < 0, priority["preemptionPolicy"]) == (True, "Never")
        assert "nvidia.com/gpu" in [one["key"] for one in pod["spec"]["tolerations"]]
    assert own in found["Deployment/kv-kvorum-controller"]["spec"]["tolerations"]


def test_the_cluster_autoscaler_keeps_the_hosts_of_raft_logs():
    objects = render(HOSTS, FILE)
    pod = pods(objects)["StatefulSet/kv-kvorum-a"]
    expendable_below = -10
    assert objects[f"PriorityClass/{pod['spec']['priorityClassName']}"]["value"] >= expendable_below
    annotations = pod["metadata"]["annotations"]
    assert annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "false"
    released = objects["PriorityClass/kv-kvorum.ml.kvorum.io"]
    assert released["value"] == -100, "the value is immutable, so a change would fail upgrades"


def test_two_drives_need_only_two_claims_if_one_holds_the_state():
    cold = {"volumes": 2, "size": "1020Gi", "holdsState": True}
    first = render(HOSTS | {"node.coldTier": cold}, FILE)["StatefulSet/kv-kvorum-a"]
    claims = first["spec"]["volumeClaimTemplates"]
    assert [one["spec"]["resources"]["requests"]["storage"] for one in claims] == ["1020Gi"] * 2
    config = load_config({}, environment(first))
    assert config.cold_dirs == ("/var/lib/kvorum/data/blocks", "/var/lib/kvorum/cold-1/blocks")
    assert (config.cold_max, config.payload_max) == (1_800 << 30, 10 << 30)
    with pytest.raises(HelmError, match="holdsState needs"):
        render(HOSTS | {"node.coldTier": cold | {"size": "20Gi"}}, FILE)


def test_a_component_keeps_its_own_priority_class():
    objects = render(HOSTS | {"node.priorityClassName": "spare"}, FILE)
    assert {spec["priorityClassName"] for spec in cache_pods(objects)} == {"spare"}


def test_two_hundred_large_hosts_keep_one_copy_on_local_volumes():
    sizes = {"node.resources.limits.memory": "512Gi", "node.coldTier.size": "16Ti"}
    objects = render(HOSTS | sizes | {"shards": 200 // 3}, FILE)
    first = objects["StatefulSet/kv-kvorum-a"]
    config = load_config({}, environment(first))
    assert (config.auto_replicas, config.memory) == (1, chart_arena_bytes(512 << 30, 16 << 40))
    classes = [one["spec"]["storageClassName"] for one in first["spec"]["volumeClaimTemplates"]]
    assert classes == ["local-nvme"] * 2


def test_the_notes_warn_only_if_pods_may_share_a_host(tmp_path):
    intended = notes(tmp_path, HOSTS, FILE)
    assert "zones a, b, c" in intended
    assert [word for word in ("NOTE", "WARNING", "KVORUM_ZONE") if word in intended] == []
    assert "WARNING" in notes(tmp_path, HOSTS | {"node.antiAffinity": "preferred"}, FILE)
