"""Estimates the two caches that use the GPU hosts' memory and disks: offload and host nodes.

Both get the same sticky router, and the same disks at the same price and endurance. Does no I/O.
"""

from __future__ import annotations

import bisect
import copy
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.node.control.memory_budget import chart_arena_bytes
from kvorum.node.engine.settings import CAPACITY_BYTES_MAX
from kvorum.placement.hosts.directory import ENTRY_BYTES
from kvorum.tools.plan.estimate import (
    GPU_HOSTS,
    HOURS_PER_MONTH,
    LOAD_MAX,
    OFFLOAD,
    Option,
    Site,
    best,
    disk_sizes,
    saving_of,
    spare_rate,
)
from kvorum.tools.plan.flags import POD_BYTES_MIN
from kvorum.tools.plan.rates import costs_of
from kvorum.tools.plan.reuse import ReuseCurve
from kvorum.tools.plan.routing import RoutedCaches
from kvorum.tools.plan.workload import ZONES, Workload

_MIB: Final = 1 << 20
_GIB: Final = 1 << 30
_OFFLOAD_BYTES_PER_S_PER_GPU: Final = 25e9

_HOST_CPUS_MIN: Final = 2
"""One for each of a node's processes."""
_SAME_LOAD: Final = 1.01
_MEMBER_CPUS: Final = 1
_MEMBER_BYTES: Final = 2_560 * _MIB
"""Besides the arena, its index and the directory; `node.reservedMemory` in the chart."""
_ARENA_STEP_BYTES: Final = 512 * _MIB
_PINNED_SHARE: Final = 0.75
"""Of a member's arena, as in the chart."""
_PIN_OVERHEAD: Final = 1.05
"""An allowance for the rounding of allocations."""
_PINNED_BYTES_PER_SHARD: Final = 512 * _GIB
_ARENA_BYTES_MAX: Final = 4 * _GIB
"""Further pins are read from the disk."""
_VOLUME_BYTES_MIN: Final = 20 * _GIB
"""The chart's default."""
_VOLUME_PINNED_SHARE: Final = 0.4
"""What a member's state volume holds of pins, beside the strong tier, the logs and free files."""
_SHARD_SKEW: Final = 1.5
_SKEW_TOKENS: Final = 6 * limits.SEGMENT_TOKENS
"""Segments are hashed to shards, so one gets up to `_SHARD_SKEW` times its share, plus these."""
_DIRECTORY_FILL: Final = 0.5
_DIRECTORY_BYTES_MAX: Final = 16 * _GIB
_REQUESTS_PER_S_PER_SHARD: Final = 1_500


class Members(NamedTuple):
    """The ordinary nodes that host nodes need. Sizes are those of one."""

    shards: int
    cpus: int
    memory_bytes: int
    directory_bytes: int
    arena_bytes: int
    pinned_bytes: int
    volume_bytes: int
    pinned_tokens: int
    """That fit on all of them together."""


