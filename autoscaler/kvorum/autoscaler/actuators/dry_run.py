"""The actuator that only logs."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from typing import Final

from kvorum.autoscaler.actuators import Instance
from kvorum.placement.topology import ClusterMap

_LOG: Final = logging.getLogger(__name__)


class DryRunActuator:
    """Starts and stops nothing. With it, the autoscaler does not change the cluster either."""

    def __init__(self) -> None:
        self._edges = 0

    async def check(self, cluster_map: ClusterMap, *, resumes: bool = False) -> None:
        """See `Actuator.check`."""

    async def instances(self) -> Sequence[Instance]:
        """See `Actuator.instances`."""
        return ()

    async def provide(self, shards: Collection[int], zones: Sequence[str]) -> None:
        """See `Actuator.provide`."""
        _LOG.info("dry run: would run shards=%s zones=%s", sorted(shards), ",".join(zones))

    async def stop(self, instances: Sequence[Instance]) -> None:
        """See `Actuator.stop`."""
        _LOG.info("dry run: would stop instances=%s", [one.id for one in instances])

    async def scale_edges(self, count: int) -> None:
        """See `Actuator.scale_edges`."""
        if count != self._edges:
            _LOG.info("dry run: would run edges=%d", count)
        self._edges = count
