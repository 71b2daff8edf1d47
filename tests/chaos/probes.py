"""Probes: measure how soon a client in a zone gets a write acknowledged."""

from __future__ import annotations

import asyncio
import itertools
import time
from pathlib import Path

from kvorum.tools.chaos.workloads.clients import ClientFactory
from kvorum.tools.chaos.workloads.strong import StrongClient, StrongCounters


class Probes:
    """One client per zone that writes on demand.

    Args:
        reach: the cluster.
        folder: the directory for histories.
        tally: counts the outcomes.
    """

    def __init__(self, reach: ClientFactory, folder: Path, tally: StrongCounters) -> None:
        self._probers = {
            zone: StrongClient(reach, zone, folder / f"probe-{zone}.jsonl", tally, 0)
            for zone in reach.zones
        }
        self._numbers = itertools.count()

    @property
    def histories(self) -> list[Path]:
        """Where the histories are."""
        return [prober.history for prober in self._probers.values()]

    async def start(self, timeout_s: float) -> None:
        """Connect all clients."""
        for prober in self._probers.values():
            await prober.start(timeout_s)

    async def close(self) -> None:
        """Disconnect all clients."""
        for prober in self._probers.values():
            await prober.close()

    async def recovery_s(self, zone: str, limit_s: float) -> float | None:
        """Return the seconds until a write from `zone` is acknowledged; None on timeout.

        A probe starts every 20 ms, so that a hung probe does not delay the measurement.
        """
        prober, begun = self._probers[zone], time.monotonic()
        probes: set[asyncio.Task[bool]] = set()
        try:
            while time.monotonic() - begun < limit_s:
                probes.add(asyncio.create_task(prober.probe(f"probe/{next(self._numbers)}")))
                done, _ = await asyncio.wait(probes, timeout=0.02, return_when="FIRST_COMPLETED")
                if any(task.result() for task in done):
                    return time.monotonic() - begun
                probes -= done
        finally:
            for task in probes:
                task.cancel()
            await asyncio.gather(*probes, return_exceptions=True)
        return None
