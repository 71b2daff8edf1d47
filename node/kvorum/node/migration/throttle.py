"""Slows migration while it delays clients, on the node that sends or on the one that receives."""

from __future__ import annotations

import asyncio
import logging
import math
from typing import Final, NoReturn

from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.core.pacing.adaptive_rate import SHARE_MIN, AdaptiveRate, reduced_rate
from kvorum.node.cluster.channels import request_context, rpc_errors
from kvorum.node.migration.context import MigrationContext
from kvorum.node.reporting.monitor import Monitor
from kvorum.placement import Member
from kvorum.v1 import shard_pb2, shard_pb2_grpc

INTERVAL_S: Final = 0.5
_WORKING_S: Final = 6.0
"""How long after its last block a node still counts as migrating."""
_CALL_S: Final = 1.0

_LOG: Final = logging.getLogger(__name__)


class MigrationThrottle:
    """Feeds this node's `AdaptiveRate`, and combines it with those of the targets."""

    def __init__(self, context: MigrationContext) -> None:
        self._context = context
        self._rate = AdaptiveRate()
        self._working_until_s = -math.inf
        self._bytes_per_s = 0
        self._targets: dict[str, tuple[float, float]] = {}  # name: (expiry, share)

    def share(self) -> float:
        """Record that this node takes part in a migration, and return the share that it accepts."""
        self._working_until_s = asyncio.get_running_loop().time() + _WORKING_S
        return self._rate.share

    def rate(self, limit_bytes_per_s: int, other_share: float = 1.0) -> int:
        """Return the rate at which this node may copy now."""
        self._bytes_per_s = reduced_rate(limit_bytes_per_s, min(self.share(), other_share))
        return self._bytes_per_s

    async def rate_to(self, target: Member, limit_bytes_per_s: int) -> int:
        """Return the rate at which this node may send to `target` now."""
        loop = asyncio.get_running_loop()
        expires_s, share = self._targets.get(target.name, (-math.inf, 1.0))
        if loop.time() >= expires_s:
            share = await self._share_of(target)
            self._targets[target.name] = loop.time() + INTERVAL_S, share
        return self.rate(limit_bytes_per_s, share)

    def counters(self) -> dict[str, int]:
        """Return the rate of the latest copy; 0 while this node copies nothing."""
        return {"move_bytes_per_s": self._bytes_per_s}

    async def run(self, monitor: Monitor) -> NoReturn:
        """Observe the node until cancelled, so that its usual delay is known before a migration."""
        loop, delays = asyncio.get_running_loop(), monitor.delays
        before_s, requests_before, probes_before, sum_before_s = loop.time(), 0, 0, 0.0
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                requests = await monitor.requests()
            except KvorumError as error:
                _LOG.debug("migration throttle not updated: %s", error)
                continue
            now_s, probes = loop.time(), sum(delays.counts)
            if probes == probes_before:
                continue
            delay_s = (delays.sum_s - sum_before_s) / (probes - probes_before)
            is_working = now_s < self._working_until_s
            self._rate.observe(
                now_s - before_s, requests - requests_before, delay_s, is_working=is_working
            )
            before_s, requests_before = now_s, requests
            probes_before, sum_before_s = probes, delays.sum_s
            if not is_working:
                self._bytes_per_s = 0
                self._targets.clear()

    async def _share_of(self, target: Member) -> float:
        channels, identity = self._context.channels, self._context.lifecycle.identity
        stub: shard_pb2_grpc.MoveServiceAsyncStub = shard_pb2_grpc.MoveServiceStub(
            channels.open(target)
        )
        request = shard_pb2.GetPaceRequest(context=request_context(identity.map_digest))
        try:
            with rpc_errors(target.name):
                response = await stub.GetPace(request, timeout=_CALL_S, metadata=channels.metadata)
        except DeadlineError:
            return SHARE_MIN
        except KvorumError:  # an older version, or a failure that the copy itself will report
            return 1.0
        return response.share
