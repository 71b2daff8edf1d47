"""Builds the part of a load report that all kinds of node have in common."""

from __future__ import annotations

import time
from dataclasses import asdict

from kvorum.core.status.histogram import Histogram
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.load import GetReuse
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.messages import GetTimings
from kvorum.node.runtime.driver import EngineClient
from kvorum.v1 import load_pb2
from kvorum.v1.zone_traffic import cross_zone_bytes, sent_bytes


class LoadMeter:
    """Reads the counters of both processes."""

    def __init__(self, driver: EngineClient, admission: Admission, lifecycle: Lifecycle) -> None:
        self._driver = driver
        self._admission = admission
        self._lifecycle = lifecycle
        self._started_s = time.monotonic()
        self._startup_cpu_s = time.process_time()

    async def report(self) -> load_pb2.GetLoadResponse:
        """Answer a call with a report without readiness, replication and fills."""
        return await self.report_with(await self._driver.totals(), own_calls=1)

    async def report_with(self, status: EngineStatus, own_calls: int) -> load_pb2.GetLoadResponse:
        """Return that report, given the data process's current totals.

        `own_calls` of the calls in progress are for this report, and are not counted.
        """
        driver, admission, calls = self._driver, self._admission, self._admission.stats
        reuse, timings = await driver.apply(GetReuse()), await driver.apply(GetTimings())
        requests, resp = calls.requests(), calls.resp

        def total(*names: str) -> int:
            return sum(status.counters.get(name, 0) for name in names)

        # Clients' bulk calls are in `calls`, and those of members are no client load.
        traffic = admission.with_traffic(status.counters)
        received = total("bulk_bytes_in", "bulk_shared_bytes_in") - total("bulk_call_bytes_in")
        bulk_errors = (name for name in status.counters if name.startswith("bulk_errors_"))
        limits = (admission.calls, admission.gets, admission.puts)
        resp_bytes = resp.sent_bytes + resp.received_bytes
        counters = load_pb2.LoadCounters(
            bulk_cpu_s=total("bulk_cpu_us") / 1e6,
            control_cpu_s=time.process_time() - self._startup_cpu_s,
            sent_bytes=sent_bytes(traffic) + resp.sent_bytes,
            cross_zone_bytes=cross_zone_bytes(traffic),
            received_bytes=max(received, 0) + calls.received_bytes + resp.received_bytes,
            grpc_bytes=calls.sent_bytes + calls.received_bytes + resp_bytes,
            grpc_sent_bytes=calls.sent_bytes + resp.sent_bytes,
            grpc_requests=sum(requests.counts),
            refused=total("bulk_overloaded", "bulk_refused") + sum(one.refused for one in limits),
            errors=total(*bulk_errors) + calls.errors.total() + resp.errors.total(),
            hit_tokens=total("hit_tokens") + calls.hit_tokens,
            remote_hit_tokens=total("remote_hit_tokens"),
            missed_tokens=total("missed_tokens") + calls.missed_tokens,
            missed_blocks=sum(status.misses.values()) + calls.miss_reasons.total(),
            evicted_misses=status.misses.get(Miss.EVICTED, 0),
            evicted_bytes=total("evicted_bytes"),
            recoded_bytes=total("warm_recoded_bytes"),
            saved_bytes=total("warm_saved_bytes"),
        )
        other_calls = int(admission.calls.active) - own_calls
        return load_pb2.GetLoadResponse(
            answerer=self._lifecycle.answerer(),
            shard=self._lifecycle.identity.member.shard,
            uptime_s=time.monotonic() - self._started_s,
            counters=counters,
            durations=Histogram.merged((requests, *timings.requests.values())).counts,
            arena_bytes=status.arena_bytes,
            in_progress=other_calls + status.open_reads + status.open_writes,
            reuse=load_pb2.ReuseSample(**asdict(reuse)),
        )