def members_for(workload: Workload, site: Site, cached_bytes: int) -> Members:
    """Return the members that answer the hosts' lookups, locate this much KV and hold the pins.

    Each has room for all pins of its shard, so that both copies fit while a zone is down.
    """
    needed = cached_bytes / site.block_bytes * ENTRY_BYTES / _DIRECTORY_FILL
    token_bytes = _PIN_OVERHEAD * workload.prompt_bytes / workload.traffic.prompt_tokens
    least = max(
        needed / _DIRECTORY_BYTES_MAX,
        workload.requests_per_s / _REQUESTS_PER_S_PER_SHARD,
        site.pinned_tokens * token_bytes / _PINNED_BYTES_PER_SHARD,
    )
    shards = site.shards or min(math.ceil(least), limits.SHARDS_MAX)
    directory_bytes = min(math.ceil(needed / shards / _GIB) * _GIB, _DIRECTORY_BYTES_MAX)

    wanted_tokens = min(
        site.pinned_tokens, _SHARD_SKEW * site.pinned_tokens / shards + _SKEW_TOKENS
    )
    steps = math.ceil(wanted_tokens * token_bytes / _PINNED_SHARE / _ARENA_STEP_BYTES)
    arena_bytes = min(max(steps, 1) * _ARENA_STEP_BYTES, _ARENA_BYTES_MAX)
    pinned_bytes = round(_PINNED_SHARE * arena_bytes)
    volume_gib = math.ceil(wanted_tokens * token_bytes / _VOLUME_PINNED_SHARE / _GIB)
    volume_bytes = max(volume_gib * _GIB, _VOLUME_BYTES_MIN)
    held_tokens = _VOLUME_PINNED_SHARE * volume_bytes / token_bytes
    # The index and the page tables take 17/256 of the arena.
    memory_gib = round((_MEMBER_BYTES + directory_bytes + arena_bytes * 273 / 256) / _GIB)
    return Members(
        shards=shards,
        cpus=_MEMBER_CPUS,
        memory_bytes=memory_gib * _GIB,
        directory_bytes=directory_bytes,
        arena_bytes=arena_bytes,
        pinned_bytes=pinned_bytes,
        volume_bytes=volume_bytes,
        pinned_tokens=round(max(held_tokens, (held_tokens - _SKEW_TOKENS) * shards / _SHARD_SKEW)),
    )


def offload(workload: Workload, site: Site) -> Option:
    """Return the estimate for the engines' own offload, with the best size of disk."""
    # An engine reaches its disk through its cache in host memory.
    available = site.host_pods.disk_bytes if site.host_pods.memory_bytes else 0
    caches = _Offload(workload, site)
    return best([caches.option(size) for size in disk_sizes(available)])


def host_nodes(workload: Workload, site: Site) -> Option | None:
    """Return the estimate for host nodes, with the best size of disk; None without memory."""
    if site.host_pods.memory_bytes < POD_BYTES_MIN:
        return None
    nodes = _HostNodes(workload, site)
    return best([nodes.option(size) for size in disk_sizes(site.host_pods.disk_bytes)])


