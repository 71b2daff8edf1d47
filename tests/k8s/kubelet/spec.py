"""Reads pod specs: which fields the test kubelet implements, and a container's environment."""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable, Iterator, Mapping
from fractions import Fraction
from typing import Any

from tests.k8s.api import Object

Lookup = Callable[[str, str], Object | None]
"""Returns the `secret` or `configMap` of a name in the pod's namespace."""


class MissingObjectError(Exception):
    """A Secret, ConfigMap or key that a pod needs does not exist yet."""


def _any(*names: str) -> dict[str, Any]:
    return dict.fromkeys(names, ...)


# A dict lists the fields of an object, or of each object in a list. A tuple lists the implemented
# values, and an ellipsis allows any.
_FILES = _any("items", "defaultMode", "optional")
_DOWNWARD = {"defaultMode": ..., "items": _any("path", "mode", "fieldRef", "resourceFieldRef")}
_PROBE = {
    "httpGet": {"path": ..., "port": ..., "scheme": ("HTTP",)},
    "tcpSocket": _any("port"),
    **_any("exec", "initialDelaySeconds", "periodSeconds", "timeoutSeconds", "failureThreshold"),
    "successThreshold": (1,),
}
_IDENTITY = {
    **_any("runAsUser", "runAsGroup", "runAsNonRoot"),
    "seccompProfile": {"type": ("RuntimeDefault",)},  # accepted, but not enforced
}
_CONTAINER = {
    **_any("name", "image", "imagePullPolicy", "command", "args", "workingDir", "resources"),
    **_any("terminationMessagePath", "terminationMessagePolicy"),
    "ports": _any("name", "containerPort", "protocol"),
    "env": {
        **_any("name", "value"),
        "valueFrom": _any("fieldRef", "resourceFieldRef", "secretKeyRef", "configMapKeyRef"),
    },
    "envFrom": _any("prefix", "secretRef", "configMapRef"),
    "volumeMounts": _any("name", "mountPath", "readOnly"),
    **dict.fromkeys(("startupProbe", "readinessProbe", "livenessProbe"), _PROBE),
    "lifecycle": {"preStop": _any("exec")},
    "securityContext": {
        **_IDENTITY,
        "readOnlyRootFilesystem": ...,
        "allowPrivilegeEscalation": (False,),
        "privileged": (False,),
        "capabilities": {"drop": ("ALL",), "add": ...},
    },
}
_POD = {
    # The control plane acts on these.
    **_any("affinity", "nodeName", "nodeSelector", "tolerations", "topologySpreadConstraints"),
    **_any("priority", "priorityClassName", "preemptionPolicy", "schedulerName"),
    **_any("serviceAccount", "serviceAccountName", "automountServiceAccountToken"),
    # The kubelet acts on these.
    **_any("hostname", "subdomain", "restartPolicy", "terminationGracePeriodSeconds"),
    "imagePullSecrets": ...,
    "enableServiceLinks": ...,  # headless Services, the only ones that work here, have no links
    "dnsPolicy": ("ClusterFirst",),
    "securityContext": {**_IDENTITY, **_any("fsGroup", "fsGroupChangePolicy")},
    "containers": _CONTAINER,
    "initContainers": {name: _CONTAINER[name] for name in _CONTAINER.keys() - {"env", "envFrom"}},
    "volumes": {
        "name": ...,
        "secret": {"secretName": ..., **_FILES},
        "configMap": {"name": ..., **_FILES},
        "downwardAPI": _DOWNWARD,
        "hostPath": {"path": ..., "type": ("Directory", "DirectoryOrCreate")},
        "emptyDir": _any("medium", "sizeLimit"),
        "persistentVolumeClaim": _any("claimName"),
        "projected": {
            "defaultMode": ...,
            "sources": {
                **_any("secret", "configMap"),
                "downwardAPI": _DOWNWARD,
                "serviceAccountToken": _any("path", "expirationSeconds"),
            },
        },
    },
}
_UNITS = {"": 1, "m": Fraction(1, 1_000)}
_UNITS |= {unit: 1_000 ** (power + 1) for power, unit in enumerate("kMGT")}
_UNITS |= {f"{unit}i": 1_024 ** (power + 1) for power, unit in enumerate("KMGT")}


def unimplemented(spec: Object) -> list[str]:
    """Return the fields of a pod spec that the kubelet would otherwise ignore."""
    extra = ["spec.containers: more than one"] if len(spec["containers"]) > 1 else []
    return [*_unimplemented(spec, _POD, "spec"), *extra]


def _unimplemented(value: Any, allowed: Any, path: str) -> Iterator[str]:
    if allowed is ...:
        return
    if isinstance(value, list):
        for item in value:
            yield from _unimplemented(item, allowed, path)
    elif isinstance(allowed, tuple):
        if value not in allowed:
            yield f"{path}={value}"
    else:
        for name, inner in value.items():
            if name in allowed:
                yield from _unimplemented(inner, allowed[name], f"{path}.{name}")
            else:
                yield f"{path}.{name}"


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace `$(NAME)`. An unknown name stays as it is, and `$$` is a dollar sign."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)",
        lambda found: "$" if found[0] == "$$" else variables.get(found[1], found[0]),
        text,
    )


def quantity(text: str) -> Fraction:
    number = text.rstrip("kmKMGTi")
    return Fraction(number) * _UNITS[text[len(number) :]]


def data(lookup: Lookup, kind: str, name: str, *, optional: bool = False) -> dict[str, bytes]:
    """Return the contents of a `secret` or `configMap`."""
    found = lookup(kind, name)
    if found is None and not optional:
        raise MissingObjectError(f'{kind} "{name}" not found')
    decode = base64.b64decode if kind == "secret" else str.encode
    return {key: decode(value) for key, value in (found or {}).get("data", {}).items()}


def downward(pod: Object, source: Object) -> str:
    """Return the value of a `fieldRef` or `resourceFieldRef`."""
    if reference := source.get("resourceFieldRef"):
        section, resource = reference["resource"].split(".")
        amount = quantity(pod["spec"]["containers"][0]["resources"][section][resource])
        return str(math.ceil(amount / (quantity(reference.get("divisor", "1")) or 1)))
    path, _, subscript = source["fieldRef"]["fieldPath"].partition("['")
    section, field = path.split(".")
    if subscript:
        return pod[section].get(field, {}).get(subscript.removesuffix("']"), "")
    return pod[section][field]


def environment(pod: Object, lookup: Lookup) -> dict[str, str]:
    """Return the variables that the pod's container declares."""
    (container,) = pod["spec"]["containers"]
    variables = {}
    for source in container.get("envFrom", []):
        kind = "secret" if "secretRef" in source else "configMap"
        for key, value in data(lookup, kind, **source[f"{kind}Ref"]).items():
            variables[source.get("prefix", "") + key] = value.decode()
    for entry in container.get("env", []):
        source = entry.get("valueFrom")
        if source is None:
            variables[entry["name"]] = expand(entry.get("value", ""), variables)
        elif "fieldRef" in source or "resourceFieldRef" in source:
            variables[entry["name"]] = downward(pod, source)
        else:
            kind = "secret" if "secretKeyRef" in source else "configMap"
            reference = dict(source[f"{kind}KeyRef"])
            key = reference.pop("key")
            if (value := data(lookup, kind, **reference).get(key)) is not None:
                variables[entry["name"]] = value.decode()
            elif not reference.get("optional"):
                raise MissingObjectError(f'{kind} "{reference["name"]}" has no key "{key}"')
    return variables
