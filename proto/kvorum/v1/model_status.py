"""The models in the JSON form of `kvorum status` and the status page, and their problems."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvorum.core.status.account import account_status, gpu_s_per_token
from kvorum.v1 import usage_pb2

SERVING: Final = "serving"
REFUSED: Final = "refused"
STOPPED: Final = "stopped"
BUFFER_HINT: Final = (
    "such hits are correct, but slower; run a host node with the default writable_arena on the "
    "engine's machine, in a cluster with one tenant, and see the engine's log"
)


def describe_model(status: usage_pb2.ModelStatus) -> dict[str, Any]:
    """Return a status in which an unknown figure is None."""
    cost_s = gpu_s_per_token(status.totals)
    last_hour = account_status(status.recent, gpu_s_per_token(status.recent) or cost_s)
    total = account_status(status.totals, cost_s)
    if not status.is_on_hosts:  # only the directory of the hosts knows the age of an eviction
        for account in filter(None, (last_hour, total)):
            account["doubling_gain"] = None
    return {
        "tenant": status.tenant,
        "namespace": status.namespace,
        "names": list(status.names),
        "on_hosts": status.is_on_hosts,
        "idle_s": status.idle_s if status.HasField("idle_s") else None,
        "engines": {state: status.engines.get(state, 0) for state in (SERVING, REFUSED, STOPPED)},
        "engine_names": list(status.engine_names),
        "buffer_reasons": dict(status.buffer_reasons),
        "prefill_gpu_s_per_token": cost_s,
        "last_hour": last_hour,
        "total": total,
        "key_layout": status.key_layout,
    }


def model_label(model: Mapping[str, Any]) -> str:
    """Return a model's first served name, or else its namespace."""
    label: str = next(iter(model["names"]), model["namespace"])
    return label


def public_models(models: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the models without their internals, each with a `label` that no other one has."""
    has_tenants = len({model["tenant"] for model in models}) > 1
    labels = [f"{model['tenant']}/" * has_tenants + model_label(model) for model in models]
    counts = Counter(labels)
    return [
        {name: value for name, value in model.items() if name != "key_layout"}
        | {"label": label if counts[label] == 1 else f"{label} ({model['namespace']})"}
        for label, model in zip(labels, models, strict=True)
    ]


def limiting_resource(host_total: Mapping[str, int]) -> str:
    """Return what decides how much the hosts keep. Their drives have a copy of their memory."""
    return "disk" if host_total["disk_size_bytes"] > host_total["arena_bytes"] else "memory"


def buffer_warnings(models: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line for each of `public_models` with engines that load hits through a buffer."""
    for model in models:
        if reasons := model["buffer_reasons"]:
            engine, reason = min(reasons.items())
            others = f" and {len(reasons) - 1} more load" if len(reasons) > 1 else " loads"
            yield f"engine {engine}{others} hits of {model['label']} through a buffer: {reason}"


def serving_problems(
    models: Sequence[Mapping[str, Any]], hosts: Sequence[Mapping[str, Any]]
) -> Iterator[str]:
    """Yield why the engines of `public_models` are not served. Single hosts may come and go."""
    states = [host["state"] for host in hosts]
    has_users = any(model["on_hosts"] and any(model["engines"].values()) for model in models)
    is_unintended = has_users or any(state != "leaving" for state in states)
    if is_unintended and all(host["problem"] for host in hosts):
        yield "no host node serves"
    for model in models:
        engines, label = model["engines"], model["label"]
        running = sum(engines.values())
        if engines[REFUSED]:
            yield (
                f"the members refuse the token of {engines[REFUSED]} of {running} engines of "
                f"{label}; give them a current token of tenant {model['tenant']}"
            )
        elif running and not engines[SERVING]:
            yield f"audits have stopped every engine of {label}"
