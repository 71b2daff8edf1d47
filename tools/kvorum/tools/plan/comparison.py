"""Compares the choices, and finds the assumption on which the outcome depends most."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from kvorum.tools.plan.assumptions import Inputs
from kvorum.tools.plan.estimate import HOURS_PER_MONTH, PLACEMENTS, Option, Site, best, options
from kvorum.tools.plan.flags import FROM_LOG, nearest_valid
from kvorum.tools.plan.on_hosts import host_nodes, offload
from kvorum.tools.plan.workload import Workload

FACTORS: Final = (2, 4)
"""By which each assumption is varied, in both directions."""
_GAIN_SHARE_MIN: Final = 0.02
"""Of the cost of prefill. A smaller gain over offload is within the plan's error."""
_SHARES: Final = ("sticky", "reuse")
_VARIED: Final = (
    *_SHARES,
    *("reuse_after", "prefill_rate", "link_rate", "host_memory"),
    *("gpu_price", "cpu_price", "memory_price"),
)
"""Those that users know least come first, and are named if several reverse the verdict."""
_OF_DISKS: Final = ("disk_rate", "disk_price", "disk_writes_per_day")
_IF_GIVEN: Final = ("host_cpus", "node_rate", "local_rate", "remote_rate", "node_price")
"""Otherwise they follow from the traffic and the CPUs."""


class Comparison(NamedTuple):
    """The best size of each choice.

    Attributes:
        placements: of Kvorum on its own nodes.
        cluster: the best choice with Kvorum.
        gain: its net saving beyond offload's, as a share of what prefill costs without any cache.
    """

    offload: Option
    hosts: Option | None
    placements: list[Option]
    cluster: Option
    gain: float

    @property
    def pays(self) -> bool:
        """Whether Kvorum is recommended."""
        return self.cluster.carries and self.gain > _GAIN_SHARE_MIN


class Variation(NamedTuple):
    """Another value of one assumption, and whether it reverses the verdict."""

    assumption: str
    value: float
    reverses: bool


def compare(workload: Workload, site: Site, own: Option | None = None) -> Comparison:
    """Return the comparison. With `own`, own nodes keep that size and placement."""
    if own is None:
        placements = [best(options(workload, site, placement)) for placement in PLACEMENTS]
    else:
        placements = [best(options(workload, replace(site, shards=own.shards), own.placement))]
    free, hosts = offload(workload, site), host_nodes(workload, site)
    own = best(placements)
    cluster = own if hosts is None else best([hosts, own])
    prefill_cost = HOURS_PER_MONTH * workload.busy_gpus * workload.gpu_price
    gain = ((cluster.net if cluster.carries else min(cluster.net, 0)) - free.net) / prefill_cost
    return Comparison(free, hosts, placements, cluster, gain)


def deciding(inputs: Inputs, base: Comparison) -> Variation:
    """Return the smallest variation that reverses the verdict, or else the one that is closest."""
    own = best(base.placements)
    outcomes: dict[tuple[str, float], Comparison] = {}
    for factor in FACTORS:
        outcomes = {
            change: compare(*inputs.vary(*change), own) for change in _changes(inputs, factor)
        }
        for change, outcome in outcomes.items():
            # Own nodes of another size may still pay.
            if outcome.pays != base.pays and compare(*inputs.vary(*change)).pays != base.pays:
                return Variation(*change, reverses=True)
    ranked = sorted(outcomes, key=lambda change: outcomes[change].gain, reverse=not base.pays)
    return Variation(*ranked[0], reverses=False)


def _changes(inputs: Inputs, factor: float) -> Iterator[tuple[str, float]]:
    flags = inputs.assumptions
    names = [name for name in _IF_GIVEN if inputs.given[name] is not None]
    names += [name for name in _VARIED if not (flags["log"] and name in FROM_LOG)]
    if flags["host_disk"] or flags["node_disk"]:
        names += _OF_DISKS
    for name in names:
        for scale in (factor, 1 / factor):
            # For a share, the rest is scaled: 85 % becomes 70 % and 92.5 %.
            scaled = 1 - (1 - flags[name]) * scale if name in _SHARES else flags[name] * scale
            if (value := nearest_valid(name, scaled)) != flags[name]:
                yield name, value
