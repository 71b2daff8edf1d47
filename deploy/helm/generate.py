"""Writes the parts of the Helm chart that follow from other files. Run `make docs`.

- Chart.yaml's `version` and `appVersion` are the version in pyproject.toml.
- values.schema.json has the names and types of all values, including Kvorum's own settings.
- files/settings.json has the settings' defaults and ranges. The templates check those, because a
  schema cannot compare "5m" or "1Gi" with a number.
  It also has the terms of the memory formula.
- The rest of files/ are copies of the alerts and dashboards: a chart can read only its own files.
"""

from __future__ import annotations

import json
import math
import re
import tomllib
from collections.abc import Mapping
from dataclasses import Field
from pathlib import Path
from typing import Any, Final

from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.core import limits
from kvorum.core.config.settings import declaration, dotted_fields
from kvorum.node import config
from kvorum.node.control import memory_budget
from kvorum.node.engine.settings import (
    COLD_BYTES_PER_INDEX_BYTE,
    DECODE_BUFFER_BYTES_MAX,
    READ_BUFFER_BYTES_MAX,
)

Schema = dict[str, Any]

DEPLOY: Final = Path(__file__).parents[1]
CHART: Final = DEPLOY / "helm/kvorum"

SET_BY_CHART: Final = frozenset(
    {
        *("name", "zone", "shard", "address", "join", "rejoin", "discard_retired_state"),
        *("listen", "http_listen", "bulk_port", "unix_dir", "state_dir", "cold_dir", "cold_max"),
        *(
            "memory_limit",
            "resp_port",
            "peer_token_file",
            "host_token_file",
            "metrics_token_file",
            "tls_ca",
            "tls_cert",
            "tls_key",
        ),
        *("actuator", "local_dir", "aws", "kubernetes"),
    }
)
"""Settings and sections that the values may not contain."""

_ORDERS: Final = {
    "node": [
        ("concurrent_gets_max", "at most", "concurrent_calls_max"),
        ("concurrent_puts_max", "at most", "concurrent_calls_max"),
        ("heartbeat_s", "at least 1 s below", "down_after_s"),
        ("part_max", "at most a quarter of", "memory"),
        ("pinned_max", "at most", "memory"),
        ("window", "at most", "pipe_bytes_max"),
    ],
    "autoscaler": [
        ("control.edges_min", "at most", "control.edges_max"),
        ("control.scale_out_load", "at most", "control.take_back_load"),
        ("control.shards_min", "at most", "control.shards_max"),
        ("control.take_back_load", "below", "control.offload_load"),
        ("control.target_load", "below", "control.scale_out_load"),
        ("forecast.backtest_s", "at most", "forecast.history_s"),
        ("forecast.bucket_s", "at most", "forecast.backtest_s"),
        ("interval_s", "at most", "control.gap_max_s"),
        ("interval_s", "at most", "wait_max_s"),
        ("interval_s", "at most half of", "signals.stale_s"),
        ("signals.timeout_s", "below", "signals.stale_s"),
    ],
}

_NUMBER: Final = r"([0-9]+(\.[0-9]+)?|\.[0-9]+)"
_TIME_UNIT: Final = "(us|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?)"
_SIZE: Final = f"[0-9]+ ?[bB]?|{_NUMBER} ?[kKmMgGtTpP][iI]?[bB]?"
_BYTE_SIZE: Final = f"[0-9]+ ?[bB]?|{_NUMBER} ?([KMGTP][iI]?B?|[kmgtp][iI]?[bB]?)"
"""A size that cannot be taken for bits, as "10Gb" can."""
_KINDS: Final[Mapping[str, tuple[str, str]]] = {
    "bool": ("boolean", "true|false|on|off|yes|no|1|0"),
    "int": ("integer", "[0-9]+"),
    "float": ("number", f"{_NUMBER}%?"),
    "duration": ("number", f"{_NUMBER}|({_NUMBER} ?{_TIME_UNIT} ?)+"),
    "rate": ("number", f"{_NUMBER} ?([kKMGTP]i?)?(B|bps|bits?)?(/s)?"),
    "price": ("number", _NUMBER),
    "size": ("integer", _SIZE),
    "size_per_s": ("integer", f"{_BYTE_SIZE}|([0-9]+ ?|{_NUMBER} ?[kKMGTP]i?)B/s"),
    "time": ("string", "([01]?[0-9]|2[0-3]):[0-5][0-9]"),
    "str": ("string", ".*"),
}
"""The JSON type of each kind of setting, and the pattern of its text."""


