"""Describes the installed API, flags, settings, metrics and Helm values, one line per name.

A line is a name followed by its properties. `0=key` is a positional parameter, `key=` a keyword
parameter, and `!key` a required one. Settings appear as parameters of the settings classes.
"""

import ast
import dataclasses
import enum
import importlib
import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import click
import msgspec
import yaml

import kvorum
from kvorum.autoscaler import settings as autoscaler_settings
from kvorum.cli.main import group
from kvorum.client import AsyncAdmin
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.engines.vllm.options import Options
from kvorum.client.monitoring import metrics as client_metrics
from kvorum.node.config import NodeConfig
from kvorum.node.control.reporting import catalog
from kvorum.node.edge.status import EDGE_METRICS
from kvorum.node.host.status import HOST_METRICS
from kvorum.node.member.reporting import audit_metrics, autoscaler_metrics, model_metrics
from kvorum.placement.cluster_file_schema import ClusterDocument
from tests.integration.support.release import REPOSITORY

NEEDS_ENGINE = (
    "kvorum.client.engines.lmcache",
    "kvorum.client.engines.sglang",
    "kvorum.client.engines.vllm",
    "kvorum.client.prompts.chat.litellm",
)
"""`describe_connectors` has the names of these modules."""


def describe_name(path):
    """Return the properties of `module` or `module:name.member`, or None if it does not exist."""
    module, _, qualified = path.partition(":")
    value = importlib.import_module(module)
    for name in filter(None, qualified.split(".")):
        if value is AsyncAdmin and not hasattr(value, name):  # its parts are set by `__init__`
            value = type(getattr(AsyncAdmin("127.0.0.1:7411"), name, None))
        elif hasattr(value, name):
            value = getattr(value, name)
        elif any(name in inspect.get_annotations(base) for base in getattr(value, "__mro__", ())):
            value = None  # a field without a default
        else:
            return None
    return list(_properties(value))


def _properties(value):
    if isinstance(value, enum.Enum):
        yield f"value={value.value!r}".replace(" ", "_")
    if isinstance(value, enum.EnumType):
        return
    try:
        parameters = inspect.signature(value).parameters
    except (TypeError, ValueError):
        return
    yield "async" if inspect.iscoroutinefunction(value) else "def"
    for index, parameter in enumerate(p for p in parameters.values() if p.name != "self"):
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_variadic or parameter.name.startswith("_"):
            continue
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{index}={parameter.name}"
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield f"{parameter.name}="
        if parameter.default is parameter.empty:
            yield f"!{parameter.name}"


def describe_commands(command=group, path="kvorum"):
    """Return the properties of every command and flag."""
    arguments = [param for param in command.params if isinstance(param, click.Argument)]
    lines = {path: []}
    for param in command.params:
        flags = param.opts + param.secondary_opts
        if param in arguments:
            flags = [f"argument{arguments.index(param)}"]
        if param.required:
            lines[path].append(f"!{flags[0]}")
        properties = ["flag" if getattr(param, "is_flag", False) else "value"]
        properties += [f"choice={choice}" for choice in getattr(param.type, "choices", ())]
        properties += [f"env={param.envvar}"] if param.envvar else []
        properties += ["repeated"] if param.multiple or param.nargs < 0 else []
        lines |= {f"{path}/{flag}": properties for flag in flags}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            lines |= describe_commands(command.get_command(context, name), f"{path}/{name}")
    return lines


