"""The chaos scenarios: one function per fault, with its requirements and criteria.

Each function's docstring is its summary in `kvorum chaos list`.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from kvorum.client import AsyncAdmin, AsyncClient, NodeStatus
from kvorum.core.errors import DeadlineError, KvorumError, OutcomeUnknownError
from kvorum.core.limits import HOST_LEASE_S_DEFAULT
from kvorum.tools.chaos.checks import has_lease
from kvorum.tools.chaos.faults.partition import Link
from kvorum.tools.chaos.faults.processes import is_stopped, send
from kvorum.tools.chaos.target_cluster import Capability, LocalTargetCluster, TargetCluster
from kvorum.tools.errors import UnsupportedError
from kvorum.tools.health import passes, wait_for

SLOW_SHARE: Final = 0.1
"""The share of time that a slow node runs."""
_SLOW_TURN_S: Final = 0.1
_FLAP_S: Final = 0.5
_SKEW_S: Final = 3_600.0
_LOW_DISK_BYTES: Final = 50 << 20
_LEADER_S: Final = 60.0
_READY_S: Final = 120.0
_MIGRATION_S: Final = 600.0
_MIGRATION_POLL_S: Final = 1.0
_HUNG_NOTICE_S: Final = 90.0
_NOTICE_S: Final = 30.0
_BEYOND_LEASE_S: Final = HOST_LEASE_S_DEFAULT + 5.0
_POLL_S: Final = 0.1

_HITS: Final = {"hit_ratio_dip": 0.02}
_QUICK: Final = {**_HITS, "stale_window_s": 1.0, "strong_silence_s": 10.0}
_KEPT: Final = {"blocks_lost": 0, "values_unsettled": 0}
"""Without a crash, even the eventual tier must keep everything that it acknowledged."""


@dataclass(slots=True)
class FaultInjector:
    """The context in which a scenario runs.

    Attributes:
        target: the cluster.
        watcher: a client for status requests.
        marker: the prefix of every block in the run's prompts.
        span_s: how long the fault lasts.
        rng: selects the affected nodes.
        begin: records the start of an injection.
        down: records an outage of some nodes while it is entered.
        confirm: records that an injection had its effect.
        check_pins: reads pinned prompts while hosts are down.
        serving_hosts: returns the hosts that the members list as serving.
    """

    target: TargetCluster
    watcher: AsyncClient
    marker: bytes
    span_s: float
    rng: random.Random
    begin: Callable[[], None]
    down: Callable[[Collection[str]], AbstractContextManager[None]]
    confirm: Callable[[], None]
    check_pins: Callable[[], Awaitable[None]]
    serving_hosts: Callable[[], Awaitable[set[str]]]

    @property
    def local(self) -> LocalTargetCluster:
        """The cluster, if it was started for the run."""
        if not isinstance(self.target, LocalTargetCluster):
            raise UnsupportedError(
                "this scenario needs a test cluster", hint="run it without --cluster"
            )
        return self.target

    def zone(self) -> list[str]:
        """Return the nodes of a random zone."""
        return self.of_zone(self.rng.choice(self.target.members).zone)

    def of_zone(self, zone: str) -> list[str]:
        """Return the nodes of a zone."""
        return [member.name for member in self.target.members if member.zone == zone]

    def others(self, names: Collection[str]) -> list[str]:
        """Return all other nodes."""
        return [member.name for member in self.target.members if member.name not in names]

    async def hold(self) -> None:
        """Sleep for the fault's duration."""
        await asyncio.sleep(self.span_s)

    async def restart(self, names: Iterable[str]) -> None:
        """Restart nodes, stopping running ones gracefully."""
        restart = self.local.cluster.restart
        await asyncio.gather(*(asyncio.to_thread(restart, name) for name in names))


async def zone_kill(fault: FaultInjector) -> None:
    """Kill all members and host nodes of a zone."""
    hosts = fault.target.hosts
    zone = fault.rng.choice(hosts or fault.target.members).zone
    names = fault.of_zone(zone) + [host.name for host in hosts if host.zone == zone]
    await _kill_for_a_while(fault, names)


async def leader_kill(fault: FaultInjector) -> None:
    """Kill the leader of the first shard's group."""
    await _kill_for_a_while(fault, [await leader_of(fault.watcher, "shard-0")])


async def all_at_once(fault: FaultInjector) -> None:
    """Kill all nodes and restart them at once."""
    names = fault.others(())
    fault.begin()
    with fault.down(names):
        async with fault.target.crashed(names):
            fault.confirm()


async def cluster_restart(fault: FaultInjector) -> None:
    """Shut all nodes down, and start them again after a while."""
    names = fault.others(())
    fault.begin()
    with fault.down(names):
        await asyncio.to_thread(fault.local.cluster.shut_down, names)
        await fault.hold()
        fault.confirm()
        await fault.restart(names)


