"""Judges the health of nodes and of a cluster, and waits for it."""

from __future__ import annotations

import asyncio
import enum
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from kvorum.client import (
    AsyncAdmin,
    GroupReplica,
    NodeHealth,
    NodeState,
    NodeStatus,
    Topology,
)
from kvorum.core import error_fields
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    UnavailableError,
)
from kvorum.core.status.members import MemberReport, group_leader, member_faults
from kvorum.core.status.tenants import (
    ARENA_WAITING,
    ARENA_WAITING_TEXT,
    CLOSE_DEFAULT_HINT,
    DEFAULT_EXPOSED,
)

_POLL_S: Final = 0.25
_EXPOSED: Final = (
    f"there are several tenants, but default does not require a token; {CLOSE_DEFAULT_HINT}"
)


def reasons(node: NodeHealth) -> dict[str, tuple[str, ...]]:
    """Return why each check fails, by its name in JSON."""
    return {"live": node.not_live, "ready": node.not_ready, "safe_to_stop": node.not_safe_to_stop}


def passes(nodes: Sequence[NodeHealth], checks: Collection[str]) -> bool:
    """Return whether all nodes pass the named checks."""
    return not any(reasons(node)[check] for node in nodes for check in checks)


async def wait_for(
    admin: AsyncAdmin, names: Sequence[str], checks: Collection[str], wait_s: float
) -> list[NodeHealth]:
    """Return the nodes' health once they pass `checks`, or as it is after `wait_s`."""
    end_s = time.monotonic() + wait_s
    while True:
        is_last = time.monotonic() >= end_s
        try:
            nodes = await admin.health(*names)
        except (UnavailableError, DeadlineError):  # the only endpoint may be restarting
            if is_last:
                raise
        except InvalidArgumentError as error:  # the node may not have joined yet
            if is_last or error.field != error_fields.NODE:
                raise
        else:
            if is_last or passes(nodes, checks):
                return nodes
        await asyncio.sleep(_POLL_S)


def describe(node: NodeHealth, checks: Collection[str]) -> str:
    """Return a line with the results of `checks`, and one for each reason and cost."""
    shown = {check: why for check, why in reasons(node).items() if check in checks}
    results = [f"{'not ' if why else ''}{check.replace('_', ' ')}" for check, why in shown.items()]
    lines = dict.fromkeys(f"  {line}" for why in shown.values() for line in why)
    costs = [f"  note: {cost}" for cost in node.stop_costs] if "safe_to_stop" in shown else []
    return "\n".join([f"{node.node}: {', '.join(results)}", *lines, *costs])


class Health(enum.StrEnum):
    """The overall health of the cluster."""

    OK = "ok"
    """Every node is ready, and every group has a leader and all its voters."""
    DEGRADED = "degraded"
    """All shards respond, but a node is down, not ready or at a limit, or a group lacks a voter."""
    DOWN = "down"
    """A shard has no node that is up, or a group has no leader."""


def idle_shards(topology: Topology, nodes: Iterable[NodeStatus]) -> set[int]:
    """Return the shards without slots, except shard 0, which hosts the control group."""
    shards = {node.info.shard for node in nodes}
    return {shard for shard in shards if shard and not topology.slots_by_shard.get(shard)}


def health(nodes: Iterable[NodeStatus], idle: Collection[int] = ()) -> Health:
    """Derive the cluster's health from the nodes' statuses, ignoring the `idle` shards."""
    return worst(problems(nodes, idle))


def worst(found: Iterable[tuple[Health, str]]) -> Health:
    """Return the highest severity among problems."""
    severities = {severity for severity, _ in found}
    return next((one for one in (Health.DOWN, Health.DEGRADED) if one in severities), Health.OK)


def arena_problems(counters: Mapping[str, Mapping[str, int]]) -> Iterator[tuple[Health, str]]:
    """Yield a problem for each node of any kind that cannot serve every tenant."""
    for name, of_node in counters.items():
        if of_node.get(ARENA_WAITING):
            yield Health.DEGRADED, f"node {name}: {ARENA_WAITING_TEXT}"


def problems(nodes: Iterable[NodeStatus], idle: Collection[int]) -> Iterator[tuple[Health, str]]:
    """Yield the severity and description of each problem, ignoring the `idle` shards."""
    needed = [node for node in nodes if node.info.shard not in idle]
    if not needed:
        yield Health.DOWN, "the cluster has no nodes"
    served = {node.info.shard for node in needed if state_of(node) == "up"}
    for shard in sorted({node.info.shard for node in needed} - served):
        yield Health.DOWN, f"shard {shard} has no node that is up"
    for group in consensus_groups(needed):
        yield from _group_problems(group)
    if any(node.counters.get(DEFAULT_EXPOSED) for node in needed):
        yield Health.DEGRADED, _EXPOSED
    reports = [MemberReport(x.info.name, x.info.shard, state_of(x), x.counters) for x in needed]
    for fault in member_faults(reports).values():
        yield from ((Health.DEGRADED, problem) for problem in fault.problems)


def _group_problems(group: dict[str, Any]) -> Iterator[tuple[Health, str]]:
    if group["leader"] is None:
        yield Health.DOWN, f"group {group['group']} has no leader"
    for replica in group["replicas"]:
        if replica["halted"] or not replica["is_voter"]:
            what = "has halted" if replica["halted"] else "does not vote"
            yield Health.DEGRADED, f"node {replica['node']} {what} in group {group['group']}"


def state_of(node: NodeStatus) -> str:
    """Return "up" or "draining" as reported by the node, or "down" if it is unreachable."""
    if not node.reachable:
        return NodeState.DOWN.name.lower()
    state = NodeState.DRAINING if node.info.state is NodeState.DRAINING else NodeState.UP
    return state.name.lower()


def consensus_groups(nodes: Iterable[NodeStatus]) -> list[dict[str, Any]]:
    """Return every consensus group, with the leader known to the replica of the highest term."""
    replicas: dict[str, list[tuple[str, GroupReplica]]] = {}
    for node in nodes:
        for replica in node.groups:
            replicas.setdefault(replica.group, []).append((node.info.name, replica))
    return [_group(name, found) for name, found in sorted(replicas.items())]


def _group(name: str, replicas: Sequence[tuple[str, GroupReplica]]) -> dict[str, Any]:
    return {
        "group": name,
        "leader": group_leader((replica.term, replica.leader) for _, replica in replicas),
        "term": max(replica.term for _, replica in replicas),
        "commit_index": max(replica.commit_index for _, replica in replicas),
        "replicas": [
            {
                "node": node,
                "role": replica.role,
                "is_voter": replica.is_voter,
                "applied_index": replica.applied_index,
                "log_bytes": replica.log_bytes,
                "halted": replica.halted or None,
                "refused": dict(replica.refused),
            }
            for node, replica in replicas
        ],
    }