def fewest_cpus(workload: Workload, site_with: Callable[[float], Site], most: float) -> float:
    """Return the whole CPUs with which host nodes carry the traffic that they carry with `most`.

    If no number is enough, more than the result would not lower their load.
    """
    site = site_with(most)
    if (ample := host_nodes(workload, site)) is None:
        return float(_HOST_CPUS_MIN)
    load_max = max(LOAD_MAX, ample.load * _SAME_LOAD)
    nodes = _HostNodes(workload, site)  # its curves do not depend on the CPUs

    def is_enough(cpus: int) -> bool:
        option = nodes.at(site_with(cpus)).option(ample.disk_bytes // site.hosts)
        return option.load <= load_max and option.skips_fetches <= ample.skips_fetches

    counts = range(_HOST_CPUS_MIN, int(most))
    return float(_HOST_CPUS_MIN + bisect.bisect_left(counts, True, key=is_enough))


class _HostCache:
    """What both caches share. Every host writes to its disks what it does not have yet."""

    def __init__(
        self, workload: Workload, site: Site, curve: ReuseCurve, *, reads_others: bool
    ) -> None:
        self._workload = workload
        self._site = site
        count = min(site.hosts, workload.engines)
        self._hosts = RoutedCaches(curve, count, workload.sticky, reads_others=reads_others)
        local_reuse = self._hosts.unlimited.local
        self._new_bytes_per_s = workload.stored_bytes_per_s(local_reuse) / site.hosts

    def _added(self, hit_ratio: float) -> float:
        """Return the hits beyond those in GPU memory."""
        return round(max(hit_ratio - self._workload.engine_hit_ratio, 0.0), 12)


class _Offload(_HostCache):
    """Each engine has its own part of the memory, and a host's engines share its disks."""

    def __init__(self, workload: Workload, site: Site) -> None:
        super().__init__(workload, site, workload.traffic.lru, reads_others=False)
        engines = RoutedCaches(workload.traffic.lru, workload.engines, workload.sticky)
        self._arena_bytes = site.hosts * site.host_pods.memory_bytes
        # Host memory also holds a copy of what the GPUs have.
        size_bytes = max(self._arena_bytes, workload.engine_cache_bytes)
        self._in_memory = workload.hits(engines, size_bytes)

    def option(self, disk_bytes: int) -> Option:
        """Return the estimate with this much disk on each host."""
        workload, site = self._workload, self._site
        writes = site.disks.writes(disk_bytes, self._new_bytes_per_s)
        on_disk = workload.hits(self._hosts, site.hosts * writes.covered_bytes)
        hit = self._added(writes.hit_ratio(self._in_memory.local, on_disk.local))
        restored = workload.requests_per_s * workload.fetched_bytes(hit)
        disk_share = 1 - self._added(self._in_memory.local) / hit if hit else 0.0
        disk_load = disk_share * restored / (site.hosts * writes.read_bytes_per_s)
        byte_s = 1 / (workload.gpus * _OFFLOAD_BYTES_PER_S_PER_GPU)
        byte_s += disk_share / (
            _hosts_per_engine(workload, site) * spare_rate(writes.read_bytes_per_s, disk_load)
        )
        saving, disk_cost = saving_of(workload, hit), site.disks.cost(site.hosts * disk_bytes)
        return Option(
            placement=OFFLOAD,
            arena_bytes=self._arena_bytes,
            disk_bytes=site.hosts * disk_bytes,
            disk_load=disk_load,
            disk_write_share=writes.share,
            cached_ratio=writes.hit_ratio(self._in_memory.pooled, on_disk.pooled),
            hit_ratio=hit,
            fetch_bytes_per_s=1 / byte_s,
            ttft_s=workload.ttft_s(hit, 1 / byte_s),
            restored_bytes_per_s=restored,
            saving=saving,
            disk_cost=disk_cost,
            net=saving - disk_cost,
        )


class _HostNodes(_HostCache):
    """One pool on each host, which copies the other hosts' blocks when a request needs them."""

    def __init__(self, workload: Workload, site: Site) -> None:
        super().__init__(workload, site, workload.traffic.kvorum, reads_others=True)
        self._in_one_zone = replace(workload, same_zone=1.0)
        self._costs = costs_of(workload.route)

    def at(self, site: Site) -> _HostNodes:
        """Return the same hosts with other CPUs."""
        other = copy.copy(self)
        other._site = site  # noqa: SLF001  # the same class
        return other

    def option(self, disk_bytes: int) -> Option:
        """Return the estimate with this much disk on each host."""
        workload, site = self._workload, self._site
        memory_bytes = _usable_memory(site.host_pods.memory_bytes, disk_bytes)
        arena_bytes = site.hosts * _arena_bytes(memory_bytes, disk_bytes)
        writes = site.node_writes(disk_bytes, self._new_bytes_per_s)
        in_memory = workload.hits(self._hosts, arena_bytes * site.compression.ratio)
        on_disk = workload.hits(self._hosts, site.hosts * writes.covered_bytes)
        cached = writes.hit_ratio(in_memory.pooled, on_disk.pooled)
        local = writes.hit_ratio(in_memory.local, on_disk.local)
        hit = self._restored_share(cached)
        remote_share = min(max(cached - local, 0) / hit, 1.0) if hit else 0.0
        disk_share = 1 - self._restored_share(in_memory.pooled) / hit if hit else 0.0

        restored = workload.requests_per_s * workload.fetched_bytes(hit)
        stored = workload.stored_bytes_per_s(workload.engine_hit_ratio + hit)
        load = self._load(stored, restored, disk_share, remote_share)
        disk_load = disk_share * restored / (site.hosts * writes.read_bytes_per_s)

        # A remote hit goes from the holder's disk to its arena, to this arena, and to the engine.
        client_rate = min(workload.link_bytes_per_s, self._client_bytes_per_s())
        link_load = max(stored, restored) / (workload.engines * client_rate)
        spare_remote_rate = spare_rate(site.host_rates.remote, load)
        remote_rate = min(workload.link_bytes_per_s, site.host_rates.remote_hit, spare_remote_rate)
        disk_rate = spare_rate(writes.read_bytes_per_s, disk_load)
        byte_s = remote_share / remote_rate + disk_share / disk_rate
        byte_s += 1 / site.compression.decode_bytes_per_s(site.host_pods.cpus)
        fetch_rate = 1 / (1 / client_rate + byte_s / _hosts_per_engine(workload, site))
        if skips := workload.skips_fetches(fetch_rate):
            hit = restored = 0.0

        members = members_for(workload, site, max(arena_bytes, site.hosts * disk_bytes))
        node_cost = self._cost(members, stored, restored)
        saving, disk_cost = saving_of(workload, hit), site.disks.cost(site.hosts * disk_bytes)
        return Option(
            placement=GPU_HOSTS,
            shards=members.shards,
            pinned_tokens=members.pinned_tokens,
            pod_memory_bytes=memory_bytes,
            pod_cpus=site.host_pods.cpus,
            arena_bytes=arena_bytes,
            disk_bytes=site.hosts * disk_bytes,
            load=load,
            disk_load=disk_load,
            link_load=link_load,
            disk_write_share=writes.share,
            cached_ratio=cached,
            hit_ratio=hit,
            remote_hit_ratio=remote_share * hit,
            fetch_bytes_per_s=fetch_rate,
            skips_fetches=skips,
            ttft_s=workload.ttft_s(hit, fetch_rate),
            restored_bytes_per_s=restored,
            saving=saving,
            node_cost=node_cost,
            disk_cost=disk_cost,
            net=saving - node_cost - disk_cost,
        )

    def _restored_share(self, cached: float) -> float:
        return self._added(self._in_one_zone.shared_hit_ratio(cached, cached))

    def _load(
        self, stored: float, restored: float, disk_share: float, remote_share: float
    ) -> float:
        """Return the busy share of the nodes. A remote hit costs both of its hosts."""
        rates = self._site.host_rates
        restored_byte_s = (1 - disk_share) / rates.local_load + disk_share / rates.disk_load
        restored_byte_s += 2 * remote_share / rates.remote
        hosts, cpus = self._site.hosts, self._site.host_pods.cpus
        load = (stored / rates.store + restored * restored_byte_s) / hosts
        return self._site.compression.load(load, stored / hosts, restored / hosts, cpus)

    def _client_bytes_per_s(self) -> float:
        """Return what an engine loads from its hosts' memory, with up to one CPU for each GPU."""
        return self._workload.gpus * self._costs.local_load.engine_cpu_bytes_per_s

    def _cost(self, members: Members, stored: float, restored: float) -> float:
        """Return the monthly cost of the nodes' CPUs, the engines' copies and the members."""
        site = self._site
        member = members.cpus * site.cpu_price + members.memory_bytes / _GIB * site.gib_price
        engine_cpus = stored / self._costs.store.engine_cpu_bytes_per_s
        engine_cpus += restored / self._costs.local_load.engine_cpu_bytes_per_s
        copies = engine_cpus * site.cpu_price
        hosts = site.hosts * site.host_pods.price
        return HOURS_PER_MONTH * (hosts + copies + members.shards * ZONES * member)


def _hosts_per_engine(workload: Workload, site: Site) -> float:
    return max(site.hosts / workload.engines, 1.0)


def _arena_bytes(limit_bytes: int, disk_bytes: int) -> int:
    """Return the arena that the chart gives a host node, beside its clients' staging memory."""
    staging_mib = min(max(limit_bytes // _MIB // 32, 256), 8_192)
    return max(chart_arena_bytes(limit_bytes - staging_mib * _MIB, disk_bytes), _MIB)


def _usable_memory(spare_bytes: int, disk_bytes: int) -> int:
    """Return a host node's memory limit, which leaves what no arena can use."""
    if spare_bytes <= CAPACITY_BYTES_MAX:
        return spare_bytes
    enough = bisect.bisect_left(
        range(0, spare_bytes, _GIB),
        CAPACITY_BYTES_MAX,
        key=lambda limit: _arena_bytes(max(limit, POD_BYTES_MIN), disk_bytes),
    )
    return min(spare_bytes, enough * _GIB)