def _chart_fields(cls: type) -> dict[str, Field[Any]]:
    """Return the settings that the values may contain, by dotted name."""
    found = dotted_fields(cls)
    return {name: found[name] for name in found if name.partition(".")[0] not in SET_BY_CHART}


def _describe(field: Field[Any]) -> Schema:
    declared = declaration(field)
    described = {"kind": declared.kind.name, "default": field.default}
    bounds = {
        "min": declared.low,
        "max": declared.high,
        "above": declared.above,
        "below": declared.below,
    }
    for key, bound in bounds.items():
        if declared.kind.type is not str and bound is not None and math.isfinite(bound):
            described[key] = float(bound)
    return described


def settings() -> dict[str, dict[str, Schema]]:
    """Return the kind, default and range of each setting of a node and of the autoscaler."""
    return {
        program: {name: _describe(field) for name, field in _chart_fields(cls).items()}
        for program, cls in (("node", config.NodeConfig), ("autoscaler", AutoscalerSettings))
    }


def _settings_schema(cls: type) -> Schema:
    """Null is allowed, because that is how an upgrade removes a value."""
    nullable = {"type": ["object", "null"]}
    schema = _object() | nullable
    for name, field in _chart_fields(cls).items():
        declared = declaration(field)
        section, _, key = name.rpartition(".")
        parent = schema
        if section:
            parent = schema["properties"].setdefault(section, _object() | nullable)
        json_type, pattern = _KINDS[declared.kind.name]
        parent["properties"][key] = (
            {"enum": [*sorted(declared.choices), None]}
            if declared.choices
            else {"type": sorted({json_type, "string", "null"}), "pattern": f"^({pattern})$"}
        )
    return schema


def _object(*required: str, **properties: Schema) -> Schema:
    schema = {"type": "object", "additionalProperties": False, "properties": properties}
    return schema | ({"required": list(required)} if required else {})


def _record(**properties: Schema) -> Schema:
    return _object(*properties, **properties)


def _text(pattern: str = "") -> Schema:
    return {"type": "string"} | ({"pattern": f"^({pattern})$"} if pattern else {})


def _integer(low: int, high: int) -> Schema:
    return {"type": "integer", "minimum": low, "maximum": high}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/definitions/{name}"}


