"""What values-gpu-hosts.yaml renders, for hosts with and without a rack label."""

from __future__ import annotations

import shutil

import pytest

from deploy.helm.generate import CHART
from kvorum.node.config import load_config
from kvorum.node.memory_budget import chart_arena_bytes
from tests.helm.support import NEEDS_HELM, environment, pods, render

pytestmark = NEEDS_HELM

FILE = f"--values={CHART / 'values-gpu-hosts.yaml'}"
HOSTS = {"zones": ["a", "b", "c"]}
RACKS = {"zoneLabel": "example.com/rack", "zones": ["r1", "r2", "r3"]}
NOTES_AS_OBJECT = """
apiVersion: v1
kind: ConfigMap
metadata:
  name: notes
data:
  text: {{ include (print .Template.BasePath "/NOTES.txt") . | toJson }}
"""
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
    (priority,) = (one for one in objects.values() if one["kind"] == "PriorityClass")
    assert (priority["value"] < 0, priority["preemptionPolicy"]) == (True, "Never")
    assert not [key for key in objects if key.startswith("PodDisruptionBudget/")]
    found = pods(objects)
    assert len(found) == 10
    for pod in found.values():
        assert pod["spec"]["priorityClassName"] == priority["metadata"]["name"]
        assert "nvidia.com/gpu" in [one["key"] for one in pod["spec"]["tolerations"]]
    assert own in found["Deployment/kv-kvorum-controller"]["spec"]["tolerations"]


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
    # Only `helm install` prints the notes, and Helm 3 needs a cluster even for its dry run.
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "templates/notes.yaml").write_text(NOTES_AS_OBJECT)

    def notes(values):
        return render(HOSTS | values, FILE, chart=chart)["ConfigMap/notes"]["data"]["text"]

    intended = notes({})
    assert "zones a, b, c" in intended
    assert [word for word in ("NOTE", "WARNING", "KVORUM_ZONE") if word in intended] == []
    assert "WARNING" in notes({"node.antiAffinity": "preferred"})