async def rolling_restart(fault: FaultInjector) -> None:
    """Restart the nodes one by one, waiting only for readiness in between."""
    async with AsyncAdmin([member.address for member in fault.target.members]) as admin:
        for name in fault.others(()):
            fault.begin()
            with fault.down([name]):
                await fault.restart([name])
            if not passes(await wait_for(admin, [name], ["ready"], _READY_S), ["ready"]):
                raise DeadlineError(f"{name} did not become ready", limit=f"{_READY_S:g} s")
            fault.confirm()


async def resize(fault: FaultInjector) -> None:
    """Add a shard, then empty and retire it while one of its nodes restarts."""
    cluster = fault.local.cluster
    async with AsyncAdmin(cluster.endpoints, token=fault.target.file.admin_token) as admin:
        fault.begin()
        shard = await asyncio.to_thread(cluster.add_shard)
        await _migrate(admin, add=[shard])
        await fault.hold()
        victim = fault.rng.choice([one.name for one in cluster.members if one.shard == shard])
        await asyncio.gather(_migrate(admin, remove=[shard]), fault.restart([victim]))
        if await admin.shards.retire(shard):
            fault.confirm()
        await asyncio.to_thread(cluster.forget_shard, shard)


async def address_change(fault: FaultInjector) -> None:
    """Restart a node at another address, and then at its original one."""
    member, cluster = fault.rng.choice(fault.target.members), fault.local.cluster
    for address in (None, member.address):
        fault.begin()
        with fault.down([member.name]):
            await asyncio.to_thread(cluster.move, member.name, address)
        (moved,) = (one.address for one in cluster.members if one.name == member.name)
        if await _reports(fault, member.name, partial(_serves_at, moved)):
            fault.confirm()
        await fault.hold()


def _serves_at(address: str, node: NodeStatus) -> bool:
    return node.reachable and node.info.address == address


async def _migrate(admin: AsyncAdmin, add: Iterable[int] = (), remove: Iterable[int] = ()) -> None:
    """Migrate until the slots are balanced. Requests can fail while leaders change."""
    end_s = time.monotonic() + _MIGRATION_S
    while time.monotonic() < end_s:
        try:
            is_idle = (await admin.shards.moves()).is_over
            if is_idle and not await admin.shards.rebalance(add=add, remove=remove):
                return
        except KvorumError as error:
            if not error.retryable and not isinstance(error, OutcomeUnknownError):
                raise
        await asyncio.sleep(_MIGRATION_POLL_S)
    raise DeadlineError("the migration did not finish", limit=f"{_MIGRATION_S:g} s")


async def pause(fault: FaultInjector) -> None:
    """Pause all processes of a zone, leaving their connections open."""
    await _pause(fault, fault.zone(), fault.span_s)


async def _pause(fault: FaultInjector, names: Collection[str], seconds: float) -> None:
    fault.begin()
    with fault.down(names):
        try:
            _send(fault, names, signal.SIGSTOP)
            await asyncio.sleep(seconds)
            await fault.check_pins()
            if all(is_stopped(fault.target.pid(name)) for name in names):
                fault.confirm()
        finally:
            _send(fault, names, signal.SIGCONT)


async def slow_node(fault: FaultInjector) -> None:
    """Pause a node for nine tenths of the time."""
    name = fault.rng.choice(fault.target.members).name
    pid, end_s = fault.target.pid(name), time.monotonic() + fault.span_s
    stopped = False
    fault.begin()
    try:
        while time.monotonic() < end_s:
            send(pid, signal.SIGSTOP)
            await asyncio.sleep(_SLOW_TURN_S * (1 - SLOW_SHARE))
            stopped |= is_stopped(pid)
            send(pid, signal.SIGCONT)
            await asyncio.sleep(_SLOW_TURN_S * SLOW_SHARE)
        if stopped:
            fault.confirm()
    finally:
        send(pid, signal.SIGCONT)


async def partition(fault: FaultInjector) -> None:
    """Partition one zone from the others."""
    names = fault.zone()
    there = _between(names, fault.others(names))
    await _cut(fault, there + [link[::-1] for link in there])


async def one_way_partition(fault: FaultInjector) -> None:
    """Block the traffic from one zone to the others, but not the reverse."""
    names = fault.zone()
    await _cut(fault, _between(names, fault.others(names)))


async def flapping(fault: FaultInjector) -> None:
    """Partition and heal one zone repeatedly."""
    names = fault.zone()
    there = _between(names, fault.others(names))
    links, rest_s = there + [link[::-1] for link in there], fault.span_s
    while rest_s > 0:
        await _cut(fault, links, _FLAP_S)
        await asyncio.sleep(_FLAP_S)
        rest_s -= 2 * _FLAP_S


