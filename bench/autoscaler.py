"""Measures the autoscaler's step on a large cluster: python -m bench.autoscaler [NODES].

The real control loop talks gRPC to another process, which listens on one loopback port per node and
returns full load reports.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import grpc.aio

from kvorum.autoscaler.control import Controller
from kvorum.autoscaler.loop import ControlLoop
from kvorum.autoscaler.service import make_actuator
from kvorum.autoscaler.settings import load_settings
from kvorum.autoscaler.signals import SignalEstimator
from kvorum.client import AsyncAdmin
from kvorum.core.status.histogram import BOUNDS_S
from kvorum.placement import SlotMap
from kvorum.v1 import cluster_pb2
from kvorum.v1.common_pb2 import Answerer
from kvorum.v1.load_pb2 import GetLoadResponse, LoadCounters, ReuseSample
from tests import machine_lock

ZONES = "abcd"
STEPS = 30


def report(name: str, uptime_s: int) -> bytes:
    """Return a report with every counter in use, and reuse distances from 4 MiB to 32 TiB."""
    return GetLoadResponse(
        answerer=Answerer(node=name, incarnation=1),
        uptime_s=uptime_s,
        counters=LoadCounters(**dict.fromkeys(LoadCounters.DESCRIPTOR.fields_by_name, uptime_s)),
        durations=[uptime_s * 10**9] * (len(BOUNDS_S) + 1),
        arena_bytes=64 << 30,
        reuse=ReuseSample(tokens=1e6, samples=1e4, first_bucket=176, reused_tokens=[1e3] * 184),
    ).SerializeToString()


class FakeNode(grpc.GenericRpcHandler):
    """Serves the topology and the load reports, and an empty response to every other call."""

    def __init__(self, name: str, topology: cluster_pb2.GetTopologyResponse) -> None:
        self._name = name
        self._topology = topology
        self._reports = 0

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        """Return the handler of a call."""

        async def respond(*_: object) -> bytes:
            if details.method.endswith("/GetLoad"):
                self._reports += 1
                return report(self._name, self._reports)
            is_topology = details.method.endswith("/GetTopology")
            return self._topology.SerializeToString() if is_topology else b""

        return grpc.unary_unary_rpc_method_handler(respond)


def serve(count: int, parent: Connection) -> None:
    """Run the nodes, and send the addresses of shard 0 to the parent."""

    async def run() -> None:
        topology = cluster_pb2.GetTopologyResponse(cluster="bench", epoch=1, map_digest=bytes(32))
        servers = [grpc.aio.server(handlers=[FakeNode(f"n{at}", topology)]) for at in range(count)]
        for at, server in enumerate(servers):
            shard, zone = divmod(at, len(ZONES))
            address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            topology.members.add(name=f"n{at}", zone=ZONES[zone], shard=shard, address=address)
            await server.start()
        for one in SlotMap.even(count // len(ZONES)).runs():
            topology.slots.add(count=one.count, shard=one.shard)
        parent.send([one.address for one in topology.members[: len(ZONES)]])
        await servers[0].wait_for_termination()

    asyncio.run(run())


async def measure(endpoints: list[str], directory: str) -> None:
    """Print the CPU time of a step, and the peak memory."""
    settings = load_settings(flags={"actuator": "local", "local_dir": directory})
    computing_ms, whole_ms = [], []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: object) -> object:
            began_s = time.thread_time()
            result = function(*args)
            computing_ms[-1] += (time.thread_time() - began_s) * 1000
            return result

        return call

    async with AsyncAdmin(endpoints) as admin:
        loop = ControlLoop(admin, make_actuator(settings), settings, "bench", 1)
        SignalEstimator.update = timed(SignalEstimator.update)
        Controller.step = timed(Controller.step)
        for step in range(STEPS):
            computing_ms.append(0.0)
            began_s = time.process_time()
            state = await loop.step(15.0 * step)
            whole_ms.append((time.process_time() - began_s) * 1000)
    assert "load" in state.signals, state
    for name, times_ms in (("signals and decision", computing_ms), ("with all calls", whole_ms)):
        later = times_ms[2:]  # the first steps open the connections
        print(f"{name}: median {statistics.median(later):.0f} ms, worst {max(later):.0f} ms of CPU")
    print(f"peak memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB")


def main(count: int) -> None:
    """Run the benchmark."""
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    server = context.Process(target=serve, args=(count, sender))
    server.start()
    try:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(measure(receiver.recv(), directory))
    finally:
        server.kill()


if __name__ == "__main__":
    machine_lock.acquire()
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 512)
