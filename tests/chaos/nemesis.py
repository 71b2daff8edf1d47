"""Nemesis: injects one fault at a time, and checks after each that the cluster recovers."""

from __future__ import annotations

import asyncio
import errno
import random
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from kvorum.client import AsyncClient
from kvorum.tools.chaos.faults.disk_full import fill
from kvorum.tools.chaos.scenarios import leader_of
from tests.chaos.network import CLIENTS, Network
from tests.chaos.pins import PinLoad
from tests.chaos.probes import Probes
from tests.chaos.zones import ZONES, ChaosCluster, Host, restart

SERVES_AGAIN_S: Final = 60.0
_CALM_S: Final = (0.5, 2.0)
_REPEATS: Final = {"leader_kill": 3, "zone_kill": 3, "pause": 2}
"""Repetitions of a fault kind in every round but the first; the default is one."""
_REFILL_S: Final = 0.05
_SKEWS_S: Final = (-86_400.0, -30.0, 30.0, 3_600.0)


class Nemesis:
    """Injects and heals faults.

    Attributes:
        faults: how often each kind was injected.
        recovery_ms: after each kill of a leader's zone, the time until the next acknowledgement.
        silent: failures to recover.
        pins: audited after each kill of all members, and partly unpinned on each full disk.

    Args:
        cluster: the cluster under test.
        network: the network between its zones.
        probes: clients that detect when it serves again.
        watcher: a client that reports the leaders.
        seed: selects the faults.
    """

    def __init__(
        self,
        cluster: ChaosCluster,
        network: Network,
        probes: Probes,
        watcher: AsyncClient,
        seed: int,
    ) -> None:
        self.faults: Counter[str] = Counter()
        self.recovery_ms: list[float] = []
        self.silent: list[str] = []
        self.pins: Sequence[PinLoad] = ()
        self._cluster = cluster
        self._network = network
        self._probes = probes
        self._watcher = watcher
        self._draw = random.Random(seed)
        self.kinds: dict[str, Callable[[], Awaitable[None]]] = {
            "leader_kill": self._leader_kill,
            "zone_kill": self._zone_kill,
            "pause": self._pause,
            "isolation": self._isolation,
            "one_way_partition": self._one_way,
            "clients_cut_off": self._clients_cut_off,
            "cluster_kill": self._cluster_kill,
            "disk_full": lambda: self._disk_full(self._any_member()),
            "all_disks_full": self._all_disks_full,
            "sync_error": lambda: self._sync_error(self._any_member()),
            "clock_skew": lambda: self._clock_skew(self._any_member()),
        }

    async def run(self, until: float, kinds: Sequence[str]) -> None:
        """Inject every kind in random order until a deadline on the monotonic clock.

        The first round always completes, so each kind is injected at least once.
        """
        turn = 0
        while not turn or time.monotonic() < until:
            order = [kind for kind in kinds for _ in range(_REPEATS.get(kind, 1) if turn else 1)]
            self._draw.shuffle(order)
            for kind in order:
                if turn and time.monotonic() >= until:
                    return
                await self._do(kind)
            turn += 1

    async def _do(self, kind: str) -> None:
        await asyncio.sleep(self._draw.uniform(*_CALM_S))
        await self.kinds[kind]()
        self.faults[kind] += 1
        for zone in ZONES:
            if await self._probes.recovery_s(zone, SERVES_AGAIN_S) is None:
                self.silent.append(f"zone {zone} after {kind}, {SERVES_AGAIN_S:g} s")

    # ------------------------------------------------------------ kills and pauses

    async def _leader_kill(self) -> None:
        leader = await self._leader()
        others = [zone for zone in ZONES if zone != leader.member.zone]
        hosts = self._cluster.of_zone(leader.member.zone)
        for host in hosts:
            host.process.kill()
        took_s = await self._probes.recovery_s(self._draw.choice(others), SERVES_AGAIN_S)
        if took_s is None:
            self.silent.append("no acknowledgement after the kill of a leader's zone")
        else:
            self.recovery_ms.append(round(took_s * 1000, 1))
        await self._for(0.0, 2.0)
        await asyncio.to_thread(restart, hosts)

    async def _zone_kill(self) -> None:
        hosts = self._cluster.of_zone(self._draw.choice(ZONES))
        for host in hosts:
            host.process.kill()
        await self._for(0.5, 4.0)
        await asyncio.to_thread(restart, hosts)

    async def _cluster_kill(self) -> None:
        await self._restarted(*self._cluster.hosts.values())
        await self._audit_pins()

    async def restart_everything(self) -> None:
        """Kill and start all nodes, so that only their disks have the pins, and audit those."""
        await self._restarted(*self._cluster.nodes)
        await self._audit_pins()

    async def _audit_pins(self) -> None:
        await asyncio.gather(*(pins.audit(SERVES_AGAIN_S) for pins in self.pins))

    async def _pause(self) -> None:
        hosts = self._cluster.of_zone(self._draw.choice(ZONES))
        for host in hosts:
            host.process.pause()
        try:
            await self._for(0.2, 6.0)
        finally:
            for host in hosts:
                host.process.resume()

    # ------------------------------------------------------------ partitions

    async def _isolation(self) -> None:
        """A zone reaches no other one, and clients reach all."""
        zone = self._draw.choice(ZONES)
        await self._cut(
            [(zone, other) for other in ZONES if other != zone]
            + [(other, zone) for other in ZONES if other != zone]
        )

    async def _one_way(self) -> None:
        """Drop the packets from a zone to one or both of the others, but not the reverse."""
        zone = self._draw.choice(ZONES)
        others = [other for other in ZONES if other != zone]
        await self._cut(
            [(zone, other) for other in self._draw.sample(others, self._draw.choice((1, 2)))]
        )

    async def _clients_cut_off(self) -> None:
        zone = self._draw.choice(ZONES)
        await self._cut([(CLIENTS, zone), (zone, CLIENTS)][self._draw.randrange(2) :])

    async def _cut(
        self, cuts: Sequence[tuple[str, str]], span_s: tuple[float, float] = (1.0, 8.0)
    ) -> None:
        for source, target in cuts:
            self._network.cut(source, target)
        try:
            await self._for(*span_s)
        finally:
            self._network.heal()

    # ------------------------------------------------------------ disks and clocks

    async def _disk_full(self, host: Host) -> None:
        """Fill a disk, and restart a node that halts, as an operator would."""
        async with self._filled([host]):
            await self._for(1.0, 4.0)
            await self._free_pins()
        await self._restarted(host)

    async def _all_disks_full(self) -> None:
        """No other zone can then refill the pins that a member loses, even in a restart."""
        async with self._filled(self._cluster.nodes):
            await self._for(1.0, 4.0)
            await self._free_pins()
            await self.restart_everything()

    async def _free_pins(self) -> None:
        await asyncio.gather(*(pins.free() for pins in self.pins))

    @asynccontextmanager
    async def _filled(self, hosts: Sequence[Host]) -> AsyncIterator[None]:
        """Fill disks to the last byte, and take whatever their nodes free."""
        fillers, over = [host.disk / "filler" for host in hosts], threading.Event()

        def keep_full() -> None:
            while not over.wait(_REFILL_S):
                for filler in fillers:
                    fill(filler)

        try:
            for filler in fillers:
                await asyncio.to_thread(fill, filler)
            filling = asyncio.ensure_future(asyncio.to_thread(keep_full))
            try:
                yield
            finally:
                over.set()
                await filling
        finally:
            for filler in fillers:
                filler.unlink(missing_ok=True)

    async def _sync_error(self, host: Host) -> None:
        before = host.shim.refused
        host.shim.fail_syncs(errno.EIO)
        try:
            await self._for(1.0, 3.0)
            async with asyncio.timeout(SERVES_AGAIN_S):
                while host.shim.refused == before:  # the load will trigger a sync
                    await asyncio.sleep(0.05)
        finally:
            host.shim.fail_syncs(0)
        await self._restarted(host)

    async def _clock_skew(self, host: Host) -> None:
        host.shim.skew(self._draw.choice(_SKEWS_S))
        try:
            await self._for(1.0, 6.0)
        finally:
            host.shim.skew(0.0)

    async def _restarted(self, *hosts: Host) -> None:
        for host in hosts:
            host.process.kill()
        host_nodes = [host for host in hosts if host in self._cluster.host_nodes]
        await asyncio.to_thread(restart, [host for host in hosts if host not in host_nodes])
        await asyncio.to_thread(restart, host_nodes)  # which only wait until members serve

    # ------------------------------------------------------------ shared steps

    async def _for(self, low_s: float, high_s: float) -> None:
        await asyncio.sleep(self._draw.uniform(low_s, high_s))

    def _any_member(self) -> Host:
        return self._draw.choice(list(self._cluster.hosts.values()))

    async def _leader(self) -> Host:
        return self._cluster.hosts[await leader_of(self._watcher, "shard-0")]
