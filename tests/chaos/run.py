"""One chaos run: a cluster, its clients, a nemesis, and the check of their histories."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvorum.client import NamespacePolicy
from kvorum.client.history import Report
from kvorum.tools.chaos.checks import check_histories, invented
from kvorum.tools.chaos.workloads.clients import ClientFactory
from kvorum.tools.chaos.workloads.strong import NAMESPACE, StrongCounters, StrongWorkload
from tests.chaos.hosts import HostLoad, HostNemesis
from tests.chaos.nemesis import SERVES_AGAIN_S, Nemesis
from tests.chaos.network import Network
from tests.chaos.pins import PinLoad
from tests.chaos.probes import Probes
from tests.chaos.zones import ZONES, ChaosCluster


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run.

    Attributes:
        nemesis: the injected faults.
        tally: the outcomes that clients saw.
        report: the checker's report on all histories.
        lost: the report on writes and final reads only: keys that lost acknowledged writes.
        histories: the history files.
        took_s: seconds that the load ran.
        hosts: the load on the host nodes, if there were any.
        pins: the pins on the members, which have no drives, and those on the host nodes.
    """

    nemesis: Nemesis
    tally: StrongCounters
    report: Report
    lost: Report
    histories: list[Path]
    took_s: float
    hosts: HostLoad | None
    pins: list[PinLoad]

    @property
    def ok(self) -> bool:
        """Whether all checks passed and the cluster always recovered."""
        held = self.report.ok and self.lost.ok and (self.hosts is None or self.hosts.ok)
        is_damaged = self.wrong_bytes or any(one.lost or one.refused for one in self.pins)
        return held and not (is_damaged or self.nemesis.silent or self.tally.defects)

    @property
    def wrong_bytes(self) -> int:
        """Values that were never written, and payloads that failed their checksum at a client."""
        on_hosts = self.hosts.timeline.wrong if self.hosts else 0
        return invented(self.report) + self.tally.wrong + on_hosts

    def as_json(self) -> dict[str, Any]:
        """Return it as JSON values."""
        return {
            "ok": self.ok,
            "faults": dict(sorted(self.nemesis.faults.items())),
            "operations": self.report.operations,
            "keys": self.report.keys,
            "acked_lost": self.lost.violated,
            "pins_checked": sum(one.checked for one in self.pins),
            "pins_lost": sum(len(one.lost) for one in self.pins),
            "pins_freed": sum(one.freed for one in self.pins),
            "unpins_refused": [error for one in self.pins for error in one.refused],
            "nonlinearizable_keys": self.report.violated,
            "gave_up": len(self.report.gave_up),
            "wrong_bytes": self.wrong_bytes,
            "recovery_ms": self.nemesis.recovery_ms,
            "silent": self.nemesis.silent,
            "defects": self.tally.defects,
            "done": dict(sorted(self.tally.done.items())),
            "failed": dict(sorted(self.tally.failed.items())),
            "violations": [one.as_json() for one in self.report.violations[:10]],
            "histories": [str(path) for path in self.histories],
            "took_s": round(self.took_s, 1),
            "hosts": self.hosts and self.hosts.as_json(),
        }


async def run(
    folder: Path,
    *,
    duration_s: float,
    seed: int,
    shards: int = 1,
    kinds: Sequence[str] = (),
    hosts: int = 0,
) -> Outcome:
    """Run chaos for some seconds, and until each kind of fault was done once.

    Args:
        folder: where logs and histories go; must be empty.
        duration_s: seconds after which no fault begins.
        seed: seeds the clients and the nemesis. Real processes do not repeat a run exactly.
        shards: nodes of each zone.
        kinds: of faults; none for all.
        hosts: host nodes with drives, which add their own load and kinds of faults.
    """
    names = [f"host-{number}" for number in range(hosts)]
    with (
        Network([*ZONES, *names]) as network,
        ChaosCluster(folder, network, shards, names) as cluster,
    ):
        reach = ClientFactory(endpoints=cluster.endpoints, zones=ZONES, tls=cluster.tls)
        load = StrongWorkload(reach, folder, seed)
        probes = Probes(reach, folder, load.tally)
        watcher = reach.client(NAMESPACE, NamespacePolicy(tier="strong"), "", None, SERVES_AGAIN_S)
        await watcher.connect(SERVES_AGAIN_S)
        await load.start(SERVES_AGAIN_S)
        await probes.start(SERVES_AGAIN_S)
        pins = [PinLoad(reach), PinLoad(reach, names)] if hosts else [PinLoad(reach)]
        for one in pins:
            await one.start(SERVES_AGAIN_S)
        on_hosts = HostLoad(cluster, reach, seed, has_all_faults=not kinds) if hosts else None
        if on_hosts:
            nemesis = HostNemesis(cluster, network, probes, watcher, seed, load=on_hosts)
        else:
            nemesis = Nemesis(cluster, network, probes, watcher, seed)
        nemesis.pins = pins
        over, begun = asyncio.Event(), time.monotonic()
        working = asyncio.gather(load.run(over), *(one.run(over) for one in pins))
        try:
            async with on_hosts.running(duration_s) if on_hosts else nullcontext():
                await nemesis.run(begun + duration_s, kinds or tuple(nemesis.kinds))
                over.set()  # leaves the CPU to the hosts' final reads
            await nemesis.restart_everything()
        finally:
            over.set()
            await working
            took_s = time.monotonic() - begun
            await load.close()
            for one in pins:
                await one.close()
            await probes.close()
            await watcher.close()
    histories = [*load.histories, *probes.histories]
    report, lost = check_histories(histories, load.auditor.history)
    return Outcome(nemesis, load.tally, report, lost, histories, took_s, on_hosts, pins)
