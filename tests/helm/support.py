"""Renders the chart with the real helm, which needs no cluster for that."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from deploy.helm.generate import CHART

Object = dict[str, Any]

NEEDS_HELM = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("helm"), reason="helm is not on PATH"),
]
ZONES = ["us-east-1a", "us-east-1b", "us-east-1c"]
PRODUCTION = {"image.repository": "registry.example:5000/kvorum", "zones": ZONES}
NODE_NAME = "ip-10-100-200-250.ap-southeast-2.compute.internal"
_NOTES_AS_OBJECT = """
apiVersion: v1
kind: ConfigMap
metadata:
  name: notes
data:
  text: {{ include (print .Template.BasePath "/NOTES.txt") . | toJson }}
"""
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


class HelmError(Exception):
    """helm failed; the message is its output."""


def helm(*arguments: str | Path, values: Object | None = None) -> str:
    """Run helm with a values file that has `values`, whose keys are dotted paths."""
    nested: Object = {}
    for path, value in (values or {}).items():
        *parents, key = path.split(".")
        target = nested
        for parent in parents:
            target = target.setdefault(parent, {})
        target[key] = value
    result = subprocess.run(
        [shutil.which("helm"), *arguments, *(["--values=-"] if values else [])],
        input=json.dumps(nested),
        env=os.environ | {"KUBECONFIG": os.devnull},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise HelmError(result.stdout + result.stderr)
    return result.stdout


def render(
    values: Object | None = None,
    *flags: str,
    chart: Path = CHART,
    namespace: str = "ml",
    release: str = "kv",
) -> dict[str, Object]:
    """Return the objects of a production release with `values`, by "Kind/name"."""
    arguments = ("template", release, chart, f"--namespace={namespace}", "--kube-version=1.34.0")
    text = helm(*arguments, *flags, values=PRODUCTION | (values or {}))
    documents = [one for one in yaml.load_all(text, _LOADER) if one]
    found = {f"{one['kind']}/{one['metadata']['name']}": one for one in documents}
    assert len(found) == len(documents)
    return found


def notes(folder: Path, values: Object, *flags: str) -> str:
    """Return the notes of a release, from a copy of the chart in `folder`."""
    # Only `helm install` prints them, and Helm 3 needs a cluster even for its dry run.
    chart = shutil.copytree(CHART, folder / "chart", dirs_exist_ok=True)
    (chart / "templates/notes.yaml").write_text(_NOTES_AS_OBJECT)
    return render(values, *flags, chart=chart)["ConfigMap/notes"]["data"]["text"]


def pods(objects: dict[str, Object]) -> dict[str, Object]:
    """Return each pod or pod template, by the key of its object."""
    found = {}
    for key, one in objects.items():
        spec = one.get("spec", {})
        pod = spec.get("jobTemplate", one).get("spec", {}).get("template", one)
        if "containers" in pod.get("spec", {}):
            found[key] = pod
    return found


def environment(workload: Object, index: int = 0) -> dict[str, str]:
    """Return the variables of one of its pods, expanded as the kubelet does."""
    fields = {
        "metadata.name": f"{workload['metadata']['name']}-{index}",
        "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
        "metadata.labels['topology.kubernetes.io/zone']": "",
        "spec.nodeName": NODE_NAME,
        "status.podIP": "10.1.2.3",
    }
    found: dict[str, str] = {}
    for one in workload["spec"]["template"]["spec"]["containers"][0]["env"]:
        text = one["value"] if "value" in one else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        found[one["name"]] = re.sub(
            r"\$\$|\$\((\w+)\)", lambda m: found[m[1]] if m[1] else "$", text
        )
    return found
