"""Chooses the pods that a rollout restarts next, one zone at a time. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from kvorum.autoscaler.kubernetes.objects import Pod, StatefulSet

_NAMED_MAX: Final = 3


class Fleet(NamedTuple):
    """A cluster's name, its StatefulSets by zone in rollout order, and their pods."""

    name: str
    sets: Mapping[str, StatefulSet]
    pods: tuple[Pod, ...]

    def outdated(self) -> list[Pod]:
        """Return the pods that do not run their StatefulSet's template and are meant to stay."""
        return [
            pod
            for pod in self.pods
            if pod.shard < self.sets[pod.zone].replicas
            and self.sets[pod.zone].revision not in ("", pod.revision)
        ]

    def unavailable(self, zone: str, shards: Collection[int]) -> set[int]:
        """Return those of `shards` that have no ready pod in `zone`."""
        up = (pod for pod in self.pods if pod.is_ready and not pod.is_terminating)
        return set(shards) - {pod.shard for pod in up if pod.zone == zone}

    def describe_unavailable(self, shards: Collection[int]) -> str:
        """Name the first pods of `shards` that are not ready; empty if there are none."""
        seats = [f"{z}-{n}" for z in self.sets for n in sorted(self.unavailable(z, shards))]
        more = f" and {len(seats) - _NAMED_MAX} more" if len(seats) > _NAMED_MAX else ""
        return ", ".join(f"{self.name}-{seat}" for seat in seats[:_NAMED_MAX]) + more


class Restart(NamedTuple):
    """The next part of a rollout.

    Attributes:
        text: a description for operators.
        now: pods that are not ready, so that restarting them takes nothing away.
        if_safe: ready pods, each to be restarted only if it reports that it is safe to stop.
    """

    text: str
    now: tuple[Pod, ...] = ()
    if_safe: tuple[Pod, ...] = ()


def not_running(fleet: Fleet) -> list[Pod]:
    """Return the outdated pods that serve nothing and can be replaced even if the cluster is down.

    A pod is spared while a newer one of another zone is not ready with the current template: that
    template may be the bad one, and the pod may only be restarting.
    """
    unproven = [
        pod
        for pod in fleet.pods
        if pod.revision == fleet.sets[pod.zone].revision and not pod.is_ready
    ]
    return [
        pod
        for pod in fleet.outdated()
        if not (pod.is_started or pod.is_terminating)
        and not any(one.zone != pod.zone and one.created_s > pod.created_s for one in unproven)
    ]


def next_restart(fleet: Fleet, serving: Collection[int], max_unavailable: int) -> Restart | None:
    """Return what to restart, or None if all pods are current. `serving` shards hold data."""
    outdated = fleet.outdated()
    if not outdated:
        return None
    waiting = [zone for zone in fleet.sets if any(pod.zone == zone for pod in outdated)]
    disrupted = [zone for zone in fleet.sets if fleet.unavailable(zone, serving)]
    zone = (disrupted or waiting)[0]
    if len(disrupted) > 1 or zone not in waiting:
        return Restart(f"the rollout is waiting for {fleet.describe_unavailable(serving)}")
    pods = sorted(pod for pod in outdated if pod.zone == zone and not pod.is_terminating)
    room = 0 if disrupted else max_unavailable  # in batches, each of which starts with an eviction
    late = f": waiting for {fleet.describe_unavailable(serving)}" if disrupted else ""
    return Restart(
        f"restarting the pods in {zone}{late}",
        now=tuple(pod for pod in pods if pod.is_started and not pod.is_ready),
        if_safe=tuple(pod for pod in pods if pod.is_ready)[:room],
    )
