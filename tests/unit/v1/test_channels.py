"""Options that every long-lived gRPC channel needs, and the closing of replaced channels."""

import asyncio

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from kvorum.client.transport import rpc
from kvorum.consensus.embedded.transport import grpc_streams
from kvorum.node.cluster import channels
from kvorum.node.service import server
from kvorum.v1.channels import ReopeningChannel


@pytest.mark.parametrize(
    "options", [rpc._OPTIONS, channels._OPTIONS, grpc_streams.OPTIONS, server._OPTIONS]
)
def test_the_keepalive_timeout_also_applies_behind_a_relay(options) -> None:
    assert dict(options)["grpc.http2.ping_timeout_ms"] == dict(options)["grpc.keepalive_timeout_ms"]


@pytest.mark.parametrize("options", [rpc._OPTIONS, channels._OPTIONS])
def test_names_are_resolved_again_soon(options) -> None:
    assert dict(options)["grpc.dns_min_time_between_resolutions_ms"] <= 1_000


async def test_a_replaced_channel_is_closed_when_its_last_call_ends() -> None:
    node = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), node)
    address = f"127.0.0.1:{node.add_insecure_port('127.0.0.1:0')}"
    await node.start()
    channel = ReopeningChannel(address, None, channels._OPTIONS)
    stub, old = health_pb2_grpc.HealthStub(channel), channel._generation
    watch = stub.Watch(health_pb2.HealthCheckRequest())
    await watch.read()
    channel.reopen(address)
    await stub.Check(health_pb2.HealthCheckRequest())
    assert not watch.done()
    assert old.closing is None
    watch.cancel()
    async with asyncio.timeout(10):
        while not old.is_closed:
            await asyncio.sleep(0.001)
    async with channel:
        await stub.Check(health_pb2.HealthCheckRequest())
    await node.stop(None)
