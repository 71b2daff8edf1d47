"""The dashboards and alerts are current, complete, and use only metrics that exist."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from deploy.grafana import generate
from kvorum.client.monitoring import metrics
from kvorum.node.control.reporting import catalog
from kvorum.node.edge.status import EDGE_METRICS
from kvorum.node.host.status import HOST_METRICS
from kvorum.node.member.reporting import audit_metrics, autoscaler_metrics, model_metrics

ROOT = Path(__file__).parents[1]
ALERTS = (ROOT / "deploy/prometheus/alerts.yml").read_text()


def test_the_dashboards_are_current():
    committed = {path: path.read_text() for path in generate.FOLDER.glob("*.json")}
    assert committed == generate.render(), "run `make docs`"


def test_the_cache_dashboards_fill_and_evictions_include_the_hosts():
    panels = json.loads((ROOT / "deploy/grafana/cache.json").read_text())["panels"]
    numbers = {one["title"]: one["targets"][0]["expr"] for one in panels if one["type"] == "stat"}
    assert "kvorum_host_arena_used_bytes" in numbers["Arena fill"]
    assert "kvorum_host_evicted_blocks_total" in numbers["Evicted blocks"]


def test_every_alert_has_a_test_and_a_runbook():
    names = re.findall(r"- alert: (\w+)", ALERTS)
    tests = (ROOT / "deploy/prometheus/alerts.test.yml").read_text()
    runbooks = (ROOT / "docs/guides/runbooks.md").read_text()
    assert names
    assert list(dict.fromkeys(re.findall(r"- name: (\w+)", tests))) == names
    assert re.findall(r"^## (\w+)", runbooks, re.MULTILINE) == names
    assert re.findall(r"runbooks\.md#(\w+)", ALERTS) == [name.lower() for name in names]


@pytest.mark.parametrize(
    "path",
    [
        *("deploy/prometheus/alerts.yml", "docs/guides/runbooks.md"),
        *(
            f"deploy/grafana/{name}.json"
            for name in ("cache", "hosts", "infrastructure", "service")
        ),
    ],
)
def test_only_existing_metrics_are_named(path):
    known = {
        metric.name
        for metric in (
            *catalog.METRICS,
            *audit_metrics.METRICS,
            *model_metrics.METRICS,
            *autoscaler_metrics.METRICS,
            *metrics.METRICS,
            *EDGE_METRICS,
            *HOST_METRICS,
        )
    }
    named = re.findall(r"\b(kvorum_\w+?)(?:_bucket|_count)?\b", (ROOT / path).read_text())
    assert named
    assert set(named) <= known
