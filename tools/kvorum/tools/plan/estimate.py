"""The terms in which caches are compared, and the estimate for Kvorum on its own nodes. No I/O.

Every saving is relative to the engines' prefix caches in GPU memory alone.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.core import limits
from kvorum.core.config.zone_prices import GB, ZonePrices
from kvorum.node.control.memory_budget import chart_arena_bytes, chart_cold_max
from kvorum.tools.plan.rates import Compression, HostRates
from kvorum.tools.plan.workload import ZONES, Workload

OFFLOAD: Final = "offload"
GPU_HOSTS: Final = "gpu_hosts"
PLACEMENTS: Final = ("spread", "local")
"""Of Kvorum on its own nodes, in three zones."""
HOURS_PER_MONTH: Final = 730
LOAD_MAX: Final = ControlSettings().target_load

_DISK_POWER_MIN: Final = 39
"""Less than 512 GiB of a larger disk is not tried."""
_DAY_S: Final = 86_400
_GIB: Final = 1 << 30


class Pods(NamedTuple):
    """The memory limit, available disk and CPUs of a cache pod, and its price without the disk."""

    memory_bytes: int
    disk_bytes: int
    cpus: float
    price: float


class DiskWrites(NamedTuple):
    """What the disks of one pod take.

    Attributes:
        share: of the new bytes.
        covered_bytes: new bytes that arrive while the disks keep one. Disks that get only a share
            of the prompts keep those for that much longer.
        read_bytes_per_s: the rate that the writes leave.
    """

    share: float
    bytes_per_s: float
    covered_bytes: float
    read_bytes_per_s: float

    def hit_ratio(self, in_memory: float, on_disk: float) -> float:
        """Return the hits of both tiers, given those of a cache of `covered_bytes`."""
        return in_memory + self.share * max(on_disk - in_memory, 0)


class Disks(NamedTuple):
    """The disks of one cache pod."""

    bytes_per_s: float
    gib_price: float
    writes_per_day: float

    def writes(self, size_bytes: int, new_bytes_per_s: float) -> DiskWrites:
        """Return the writes that the endurance and half of the rate allow."""
        if not size_bytes:
            return DiskWrites(0.0, 0.0, 0.0, self.bytes_per_s)
        endurance = size_bytes * self.writes_per_day / _DAY_S
        written = min(new_bytes_per_s, endurance, self.bytes_per_s / 2)
        share = written / new_bytes_per_s if new_bytes_per_s else 1.0
        covered_bytes = chart_cold_max(size_bytes) / share
        return DiskWrites(share, written, covered_bytes, self.bytes_per_s - written)

    def cost(self, size_bytes: int) -> float:
        """Return the cost per month."""
        return HOURS_PER_MONTH * size_bytes / _GIB * self.gib_price


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """The machines that a cache can use. Prices are per hour. The GPU hosts are in one zone.

    Attributes:
        shards: the size of the cluster; None to find the best.
        node_bytes_per_s: the rate of a pod on its own node.
        block_bytes: KV per location in the directory of host nodes.
        pinned_tokens: what the members of host nodes must have room to pin.
        gib_price: of rented memory.
    """

    shards: int | None
    hosts: int
    host_pods: Pods
    own_pods: Pods
    node_bytes_per_s: float
    host_rates: HostRates
    block_bytes: float
    pinned_tokens: int
    cpu_price: float
    gib_price: float
    disks: Disks
    prices: ZonePrices
    compression: Compression

    def node_writes(self, disk_bytes: int, new_bytes_per_s: float) -> DiskWrites:
        """Return `Disks.writes` for one of Kvorum's nodes, in bytes before its compression."""
        ratio = self.compression.ratio
        disks = self.disks._replace(bytes_per_s=ratio * self.disks.bytes_per_s)
        return disks.writes(round(ratio * disk_bytes), new_bytes_per_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """One kind of cache at one size. Sizes are totals, and money is per month.

    Attributes:
        placement: `OFFLOAD`, `GPU_HOSTS`, or one of `PLACEMENTS`.
        pod_memory_bytes: the memory limit of one pod.
        pod_cpus: its CPUs.
        pinned_tokens: what the members of host nodes can pin; 0 for other choices.
        load: traffic over the nodes' rate.
        disk_load: reads over the rate that the disks have left beside the writes.
        link_load: the busier direction of the engines' links, over their rate.
        disk_write_share: share of the stored bytes that the disks' rate and endurance allow.
        cached_ratio: share of the prompt tokens that it has, wherever they are needed.
        hit_ratio: share of the prompt tokens that it restores, beyond the engines' own hits.
        remote_hit_ratio: the part of `hit_ratio` that host nodes copy from another host.
        fetch_bytes_per_s: the rate of one fetch.
        skips_fetches: whether connectors skip fetches, because those cost more than prefill.
        ttft_s: mean time to the first token, without queueing in the engine.
    """

    placement: str
    shards: int = 0
    pod_memory_bytes: int = 0
    pod_cpus: float = 0.0
    arena_bytes: int
    disk_bytes: int = 0
    pinned_tokens: int = 0
    load: float = 0.0
    disk_load: float = 0.0
    link_load: float = 0.0
    disk_write_share: float = 0.0
    cached_ratio: float
    hit_ratio: float
    remote_hit_ratio: float = 0.0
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


def options(workload: Workload, site: Site, placement: str) -> list[Option]:
    """Return the estimates for the sizes of a cluster on own nodes, by ascending size of disk."""
    clusters = [
        _Cluster(workload, site, placement, site.own_pods._replace(disk_bytes=disk_bytes))
        for disk_bytes in disk_sizes(site.own_pods.disk_bytes)
    ]
    sizes = [site.shards] if site.shards else _sizes(limits.SHARDS_MAX)
    return [cluster.option(size) for cluster in clusters for size in sizes]


def disk_sizes(available_bytes: int) -> list[int]:
    """Return the disk sizes of a pod to try: none, all that there is, and powers of two between."""
    parts = (1 << power for power in range(_DISK_POWER_MIN, available_bytes.bit_length()))
    return sorted({0, *parts, available_bytes})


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


def saving_of(workload: Workload, hit: float) -> float:
    """Return the value per month of the GPU time that these added hits save."""
    return HOURS_PER_MONTH * hit * workload.prefix_cost * workload.busy_gpus * workload.gpu_price


def spare_rate(bytes_per_s: float, load: float) -> float:
    """Return the part of a node's or a disk's rate that other traffic leaves for a fetch."""
    return bytes_per_s * (1 - min(load, LOAD_MAX))


class _Cluster:
    """Kvorum with one placement and one kind of pod, at any size."""

    def __init__(self, workload: Workload, site: Site, placement: str, pods: Pods) -> None:
        self._workload = workload
        self._site = site
        self._placement = placement
        self._pods = pods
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
        new_bytes_per_s = self._copies * workload.stored_bytes_per_s(workload.traffic.reuse) / nodes
        writes = site.node_writes(self._pods.disk_bytes, new_bytes_per_s)
        in_memory = self._hit_ratio(nodes * self._arena_bytes * site.compression.ratio)
        cached = writes.hit_ratio(in_memory, self._hit_ratio(nodes * writes.covered_bytes))
        hit = self._restored_share(cached)
        restored = workload.requests_per_s * workload.fetched_bytes(hit)
        stored = workload.stored_bytes_per_s(self._own_hit_ratio + hit)
        load = (restored + stored) / (nodes * site.node_bytes_per_s)
        copied = self._copies * stored
        load = site.compression.load(load, copied / nodes, restored / nodes, self._pods.cpus)

        disk_share = 1 - self._restored_share(in_memory) / hit if hit else 0.0
        disk_read_rate = writes.read_bytes_per_s
        disk_load = disk_share * restored / (nodes * disk_read_rate)

        node_rate = spare_rate(site.node_bytes_per_s, load)
        node_rate = min(node_rate, site.compression.decode_bytes_per_s(self._pods.cpus))
        if disk_share > 0:
            node_rate = min(node_rate, spare_rate(disk_read_rate, disk_load) / disk_share)
        fetch_rate = min(workload.link_bytes_per_s, self._nodes_per_fetch(shards) * node_rate)
        if skips := workload.skips_fetches(fetch_rate):
            hit = restored = 0.0

        saving = saving_of(workload, hit)
        crossed = self._cross_zone_bytes_per_s(stored, restored, saving)
        transfer_cost = HOURS_PER_MONTH * 3_600 * crossed / GB * site.prices.cross_zone_price
        node_cost = HOURS_PER_MONTH * nodes * self._pods.price
        disk_cost = site.disks.cost(nodes * self._pods.disk_bytes)
        return Option(
            placement=self._placement,
            shards=shards,
            pod_memory_bytes=self._pods.memory_bytes,
            pod_cpus=self._pods.cpus,
            arena_bytes=nodes * self._arena_bytes,
            disk_bytes=nodes * self._pods.disk_bytes,
            load=load,
            disk_load=disk_load,
            link_load=max(stored, restored) / (workload.engines * workload.link_bytes_per_s),
            disk_write_share=writes.share,
            cached_ratio=cached,
            hit_ratio=hit,
            fetch_bytes_per_s=fetch_rate,
            skips_fetches=skips,
            ttft_s=workload.ttft_s(hit, fetch_rate),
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

    def _restored_share(self, hit_ratio: float) -> float:
        far = 0.0 if self._stays_in_zone else hit_ratio
        added = self._workload.shared_hit_ratio(hit_ratio, far) - self._own_hit_ratio
        return round(max(added, 0.0), 12)  # the two sums differ by rounding errors

    def _nodes_per_fetch(self, shards: int) -> float:
        """Return the expected number of nodes that hold the segments of a hit."""
        traffic = self._workload.traffic
        segments = max(math.ceil(traffic.reuse * traffic.prompt_tokens / limits.SEGMENT_TOKENS), 1)
        nodes = shards if self._placement == "local" else shards * ZONES
        return nodes * (1 - (1 - 1 / nodes) ** segments)

    def _cross_zone_bytes_per_s(self, stored: float, restored: float, saving: float) -> float:
        prices = self._site.prices
        if self._placement == "spread":
            # A store has two copies, of which on average 4/3 are in other zones than the writer.
            return 4 / 3 * stored + restored / 3
        if not self._stays_in_zone:
            return (1 - self._workload.same_zone) * restored
        budget_per_s = prices.copy_share * saving / (HOURS_PER_MONTH * 3_600)
        return budget_per_s / prices.cross_zone_price * GB
