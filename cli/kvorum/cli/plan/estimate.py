"""Estimates the saving and the cost of each kind of cache for one workload. Does no I/O.

Every saving is relative to the engines' prefix caches in GPU memory alone.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.autoscaler.control import ControlSettings
from kvorum.cli.plan.flags import POD_BYTES_MIN
from kvorum.cli.plan.workload import ZONES, Workload
from kvorum.core import limits
from kvorum.core.zone_prices import GB, ZonePrices
from kvorum.node.engine.settings import CAPACITY_BYTES_MAX
from kvorum.node.memory_budget import chart_arena_bytes, chart_cold_max

OFFLOAD: Final = "offload"
GPU_HOSTS: Final = "gpu_hosts"
PLACEMENTS: Final = ("spread", "local")
"""Of Kvorum on its own nodes, in three zones."""
HOURS_PER_MONTH: Final = 730
LOAD_MAX: Final = ControlSettings().target_load

_OFFLOAD_BYTES_PER_S_PER_GPU: Final = 25e9
_DISK_POWER_MIN: Final = 39
"""Less than 512 GiB of a larger disk is not tried."""
_DAY_S: Final = 86_400
_GIB: Final = 1 << 30


class Pods(NamedTuple):
    """The memory limit and the available disk of each cache pod, and its price without the disk."""

    memory_bytes: int
    disk_bytes: int
    price: float


class Disks(NamedTuple):
    """The disks of one cache pod."""

    bytes_per_s: float
    gib_price: float
    writes_per_day: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """The machines that a cache can use. Prices are per hour. The GPU hosts are in one zone.

    Attributes:
        shards: the size of the cluster; None to find the best.
    """

    shards: int | None
    hosts: int
    host_pods: Pods
    own_pods: Pods
    node_bytes_per_s: float
    disks: Disks
    prices: ZonePrices


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """One kind of cache at one size. Sizes are totals, and money is per month.

    Attributes:
        placement: `OFFLOAD`, `GPU_HOSTS`, or one of `PLACEMENTS`.
        pod_memory_bytes: the memory limit of one pod.
        load: traffic with clients over the nodes' rate.
        disk_load: reads over the rate that the disks have left beside the writes.
        link_load: the busier direction of the engines' links, over their rate.
        disk_write_share: share of the stored bytes that the disks' rate and endurance allow.
        cached_ratio: share of the prompt tokens that it has, wherever they are needed.
        hit_ratio: share of the prompt tokens that it restores, beyond the engines' own hits.
        fetch_bytes_per_s: the rate of one fetch.
        skips_fetches: whether connectors skip fetches, because those cost more than prefill.
        ttft_s: mean time to the first token, without queueing in the engine.
    """

    placement: str
    shards: int = 0
    pod_memory_bytes: int = 0
    arena_bytes: int
    disk_bytes: int = 0
    load: float = 0.0
    disk_load: float = 0.0
    link_load: float = 0.0
    disk_write_share: float = 0.0
    cached_ratio: float
    hit_ratio: float
    fetch_bytes_per_s: float
    skips_fetches: bool = False
    ttft_s: float
    restored_bytes_per_s: float
    cross_zone_bytes_per_s: float = 0.0
    saving: float
    node_cost: float = 0.0
    disk_cost: float = 0.0
    transfer_cost: float = 0.0
    net: float

    @property
    def carries(self) -> bool:
        """Whether nodes, disks and links all have the reserve that the autoscaler keeps."""
        return max(self.load, self.disk_load, self.link_load) <= LOAD_MAX


def offload(workload: Workload, site: Site) -> Option:
    """Return the estimate for engines that offload to their host's memory, with a sticky router."""
    host_bytes = site.hosts * site.host_pods.memory_bytes
    # Host memory also holds a copy of what the GPUs have.
    size_bytes = max(host_bytes, workload.engine_cache_bytes)
    hit = max(workload.routed_hit_ratio(size_bytes, workload.sticky) - workload.engine_hit_ratio, 0)
    rate = workload.gpus * _OFFLOAD_BYTES_PER_S_PER_GPU
    return Option(
        placement=OFFLOAD,
        arena_bytes=host_bytes,
        cached_ratio=workload.hit_ratio(workload.traffic.lru, size_bytes),
        hit_ratio=hit,
        fetch_bytes_per_s=rate,
        ttft_s=_ttft_s(workload, hit, rate),
        restored_bytes_per_s=workload.requests_per_s * _fetched_bytes(workload, hit),
        saving=_saving(workload, hit),
        net=_saving(workload, hit),
    )


