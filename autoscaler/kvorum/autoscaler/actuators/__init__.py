"""Actuators start and stop nodes. They never move data or change the cluster's members."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol

from kvorum.placement.topology import ClusterMap


class Instance(NamedTuple):
    """A machine or process group of a shard. An `id` is never used again once it was stopped."""

    id: str
    shard: int


class NodeProvider(Protocol):
    """Every method is idempotent, does not wait for nodes, and raises `KvorumError` on failure."""

    async def instances(self) -> Sequence[Instance]:
        """Return the instances that are starting or running."""

    async def provide(self, shards: Collection[int], zones: Sequence[str]) -> None:
        """Work towards one node in each of `zones` for each of `shards`. Stops nothing."""

    async def stop(self, instances: Sequence[Instance]) -> None:
        """Stop exactly these instances and discard their state."""


class Actuator(NodeProvider, Protocol):
    """What the autoscaler needs besides the nodes of shards."""

    async def check(self, cluster_map: ClusterMap, *, resumes: bool = False) -> None:
        """Raise `InvalidArgumentError` if the settings do not fit the cluster.

        With `resumes`, this kind of actuator has scaled the cluster before.
        """

    async def scale_edges(self, count: int) -> None:
        """Run this many edge nodes."""
