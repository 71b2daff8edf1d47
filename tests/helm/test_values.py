"""Bad values fail at rendering, with a message that names the field."""

from __future__ import annotations

import re

import pytest

from deploy.helm import generate
from kvorum.autoscaler.settings import load_settings
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import load_config
from tests.helm.support import NEEDS_HELM, HelmError, render

pytestmark = NEEDS_HELM

AUTOSCALER = {"autoscaler.enabled": True}
EXISTING = {"tls.mode": "existing", "tls.existing.nodeSecret": "both"}


def refusal(values) -> str:
    """Return helm's message, with the schema's /a/b written as a.b."""
    with pytest.raises(HelmError) as raised:
        render(values)
    return re.sub(r"\(kvorum/templates/\S+\)", "", str(raised.value)).replace("/", ".")


@pytest.mark.parametrize(
    ("field", "value", "others"),
    [
        ("image.repository", "", {}),
        ("image.repository", "registry.example/kvorum:1", {}),
        ("zones", [], {}),
        ("zones", ["a", "b"], {}),
        ("zones", ["a", "b", "edge"], {}),
        ("fullnameOverride", "k" * 42, {}),
        ("fullnameOverride", "a.b", {}),
        ("shards", 33, {}),
        ("maxShards", 1024, {}),
        ("node.resources.limits.memory", "512Mi", {}),
        ("node.resources.requests.memory", "4Gi", {}),
        ("node.persistence.size", 20, {}),
        ("node.settings.memory", "8Gi", {}),
        ("node.settings.cold_store", "s3://bucket", {}),
        ("node.extraEnv", [{"name": "KVORUM_NODE_MEMORY", "value": "1"}], {}),
        ("edge.resources.limits.memory", 1000, {"edge.enabled": True}),
        ("autoscaler.settings.control.shards_max", 33, AUTOSCALER),
        ("autoscaler.settings.control.edges_min", 1, AUTOSCALER),
        ("tls.existing.clientSecret", "", EXISTING),
        ("tls.existing.clientSecret", "both", EXISTING),
        ("tls.certManager.issuerRef", {"name": "ignored"}, {}),
    ],
)
def test_the_templates_name_the_field(field, value, others):
    assert re.search(f": {field}[ :]", refusal(others | {field: value}))


def test_the_error_for_one_zone_names_the_alternatives():
    message = refusal({"zones": ["us-east-1a"]})
    for word in ("zoneLabel", "racks", "values-gpu-hosts.yaml", "Kubernetes guide"):
        assert word in message


def test_the_schema_names_every_field():
    invalid = {
        "zones": ["a", "a", "B"],
        "shards": 0,
        "image.repository": "Kvorum",
        "image.tag": 1.10,
        "tls.mode": "off",
        "node.resources.limits.memory": "8GB",
        "edge.resources.limits.memory": "512m",
        "node.settings.eviction": "fifo2",
        "node.settings.drain_s": "soon",
        "node.settings.window": "32Xi",
        "node.settings.bulk": "maybe",
        "node.settings.repair_max": "10Gb",
        "autoscaler.settings.control.shards_min": 1.5,
        "autoscaler.settings.signals.rated_bytes_per_s": "10Gb",
    }
    unknown = ("replicaCount", "node.settings.drain", "node.settings.state_dir", "edge.enable")
    removed = ("zoneLabel", "monitoring", "node.coldTier")
    message = refusal(invalid | dict.fromkeys(unknown, 1) | dict.fromkeys(removed))
    assert [name for name in invalid if f"{name}'" not in message] == []
    assert [name for name in unknown + removed if f"'{name.split('.')[-1]}'" not in message] == []


@pytest.mark.parametrize(
    ("component", "name", "value"),
    [
        ("node", "drain_s", "2 hours"),
        ("node", "poll_s", "11ms"),
        ("node", "window", "9Gi"),
        ("node", "window", 5),
        ("node", "heartbeat_s", 2.5),
        ("node", "pinned_max", "8GB"),
        ("node", "etcd_endpoints", "etcd:2379"),
        ("node", "etcd_cert", "/cert"),
        ("autoscaler", "interval_s", "3min"),
        ("autoscaler", "control.target_load", "80%"),
        ("autoscaler", "signals.hit_goal", 1),
    ],
)
def test_the_chart_refuses_what_the_program_would(component, name, value):
    with pytest.raises(InvalidArgumentError):
        load(component, {name: value})
    field = f"{component}.settings.{name}"
    assert f": {field} " in refusal(AUTOSCALER | {field: value})


def test_the_chart_accepts_every_setting_at_its_default():
    known = generate.settings()
    values = {
        f"{component}.settings.{name}": setting["default"]
        for component, settings in known.items()
        for name, setting in settings.items()
    }
    assert len(values) > 70
    assert render(AUTOSCALER | {"edge.enabled": True, "maxShards": 64} | values)


def load(component, settings):
    if component == "node":
        return load_config({"name": "n", **settings})
    return load_settings(flags=settings)