def options(workload: Workload, site: Site, placement: str) -> list[Option]:
    """Return the estimates for the sizes of a Kvorum cluster, by ascending size of its disks."""
    pods, shards_max = site.own_pods, limits.SHARDS_MAX
    if placement == GPU_HOSTS:
        pods = site.host_pods
        shards_max = min(site.hosts // ZONES, shards_max)  # one pod per host
    if pods.memory_bytes < POD_BYTES_MIN:
        return []
    clusters = [
        _Cluster(workload, site, placement, _pods_with(pods, disk_bytes, placement))
        for disk_bytes in _disk_sizes(pods.disk_bytes)
    ]
    sizes = [site.shards] if site.shards else _sizes(shards_max)
    return [cluster.option(size) for cluster in clusters for size in sizes if size <= shards_max]


def _disk_sizes(available_bytes: int) -> list[int]:
    """Return the disk sizes of a pod to try: none, all that there is, and powers of two between."""
    parts = (1 << power for power in range(_DISK_POWER_MIN, available_bytes.bit_length()))
    return sorted({0, *parts, available_bytes})


def _pods_with(pods: Pods, disk_bytes: int, placement: str) -> Pods:
    """Return pods with this disk. On a GPU host, they leave the memory that no arena can use."""
    memory_bytes = pods.memory_bytes
    if placement == GPU_HOSTS:
        enough = bisect.bisect_left(
            range(0, memory_bytes, _GIB),
            CAPACITY_BYTES_MAX,
            key=lambda limit: chart_arena_bytes(max(limit, POD_BYTES_MIN), disk_bytes),
        )
        memory_bytes = min(memory_bytes, enough * _GIB)
    return Pods(memory_bytes, disk_bytes, pods.price)


def _sizes(shards_max: int) -> list[int]:
    """Return the numbers of shards to try: all small ones, and larger ones 3 % apart."""
    sizes = [1]
    while sizes[-1] < shards_max:
        sizes.append(min(sizes[-1] + max(sizes[-1] // 32, 1), shards_max))
    return sizes


def best(found: Sequence[Option]) -> Option:
    """Return the highest net saving that carries its load; without any, the least overloaded."""
    # More nodes do not relieve the engines' links.
    candidates = [option for option in found if option.carries]
    candidates = candidates or [one for one in found if max(one.load, one.disk_load) <= LOAD_MAX]
    if not candidates:
        return min(found, key=lambda option: (round(option.load, 2), option.disk_load, -option.net))
    # A difference of less than 1 a month is no reason for a larger cluster.
    highest = max(option.net for option in candidates)
    return next(option for option in candidates if highest - option.net < 1)


def _saving(workload: Workload, hit: float) -> float:
    return HOURS_PER_MONTH * hit * workload.prefix_cost * workload.busy_gpus * workload.gpu_price


def _fetched_bytes(workload: Workload, hit: float) -> float:
    """Return the mean per request. A request that has all of its reuse fetches one state."""
    return workload.kv_bytes(hit, hit / (workload.traffic.reuse or 1))


def _ttft_s(workload: Workload, hit: float, fetch_bytes_per_s: float) -> float:
    prefill_s = workload.computed_share(hit) * workload.prefill_s
    return prefill_s + _fetched_bytes(workload, hit) / fetch_bytes_per_s


class _Contents(NamedTuple):
    """What a cluster holds.

    Attributes:
        memory_hit_ratio: of a cache that has only the arenas.
        hit_ratio: with the disks.
        written_bytes_per_s: to the disks of one node.
    """

    memory_hit_ratio: float
    hit_ratio: float
    write_share: float = 0.0
    written_bytes_per_s: float = 0.0


class _Cluster:
    """Kvorum with one placement and one kind of pod, at any size."""

    def __init__(self, workload: Workload, site: Site, placement: str, pods: Pods) -> None:
        self._workload = workload
        self._site = site
        self._placement = placement
        self._pods = pods
        self._cold_bytes = chart_cold_max(pods.disk_bytes)
        self._arena_bytes = chart_arena_bytes(pods.memory_bytes, pods.disk_bytes)
        self._own_hit_ratio = workload.engine_hit_ratio
        self._stays_in_zone = placement == "local" and not site.prices.is_fetch_cheaper
        self._copies = 1.0
        if placement == "spread":
            self._copies = limits.REPLICAS_DEFAULT
        elif placement == "local":  # a prefix that another zone uses too is held there again
            moved = workload.traffic.reuse * (1 - workload.same_zone) / workload.new_share
            self._copies = min(1 + moved, ZONES)

    def option(self, shards: int) -> Option:
        """Return the estimate for a number of shards."""
        workload, site, nodes = self._workload, self._site, shards * ZONES
        contents = self._contents(nodes)
        hit = self._restored_share(contents.hit_ratio)
        restored = workload.requests_per_s * _fetched_bytes(workload, hit)
        stored = self._stored_bytes_per_s(self._own_hit_ratio + hit)
        load = (restored + stored) / (nodes * site.node_bytes_per_s)

        disk_share = 1 - self._restored_share(contents.memory_hit_ratio) / hit if hit else 0.0
        disk_read_rate = site.disks.bytes_per_s - contents.written_bytes_per_s
        disk_load = disk_share * restored / (nodes * disk_read_rate)

        # A fetch gets the part of a node's and a disk's rate that other traffic leaves.
        node_rate = site.node_bytes_per_s * (1 - min(load, LOAD_MAX))
        if disk_share > 0:
            node_rate = min(node_rate, disk_read_rate * (1 - min(disk_load, LOAD_MAX)) / disk_share)
        fetch_rate = min(workload.link_bytes_per_s, self._nodes_per_fetch(shards) * node_rate)
        # A prefill delays every running request, and a fetch only its own.
        fetch_s = _fetched_bytes(workload, 1.0) / fetch_rate
        skips = workload.break_even and fetch_s > workload.running_requests * workload.prefill_s
        if skips:
            hit = restored = 0.0

        saving = _saving(workload, hit)
        crossed = self._cross_zone_bytes_per_s(stored, restored, saving)
        transfer_cost = HOURS_PER_MONTH * 3_600 * crossed / GB * site.prices.cross_zone_price
        node_cost = HOURS_PER_MONTH * nodes * self._pods.price
        disk_cost = HOURS_PER_MONTH * nodes * self._pods.disk_bytes / _GIB * site.disks.gib_price
        return Option(
            placement=self._placement,
            shards=shards,
            pod_memory_bytes=self._pods.memory_bytes,
            arena_bytes=nodes * self._arena_bytes,
            disk_bytes=nodes * self._pods.disk_bytes,
            load=load,
            disk_load=disk_load,
            link_load=max(stored, restored) / (workload.engines * workload.link_bytes_per_s),
            disk_write_share=contents.write_share,
            cached_ratio=contents.hit_ratio,
            hit_ratio=hit,
            fetch_bytes_per_s=fetch_rate,
            skips_fetches=skips,
            ttft_s=_ttft_s(workload, hit, fetch_rate),
            restored_bytes_per_s=restored,
            cross_zone_bytes_per_s=crossed,
            saving=saving,
            node_cost=node_cost,
            disk_cost=disk_cost,
            transfer_cost=transfer_cost,
            net=saving - node_cost - disk_cost - transfer_cost,
        )

    def _hit_ratio(self, size_bytes: float) -> float:
        return self._workload.hit_ratio(self._workload.traffic.kvorum, size_bytes / self._copies)

    def _contents(self, nodes: int) -> _Contents:
        in_memory = self._hit_ratio(nodes * self._arena_bytes)
        if not self._cold_bytes:
            return _Contents(in_memory, in_memory)
        disks = self._site.disks
        endurance = self._pods.disk_bytes * disks.writes_per_day / _DAY_S
        wanted = self._copies * self._stored_bytes_per_s(self._workload.traffic.reuse) / nodes
        written = min(wanted, endurance, disks.bytes_per_s / 2)
        share = written / wanted if wanted else 1.0
        # Disks that get only a share of the prompts keep those for that much longer.
        on_disk = self._hit_ratio(nodes * self._cold_bytes / share)
        return _Contents(in_memory, in_memory + share * max(on_disk - in_memory, 0), share, written)

    def _restored_share(self, hit_ratio: float) -> float:
        far = 0.0 if self._stays_in_zone else hit_ratio
        added = self._workload.shared_hit_ratio(hit_ratio, far) - self._own_hit_ratio
        return round(max(added, 0.0), 12)  # the two sums differ by rounding errors

    def _stored_bytes_per_s(self, hit_ratio: float) -> float:
        return self._workload.requests_per_s * self._workload.kv_bytes(1 - hit_ratio, 1.0)

    def _nodes_per_fetch(self, shards: int) -> float:
        """Return the expected number of nodes that hold the segments of a hit."""
        traffic = self._workload.traffic
        segments = max(math.ceil(traffic.reuse * traffic.prompt_tokens / limits.SEGMENT_TOKENS), 1)
        nodes = shards if self._placement == "local" else shards * ZONES
        return nodes * (1 - (1 - 1 / nodes) ** segments)

    def _cross_zone_bytes_per_s(self, stored: float, restored: float, saving: float) -> float:
        prices = self._site.prices
        if self._placement == GPU_HOSTS:
            return 0.0
        if self._placement == "spread":
            # A store has two copies, of which on average 4/3 are in other zones than the writer.
            return 4 / 3 * stored + restored / 3
        if not self._stays_in_zone:
            return (1 - self._workload.same_zone) * restored
        budget_per_s = prices.copy_share * saving / (HOURS_PER_MONTH * 3_600)
        return budget_per_s / prices.cross_zone_price * GB