def describe_settings():
    """Return the keys of the settings files, connectors' options, requests and variables."""
    lines = {f"node/{field.name}": [] for field in dataclasses.fields(NodeConfig)}
    sections = {"": autoscaler_settings.AutoscalerSettings, **autoscaler_settings.SECTIONS}
    for section, cls in sections.items():
        for field in dataclasses.fields(cls):
            if field.name not in sections:
                name = f"{section}.{field.name}".lstrip(".")
                lines[f"autoscaler/{name}"] = [f"env={autoscaler_settings.environment_of(name)}"]
    lines |= {f"connector/{field.name}": [] for field in dataclasses.fields(Options)}
    for path in (path for root in kvorum.__path__ for path in Path(root).rglob("*.py")):
        if '"KVORUM_' in (text := path.read_text()):
            strings = (n.value for n in ast.walk(ast.parse(text)) if isinstance(n, ast.Constant))
            lines |= {f"env/{s}": [] for s in strings if re.fullmatch(r"KVORUM_\w+", str(s))}
    request = msgspec.json.schema(RequestParams)
    lines |= _describe_schema(request, "request", request, required=True)
    schema = msgspec.json.schema(ClusterDocument, schema_hook=lambda _: {"title": "any"})
    return lines | dict(_describe_schema(schema, "cluster-file", schema, required=True))


def describe_metrics():
    """Return the type and labels of each metric. The connectors export those of the client."""
    sources = {
        "node": catalog.METRICS,
        "host": (*HOST_METRICS, *catalog.SHARED_METRICS),
        "edge": EDGE_METRICS,
        "audit": audit_metrics.METRICS,
        "model": model_metrics.METRICS,
        "autoscaler": autoscaler_metrics.METRICS,
        "client": client_metrics.METRICS,
    }
    return {
        f"{source}/{metric.name}": [metric.kind, *(f"label={name}" for name in metric.labels)]
        for source, metrics in sources.items()
        for metric in metrics
    }


def describe_helm():
    """Return the chart's values and the fields of its custom resource."""
    chart = REPOSITORY / "deploy/helm/kvorum"
    schema = json.loads((chart / "values.schema.json").read_text())
    lines = dict(_describe_schema(schema, "values", schema))
    resource = yaml.safe_load((chart / "crds/kvorumclusters.yaml").read_text())["spec"]
    for version in resource["versions"]:
        path = f"{resource['group']}/{version['name']}/{resource['names']['kind']}"
        lines |= _describe_schema(version["schema"]["openAPIV3Schema"], path, {}, required=True)
    return lines


def _describe_schema(schema, path, root, *, required=False):
    """Yield the keys of a JSON schema. `required` is for documents that have no defaults."""
    if "$ref" in schema:
        _, section, name = schema["$ref"].split("/")
        schema = root[section][name]
    types = schema.get("type", [])
    properties = [f"type={name}" for name in ([types] if isinstance(types, str) else types)]
    properties += [f"choice={choice}" for choice in schema.get("enum", ())]
    properties += [f"!{key}" for key in schema.get("required", ()) if required]
    children = {f"{path}.{key}": child for key, child in schema.get("properties", {}).items()}
    for option in [schema, *schema.get("anyOf", ())]:
        children |= {f"{path}[]": option["items"]} if "items" in option else {}
    yield path, properties
    for name, child in children.items():
        yield from _describe_schema(child, name, root, required=required)


def describe_connectors():
    """Return the classes that engines load by name. The stubs need a process of their own."""
    command = [sys.executable, Path(__file__).with_name("connectors.py")]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return {name: properties for name, *properties in map(str.split, output.splitlines())}


SNAPSHOTS = {
    "cli.txt": describe_commands,
    "connectors.txt": describe_connectors,
    "helm.txt": describe_helm,
    "metrics.txt": describe_metrics,
    "settings.txt": describe_settings,
}
"""The files of a release besides api.txt, and the function that describes each."""


def write_snapshot(path, lines):
    path.write_text("".join(" ".join([name, *lines[name]]) + "\n" for name in sorted(lines)))


def read_snapshot(path):
    rows = map(str.split, path.read_text().splitlines())
    return {name: properties for name, *properties in rows}


def breaking_changes(released, current):
    """List the removed names and properties, and the newly required parameters."""
    changes = []
    for name, before in released.items():
        after = current.get(name)
        if after is None:
            changes.append(f"{name} was removed")
            continue
        changes += [f"{name} lost {p}" for p in before if p not in after and p[0] != "!"]
        changes += [f"{name} requires {p[1:]}" for p in after if p not in before and p[0] == "!"]
    return changes
