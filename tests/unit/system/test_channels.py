"""Options that every long-lived gRPC channel needs, and the closing of replaced channels."""

import asyncio
import contextlib
import os
import socket
import struct
import subprocess
import sys
from functools import partial

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from kvorum.client.transport import rpc
from kvorum.consensus.embedded.transport import grpc_streams
from kvorum.node.control.cluster import channels
from kvorum.node.control.rpc import server
from kvorum.system.channels import ReopeningChannel, open_channel
from kvorum.tools.local.ports import free_ports
from tests.integration.support.local_users import STRANGER, as_user, needs_root
from tests.integration.support.settling import eventually_async


@pytest.mark.parametrize(
    "options", [rpc._OPTIONS, channels._OPTIONS, grpc_streams.OPTIONS, server._OPTIONS]
)
def test_the_keepalive_timeout_also_applies_behind_a_relay(options) -> None:
    assert dict(options)["grpc.http2.ping_timeout_ms"] == dict(options)["grpc.keepalive_timeout_ms"]


@pytest.mark.parametrize("options", [rpc._OPTIONS, channels._OPTIONS])
def test_names_are_resolved_again_soon(options) -> None:
    assert dict(options)["grpc.dns_min_time_between_resolutions_ms"] <= 1_000


class Dns(asyncio.DatagramProtocol):
    """Resolves every name to `ip`, or to nothing."""

    ip = None

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, query, source):
        end = query.index(0, 12) + 5
        is_answered = self.ip is not None and query[end - 4 : end - 2] == b"\0\1"
        flags = 0x8580 if self.ip else 0x8583
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(self.ip or "0")
        head = query[:2] + struct.pack("!5H", flags, 1, is_answered, 0, 0)
        self.transport.sendto(head + query[12:end] + record * is_answered, source)


async def test_a_name_that_resolves_again_is_found_despite_the_resolvers_backoff(monkeypatch):
    """Method: the name has an old address, and a cooldown of an hour stands in for the backoff."""
    monkeypatch.setattr("kvorum.system.channels.RESOLVE_S", 0.0)
    node = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), node)
    port = node.add_insecure_port("127.0.0.1:0")
    loop = asyncio.get_running_loop()
    transport, dns = await loop.create_datagram_endpoint(Dns, ("127.0.0.1", 0))
    address = f"dns://127.0.0.1:{transport.get_extra_info('sockname')[1]}/pod.test.:{port}"
    options = [
        ("grpc.enable_http_proxy", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.dns_min_time_between_resolutions_ms", 3_600_000),
    ]
    async with open_channel(address, None, options) as channel, asyncio.timeout(30):
        check, first = health_pb2_grpc.HealthStub(channel).Check, channel._generation
        for dns.ip in ("127.0.0.2", None, None):
            with pytest.raises(grpc.aio.AioRpcError):
                await check(health_pb2.HealthCheckRequest())
        await node.start()
        dns.ip, response = "127.0.0.1", None
        while response is None:
            await asyncio.sleep(0.01)
            with contextlib.suppress(grpc.aio.AioRpcError):
                response = await check(health_pb2.HealthCheckRequest())
        assert first.is_replaced
    await node.stop(None)
    transport.close()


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
    await eventually_async(lambda: old.is_closed)
    async with channel:
        await stub.Check(health_pb2.HealthCheckRequest())
    await node.stop(None)


CALLS_AFTER_CLOSE = """
import asyncio, grpc
from kvorum.system.channels import open_channel
from kvorum.v1 import cache_pb2, cache_pb2_grpc

async def main():
    for any_owner in (False, True):
        channel = open_channel("127.0.0.1:0", None, (), any_owner=any_owner)
        earlier = cache_pb2_grpc.CacheServiceStub(channel)
        await channel.close()
        await asyncio.sleep(0.05)  # gRPC frees it in the background
        for stub in (earlier, cache_pb2_grpc.CacheServiceStub(channel)):
            try:
                await stub.Lookup(cache_pb2.LookupRequest())
            except grpc.aio.UsageError:
                print("closed")

asyncio.run(main())
"""


def test_a_first_call_on_a_closed_channel_uses_no_freed_memory():
    # glibc then overwrites all that is freed, so a use of it crashes.
    poisoning = {"MALLOC_PERTURB_": "165", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
    command = [sys.executable, "-c", CALLS_AFTER_CLOSE]
    output = subprocess.check_output(command, env=os.environ | poisoning, text=True)
    assert output.split() == ["closed"] * 4


@needs_root
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_no_call_reaches_another_user_who_takes_the_port_of_a_stopped_node(host):
    async def start(port):
        node = grpc.aio.server()
        health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), node)
        port = node.add_insecure_port(f"127.0.0.1:{port}")
        await node.start()
        return node, port

    node, port = await start(free_ports(1)[0])
    async with open_channel(f"{host}:{port}", None, channels._OPTIONS) as channel:
        check = partial(health_pb2_grpc.HealthStub(channel).Check, health_pb2.HealthCheckRequest())
        await check()
        await node.stop(None)
        with as_user(STRANGER):
            stranger = socket.create_server(("127.0.0.1", port))
        with stranger:
            channel.get_state(try_to_connect=True)
            with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                await check(wait_for_ready=True, timeout=5)
            stranger.setblocking(False)
            with pytest.raises(BlockingIOError):
                stranger.accept()
        node, _ = await start(port)
        await check()
    await node.stop(None)