async def disk_full(fault: FaultInjector) -> None:
    """Fill a node's disk, then free it and restart the node."""
    name = fault.rng.choice(fault.target.members).name
    await _fill_disk(fault, name, 0)
    with fault.down([name]):  # its replicas have halted if their ballast ran out
        await fault.restart([name])


async def leader_disk_low(fault: FaultInjector) -> None:
    """Leave only 50 MiB free on the disk of the first shard's leader."""
    await _fill_disk(fault, await leader_of(fault.watcher, "shard-0"), _LOW_DISK_BYTES)


async def _fill_disk(fault: FaultInjector, name: str, leave_bytes: int) -> None:
    def has_reacted(node: NodeStatus) -> bool:
        leads = any(group.role == "leader" and not group.halted for group in node.groups)
        return bool(node.counters.get("disk_low")) and not leads

    disk = fault.local.disk(name)
    fault.begin()
    try:
        await asyncio.to_thread(disk.fill, leave_bytes)
        await fault.hold()
        if await _reports(fault, name, has_reacted):
            fault.confirm()
    finally:
        disk.free()


async def power_loss(fault: FaultInjector) -> None:
    """Cut the power of all nodes, so that their drives lose what was not synced."""
    names = fault.others(())
    fault.begin()
    with fault.down(names):
        async with fault.target.crashed(names):
            cuts = [asyncio.to_thread(fault.local.drive(name).cut_power) for name in names]
            if all(await asyncio.gather(*cuts)):
                fault.confirm()


async def hung_drive(fault: FaultInjector) -> None:
    """Hang a node's cold drive until it is out of use, then resume it and restart the node."""
    name = fault.rng.choice(fault.target.members).name
    drive = fault.local.drive(name)
    fault.begin()
    try:
        await asyncio.to_thread(drive.hang)
        await fault.hold()
        has_failed = await _reports(fault, name, _has_failed_drive, _HUNG_NOTICE_S)
    finally:
        drive.resume()
    with fault.down([name]):
        await fault.restart([name])
    if has_failed and await _reports(fault, name, _has_working_drive):
        fault.confirm()


def _has_failed_drive(node: NodeStatus) -> bool:
    return bool(node.counters.get("cold_failed_drives"))


def _has_working_drive(node: NodeStatus) -> bool:
    return bool(node.counters.get("cold_capacity_bytes")) and not _has_failed_drive(node)


async def clock_skew(fault: FaultInjector) -> None:
    """Set a node's clock one hour ahead."""
    clock = fault.local.clock
    fault.begin()
    try:
        clock.set_offset(_SKEW_S)
        await fault.hold()
    finally:
        clock.set_offset(0.0)
    if clock.misread:
        fault.confirm()


async def bit_flip(fault: FaultInjector) -> None:
    """Flip a bit in every block that a node holds in memory."""
    name = fault.rng.choice(fault.target.members).name
    (before,) = (_damaged(node) for node in await fault.watcher.status() if node.info.name == name)
    fault.begin()
    flipped = await fault.target.flip(name, fault.marker)
    await fault.hold()
    if flipped and await _reports(fault, name, lambda node: _damaged(node) > before):
        fault.confirm()


async def host_kill(fault: FaultInjector) -> None:
    """Kill a host node, while its blocks are deleted."""
    host = fault.rng.choice(fault.target.hosts)
    fault.begin()
    with fault.down([host.name]):
        async with fault.target.crashed([host.name]):
            await fault.hold()
            await fault.check_pins()
            if await has_lease(host) is None:
                fault.confirm()


async def host_pause(fault: FaultInjector) -> None:
    """Pause a host node beyond its lease, while its blocks are deleted."""
    host = fault.rng.choice(fault.target.hosts)
    await _pause(fault, [host.name], max(fault.span_s, _BEYOND_LEASE_S))


async def host_partition(fault: FaultInjector) -> None:
    """Cut a host node off from the members beyond its lease, while its blocks are deleted."""
    host, links = fault.rng.choice(fault.target.hosts), fault.local.links
    # Its clients and the other hosts still reach it, so only its lease keeps it from serving them.
    there = _between([host.name], fault.others(()))
    fault.begin()
    try:
        links.cut(there + [link[::-1] for link in there])
        with fault.down([host.name]):
            await asyncio.sleep(max(fault.span_s, _BEYOND_LEASE_S))
            await fault.check_pins()
            if await has_lease(host) is False:
                fault.confirm()
    finally:
        links.heal()


async def leader_of(watcher: AsyncClient, group: str) -> str:
    """Wait for a group to have a leader, and return it.

    Raises:
        DeadlineError: none was elected in time.
    """
    end_s = time.monotonic() + _LEADER_S
    while time.monotonic() < end_s:
        for node in await watcher.status():
            if any(one.group == group and one.role == "leader" for one in node.groups):
                return node.info.name
        await asyncio.sleep(_POLL_S)
    raise DeadlineError(f"group {group} has no leader", limit=f"{_LEADER_S:g} s")


