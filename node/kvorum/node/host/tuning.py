"""Applies the autoscaler's tuning to a host node, and suspends compaction while it is busy.

The level follows the members' load, which says nothing about a host's. A hit on a compacted
block waits for its decoding, and the encoder shares the data process with the engines' requests.
So a host is at level 1 only while its own traffic is low too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NoReturn

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.tuning import decode_tuning
from kvorum.node.ipc.messages import SetTuning
from kvorum.node.runtime.driver import EngineClient
from kvorum.system import periodic
from kvorum.v1.load_pb2 import GetLoadResponse

_LOG: Final = logging.getLogger(__name__)

BUSY_BYTES_PER_S: Final = 256 << 20
"""Traffic that the encoder, with half a core, could just keep up with."""
QUIET_S: Final = 300.0
"""How long the traffic must be lower before compaction resumes."""
_CHECK_S: Final = 2.0


class HostTuning:
    """Keeps the data process's tuning up to date. `load` returns the host's latest report."""

    def __init__(self, driver: EngineClient, load: Callable[[], GetLoadResponse]) -> None:
        self._driver = driver
        self._load = load
        self._wanted = Tuning()
        self._applied = Tuning()
        self._uptime_s = 0.0
        self._traffic_bytes = 0
        self._busy_until_s = -math.inf

    async def on_policy(self, value: bytes) -> None:
        """Record the value of the tuning policy."""
        self._wanted = decode_tuning(value)

    async def run(self) -> NoReturn:
        """Call `step` until cancelled."""
        while True:
            await periodic.tick(_CHECK_S)
            try:
                await self.step()
            except KvorumError as error:
                _LOG.warning("cannot apply the tuning: %s", error)

    async def step(self) -> None:
        """Measure the traffic since the last step, and apply the tuning if it has changed."""
        load, tuning = self._load(), self._wanted
        traffic_bytes = load.counters.sent_bytes + load.counters.received_bytes
        elapsed_s = load.uptime_s - self._uptime_s
        if traffic_bytes - self._traffic_bytes > BUSY_BYTES_PER_S * elapsed_s:
            self._busy_until_s = load.uptime_s + QUIET_S
        self._uptime_s, self._traffic_bytes = load.uptime_s, traffic_bytes
        if load.uptime_s < self._busy_until_s:
            tuning = replace(tuning, compact=False)
        if tuning != self._applied:
            await self._driver.apply(SetTuning(tuning))
            self._applied = tuning
            _LOG.info("tuning applied: %s", tuning)
