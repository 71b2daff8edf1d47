"""The models that engines serve from a cluster's namespaces."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kvorum.client.types.topology import NodeStatus


@dataclass(frozen=True, slots=True)
class ModelInfo:
    """Internal: a namespace that engines use.

    Attributes:
        tenant: owning tenant.
        namespace: its name.
        names: the names under which vLLM serves its model, the most recently reported first.
        engines: the number of running engines.
        used_s: seconds since its last prompt or hit; None if it has had none.
        key_layout: how its latest engine derives keys; empty if none has reported that.
    """

    tenant: str
    namespace: str
    names: tuple[str, ...]
    engines: int
    used_s: float | None
    key_layout: str


def model_reports(nodes: Iterable[NodeStatus]) -> list[dict[str, Any]]:
    """Return the models that the most advanced replica of the control group reports.

    Their `buffer_reasons` are those of all replicas, because an engine reports to only one.
    """

    def applied_index(node: NodeStatus) -> int:
        return max((one.applied_index for one in node.groups if one.group == "control"), default=-1)

    reports: dict[tuple[str, str], dict[str, Any]] = {}
    for rank, node in enumerate(sorted(nodes, key=applied_index, reverse=True)):
        for model in node.models:
            name = model["tenant"], model["namespace"]
            if rank == 0:
                reports[name] = dict(model)
            elif report := reports.get(name):
                report["buffer_reasons"] = model["buffer_reasons"] | report["buffer_reasons"]
    return list(reports.values())


def model_info(model: Mapping[str, Any]) -> ModelInfo:
    """Convert one of `model_reports`."""
    return ModelInfo(
        model["tenant"],
        model["namespace"],
        tuple(model["names"]),
        sum(model["engines"].values()),
        model["idle_s"],
        model["key_layout"],
    )