def schema() -> Schema:
    """Return the schema of the chart's values."""
    flag, mapping = {"type": "boolean"}, {"type": "object"}
    objects = {"type": "array", "items": mapping}
    labels = {"type": "object", "additionalProperties": {"type": ["string", "null"]}}
    label = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
    dns_name = rf"{label}(\.{label})*"
    quantity = _ref("quantity")
    amounts = {"type": ["object", "null"], "properties": {"memory": quantity}}
    pod = {
        "resources": _object(requests=amounts, limits=amounts),
        **dict.fromkeys(("podLabels", "podAnnotations", "nodeSelector"), labels),
        **dict.fromkeys(("tolerations", "topologySpreadConstraints"), objects),
        **dict.fromkeys(("extraEnv", "extraVolumes", "extraVolumeMounts"), objects),
        "affinity": mapping,
        "priorityClassName": _text(f"|{dns_name}"),
    }
    host = pod | {
        "resources": _object("limits", requests=amounts, limits=amounts | {"required": ["memory"]}),
        "settings": _ref("nodeSettings"),
        "logLevel": {"enum": ["debug", "info", "warning", "error"]},
    }
    node = host | {"antiAffinity": {"enum": ["preferred", "required", "none"]}}
    host_path = _text(r"(/[\w.:@+-]+)+")  # also safe to quote in a shell script
    volume = {"size": quantity, "storageClass": _text(f"|{dns_name}")}
    shards = _integer(1, limits.SHARDS_MAX)
    path = "[a-z0-9]+([._-]+[a-z0-9]+)*"
    values = _object(
        image=_object(
            "pullPolicy",
            # With a tag or digest too, for which the templates have a better message.
            repository=_text(rf"|([A-Za-z0-9.:\[\]-]+/)?{path}(/{path})*([:@]\S+)?"),
            tag=_text(r"|\w[\w.-]{0,127}"),
            digest=_text("|sha256:[0-9a-f]{64}"),
            pullPolicy={"enum": ["Always", "IfNotPresent", "Never"]},
        ),
        imagePullSecrets={"type": "array", "items": _record(name=_text(dns_name))},
        zones={
            "type": "array",
            "items": _text(label),
            "uniqueItems": True,
            "maxItems": limits.ZONES_MAX,
        },
        zoneLabel=_text(rf"|({dns_name}/)?\w([\w.-]*\w)?"),
        shards=shards | {"type": ["integer", "null"]},
        maxShards=shards,
        maxUnavailable=shards,
        fullnameOverride=_text(),
        clusterDomain=_text(dns_name),
        listenHost={"enum": ["0.0.0.0", "[::]"]},  # noqa: S104  # in the pod's own network
        commonLabels=labels,
        tolerations=objects,
        lowPriority=_record(enabled=flag),
        node=_object(
            *("resources", "logLevel", "persistence", "coldTier"),
            **node,
            reservedMemory=quantity,
            persistence=_object("size", **volume),
            coldTier=_object(
                "size",
                enabled=flag,
                holdsState=flag,
                volumes=_integer(1, config.DRIVES_MAX),
                **volume,
            ),
            serviceAccountAnnotations=labels,
        ),
        host=_object(
            *("resources", "logLevel", "statePath", "drives", "maxUnavailable"),
            **host,
            enabled=flag,
            excludeMembers=flag,
            lowPriority=flag,
            statePath=host_path,
            seLinuxOptions=_object(**dict.fromkeys(("user", "role", "type", "level"), _text())),
            drives=_record(
                paths={
                    "type": "array",
                    "items": host_path,
                    "uniqueItems": True,
                    "maxItems": config.DRIVES_MAX,
                },
                size=quantity,
                requireMountPoints=flag,
            ),
            maxUnavailable=_text("([1-9][0-9]?|100)%")
            | {"type": ["string", "integer"], "minimum": 1},
        ),
        edge=_object(
            "resources", "logLevel", "replicas", enabled=flag, replicas=_integer(0, 64), **node
        ),
        resp=_record(enabled=flag),
        controller=_object(**pod),
        autoscaler=_object(
            "replicas",
            enabled=flag,
            replicas=_integer(0, 16),
            settings=_settings_schema(AutoscalerSettings),
            **pod,
        ),
        tls=_record(
            mode={"enum": ["generated", "certManager", "existing"]},
            certManager=_object(
                "duration",
                issuerRef=_object(name=_text(dns_name), kind=_text(), group=_text()),
                duration=_text("[1-9][0-9]*h"),
            ),
            existing=_object(
                *("nodeSecret", "clientSecret"),
                nodeSecret=_text(f"|{dns_name}"),
                hostSecret=_text(f"|{dns_name}"),
                clientSecret=_text(f"|{dns_name}"),
            ),
        ),
        admissionPolicy=_record(enabled=flag),
        podDisruptionBudget=_record(enabled=flag),
        networkPolicy=_object(enabled=flag, clients=_ref("peers"), monitoring=_ref("peers")),
        monitoring=_record(
            serviceMonitor=_object(enabled=flag, interval=_text("([0-9]+[hms])+"), labels=labels),
            prometheusRule=_object(
                "runbookUrl", enabled=flag, labels=labels, runbookUrl=_text(r"[^\s#]+")
            ),
            dashboards=_object(enabled=flag, labels=labels, annotations=labels),
        ),
        test=_object(**pod),
        backup=_object(
            *("schedule", "keep"),
            enabled=flag,
            schedule=_text(r"\S.*"),
            suspend=flag,
            location=_text(r"|(s3a?|gs|az|azure|abfss?)://\S+"),
            volumeClaim=_text(f"|{dns_name}"),
            keep=_integer(1, 10_000),
            activeDeadlineSeconds=_integer(1, 30 * 86_400),
            restoreFrom=_text("|[0-9]{8}T[0-9]{6}Z"),
            extraArgs={"type": "array", "items": _text()},
            **pod,
        ),
        chaos=_object(enabled=flag, extraArgs={"type": "array", "items": _text()}, **pod),
        podSecurityContext=mapping,
        securityContext=mapping,
        enabled=flag,  # for the `condition` of a parent chart
        **{"global": mapping},  # Helm adds it to a subchart
    )
    # A key without a value removes the default, and the templates would fail on that obscurely.
    optional = {"shards", "global", "fullnameOverride", "imagePullSecrets", "commonLabels"}
    optional |= {"podSecurityContext", "securityContext", "resp", "backup"}
    optional |= {"tolerations", "lowPriority", "host", "enabled"}
    values["required"] = [name for name in values["properties"] if name not in optional]
    peer = _object(podSelector=mapping, namespaceSelector=mapping, ipBlock=mapping)
    definitions = {
        # Not "512m", which Kubernetes reads as half a byte.
        "quantity": _text(f"{_NUMBER}([KMGTP]i|[kMGTP]|[eE][0-9]+)?")
        | {"type": ["string", "integer"], "minimum": 1},
        "peers": {"type": "array", "items": peer | {"minProperties": 1}},
        "nodeSettings": _settings_schema(config.NodeConfig),
    }
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "$comment": "Generated by deploy/helm/generate.py.",
        **values,
        "definitions": definitions,
    }


