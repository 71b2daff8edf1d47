"""A real Prometheus with the monitoring guide's configuration, and the dashboards' queries."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import urlencode

import pytest
import yaml

from kvorum.tools.local.ports import free_ports
from tests.integration.operations.observed import http_get
from tests.integration.support.settling import eventually

DEPLOY: Final = Path(__file__).parents[3] / "deploy"
WAIT_S: Final = 120

Query: TypeAlias = Callable[[str], list[dict[str, Any]]]

_KINDS: Final = {"9421": "hosts", "9411": "members", "9400": "engines"}
"""What listens on each port that the guide names."""


def program(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


@dataclass(frozen=True)
class Panel:
    """A dashboard's panel, with its queries by legend and its text for no data."""

    title: str
    queries: Mapping[str, str]
    no_value: str | None

    def values(self, query: Query) -> dict[str, list[float]]:
        """Return the current values of the queries that have any, by legend."""
        found = {legend: query(expression) for legend, expression in self.queries.items()}
        return {
            legend: [float(one["value"][1]) for one in series]
            for legend, series in found.items()
            if series
        }


def panels(*dashboards: str) -> Iterator[Panel]:
    """Yield the panels of some dashboards, with every variable set to "All"."""
    for name in dashboards:
        for panel in json.loads((DEPLOY / f"grafana/{name}.json").read_text())["panels"]:
            if panel["type"] != "row":
                queries = {one["legendFormat"]: _expanded(one["expr"]) for one in panel["targets"]}
                no_value = panel.get("fieldConfig", {}).get("defaults", {}).get("noValue")
                yield Panel(panel["title"], queries, no_value)


def _expanded(expression: str) -> str:
    return re.sub(r"\$\w+", ".*", expression.replace("$__rate_interval", "1m"))


def _guide_config(targets: Mapping[str, Sequence[str]], *, has_tls: bool) -> dict[str, Any]:
    """Return one of the guide's configurations, with other addresses, paths and intervals."""
    guide = (DEPLOY.parent / "docs/guides/monitoring.md").read_text()
    blocks = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)
    (text,) = (block for block in blocks if ("tls_config" in block) == has_tls)
    text = text.replace("prod/ca.pem", "ca.pem").replace("prod/metrics.token", "metrics-token")
    config = yaml.safe_load(text)
    for job in config["scrape_configs"]:
        for group in job["static_configs"]:
            (port,) = {address.rpartition(":")[2] for address in group["targets"]}
            group["targets"] = [url.removeprefix("http://") for url in targets[_KINDS[port]]]
    return {**config, "global": {"scrape_interval": "2s", "evaluation_interval": "2s"}}


@contextlib.contextmanager
def prometheus(
    directory: Path, targets: Mapping[str, Sequence[str]], *, has_tls: bool
) -> Iterator[Query]:
    """Run Prometheus until it scrapes the "hosts", "members" and "engines" in `targets`."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (directory / "prometheus.yml").write_text(yaml.dump(_guide_config(targets, has_tls=has_tls)))
    shutil.copy(DEPLOY / "prometheus/alerts.yml", directory)
    flags = {
        "config.file": directory / "prometheus.yml",
        "storage.tsdb.path": directory / "tsdb",
        "web.listen-address": address,
        "log.level": "warn",
    }

    def query(expression: str) -> list[dict[str, Any]]:
        response = http_get(f"http://{address}/api/v1/query?{urlencode({'query': expression})}")
        return [one for one in json.loads(response)["data"]["result"] if one["value"][1] != "NaN"]

    command = [program("prometheus"), *(f"--{name}={value}" for name, value in flags.items())]
    scraped = f"count(up == 1) == {sum(map(len, targets.values()))}"
    with subprocess.Popen(command) as process:
        try:
            eventually(lambda: query(scraped), scraped, tolerate=OSError, deadline_s=WAIT_S)
            yield query
        finally:
            process.kill()