async def _reports(
    fault: FaultInjector, name: str, of: Callable[[NodeStatus], bool], timeout_s: float = _NOTICE_S
) -> bool:
    """Return whether a node's status satisfies `of` within `timeout_s`."""
    end_s = time.monotonic() + timeout_s
    while time.monotonic() < end_s:
        if any(node.info.name == name and of(node) for node in await fault.watcher.status()):
            return True
        await asyncio.sleep(_POLL_S)
    return False


def _damaged(node: NodeStatus) -> int:
    """Return how many corrupt blocks a node has detected."""
    return node.counters.get("corrupt_blocks", 0) + node.counters.get("mended_blocks", 0)


async def _kill_for_a_while(fault: FaultInjector, names: Collection[str]) -> None:
    fault.begin()
    with fault.down(names):
        async with fault.target.crashed(names):
            await fault.hold()
            await fault.check_pins()
            running = {node.info.name for node in await fault.watcher.status() if node.reachable}
            if running.union(await fault.serving_hosts()).isdisjoint(names):
                fault.confirm()


async def _cut(fault: FaultInjector, cut: Collection[Link], seconds: float | None = None) -> None:
    links, held = fault.local.links, fault.local.links.held
    fault.begin()
    if not links.carried >= set(cut):
        raise UnsupportedError("the links to cut have carried no traffic")
    try:
        links.cut(cut)
        await asyncio.sleep(fault.span_s if seconds is None else seconds)
    finally:
        links.heal()
    if links.held > held:
        fault.confirm()


def _between(sources: Iterable[str], targets: Collection[str]) -> list[Link]:
    return [(source, target) for source in sources for target in targets]


def _send(fault: FaultInjector, names: Iterable[str], number: signal.Signals) -> None:
    for name in names:
        send(fault.target.pid(name), number)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A fault that `act` injects and removes, its required capabilities and its own maximums."""

    name: str
    act: Callable[[FaultInjector], Awaitable[None]]
    needs: frozenset[Capability]
    limits: Mapping[str, float] = field(default_factory=dict)

    @property
    def affects_hosts(self) -> bool:
        """Whether it includes the cluster's host nodes. A test cluster then gets some."""
        return Capability.HOSTS in self.needs or self.act is zone_kill

    @property
    def summary(self) -> str:
        """What it does, in a sentence."""
        return (self.act.__doc__ or "").strip().removesuffix(".")


def _scenario(
    act: Callable[[FaultInjector], Awaitable[None]], limits: Mapping[str, float], *needs: Capability
) -> Scenario:
    return Scenario(act.__name__.replace("_", "-"), act, frozenset(needs), limits)


SCENARIOS: Final[Mapping[str, Scenario]] = {
    one.name: one
    for one in (
        _scenario(zone_kill, _QUICK, Capability.CRASHES),
        _scenario(leader_kill, _QUICK, Capability.CRASHES),
        _scenario(pause, {**_QUICK, **_KEPT}, Capability.SIGNALS),
        _scenario(partition, {**_QUICK, **_KEPT}, Capability.LINKS),
        _scenario(one_way_partition, {**_QUICK, **_KEPT}, Capability.LINKS),
        _scenario(flapping, {**_QUICK, **_KEPT}, Capability.LINKS),
        _scenario(slow_node, {**_QUICK, **_KEPT}, Capability.SIGNALS),
        _scenario(disk_full, _QUICK, Capability.DISKS, Capability.RESTARTS),
        _scenario(leader_disk_low, {**_QUICK, **_KEPT}, Capability.DISKS),
        _scenario(hung_drive, _QUICK, Capability.DRIVES, Capability.RESTARTS),
        _scenario(bit_flip, {**_HITS, **_KEPT}, Capability.MEMORY),
        _scenario(clock_skew, {**_QUICK, **_KEPT}, Capability.CLOCKS),
        _scenario(rolling_restart, {**_QUICK, **_KEPT}, Capability.RESTARTS),
        _scenario(resize, {**_QUICK, **_KEPT, "failed_requests": 0}, Capability.RESTARTS),
        _scenario(address_change, {**_QUICK, **_KEPT}, Capability.RESTARTS),
        _scenario(all_at_once, {}, Capability.RESTARTS),
        _scenario(power_loss, {}, Capability.DRIVES, Capability.POWER, Capability.RESTARTS),
        _scenario(cluster_restart, {}, Capability.RESTARTS),
        _scenario(host_kill, _KEPT, Capability.HOSTS, Capability.CRASHES),
        _scenario(host_pause, _KEPT, Capability.HOSTS, Capability.SIGNALS),
        _scenario(host_partition, _KEPT, Capability.HOSTS, Capability.LINKS),
    )
}
"""All scenarios by name, in display order."""