def chart(version: str) -> str:
    """Return Chart.yaml for a version of the package. Helm needs SemVer: 1.2.3rc4 is 1.2.3-rc.4."""
    semver = re.sub(r"\.?(a|b|rc|dev)(\d+)$", r"-\1.\2", version)
    text = (CHART / "Chart.yaml").read_text(encoding="utf-8")
    text = re.sub(r"(?m)^version: .*", f"version: {semver}", text)
    return re.sub(r"(?m)^appVersion: .*", f'appVersion: "{version}"', text)


def render() -> dict[Path, str]:
    """Return the text of each generated file."""
    memory = {
        name.lower(): value
        for name, value in vars(memory_budget).items()
        if name.endswith("_BYTES") and not name.startswith("_")
    }
    memory["cold_bytes_per_index_byte"] = COLD_BYTES_PER_INDEX_BYTE
    memory["read_buffer_bytes_max"] = READ_BUFFER_BYTES_MAX
    memory["decode_buffer_bytes_max"] = DECODE_BUFFER_BYTES_MAX
    documents = {
        CHART / "values.schema.json": schema(),
        CHART / "files/settings.json": {**settings(), "orders": _ORDERS, "memory": memory},
    }
    copies = {CHART / "files/alerts.yml": DEPLOY / "prometheus/alerts.yml"} | {
        CHART / "files/dashboards" / path.name: path for path in DEPLOY.glob("grafana/*.json")
    }
    project = tomllib.loads((DEPLOY.parent / "pyproject.toml").read_text(encoding="utf-8"))
    return {
        CHART / "Chart.yaml": chart(project["project"]["version"]),
        **{path: json.dumps(value, indent=1) + "\n" for path, value in documents.items()},
        **{path: source.read_text(encoding="utf-8") for path, source in copies.items()},
    }


if __name__ == "__main__":
    for target, content in render().items():
        target.parent.mkdir(exist_ok=True)
        target.write_text(content, encoding="utf-8")
