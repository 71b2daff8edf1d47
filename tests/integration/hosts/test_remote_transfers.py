"""How the bytes of a remote hit travel between real host nodes."""

import importlib.util
import itertools
import time
from contextlib import ExitStack
from dataclasses import replace

import psutil
import pytest

from kvorum.core.errors import ProtocolVersionError, TooLargeError, UnauthenticatedError
from kvorum.node.ipc.calls import HOST_CALLS_MAX, HOST_MESSAGE_BYTES_MAX
from kvorum.node.ipc.messages import PULL_FLOWS_MAX
from kvorum.v1 import host_pb2
from kvorum.v1.context import request_context
from kvorum.wire.connections.call import Call
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.stream import Timeouts
from kvorum.wire.frames.calls import Method, pack_call
from kvorum.wire.frames.header import Opcode
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    MIB,
    MODEL,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.hosts.test_host_rights import Host
from tests.integration.support.clusters import pid_of
from tests.integration.support.prompts import TIMEOUT_S, Prompt, store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def window_of(hit, first, end):
    tokens = (end - first) * MODEL.block_tokens
    blocks, zones = hit.blocks[first:end], hit.zones[first:end]
    return replace(hit, tokens=tokens, blocks=blocks, zones=zones, located=None)


def test_a_small_fetch_copies_a_limited_part_of_its_hit_over_many_connections(tmp_path):
    """Blocks have 1 MiB, so a quarter of the arena is about two segments."""
    model = replace(MODEL, layers=16 * MODEL.layers)
    prompt = Prompt.draw(96, 1, fingerprint=model)
    with (
        new_fleet(tmp_path, zones=1, hosts=2, memory_bytes=128 * MIB) as fleet,
        fleet.engines(0, 1, fingerprint=model) as (writer, reader),
    ):

        def received_blocks():
            return fleet.counter(1, "received_bytes") // MIB

        store(writer, prompt)
        wait_found(reader, prompt)
        hit = reader.lookup(prompt.tokens, budget_s=TIMEOUT_S)
        assert received_blocks() == 0

        assert reader.fetch(window_of(hit, 16, 18), deadline_s=TIMEOUT_S).tokens == 2 * 128
        eventually(received_blocks, holds=lambda count: count == 32)
        assert reader.fetch(window_of(hit, 18, 48), deadline_s=TIMEOUT_S).tokens == 30 * 128
        assert received_blocks() == 32

        assert is_restored(reader, prompt)
        assert received_blocks() == 96
        (data_process,) = psutil.Process(pid_of(fleet.cluster, "host-1")).children()
        eventually(
            lambda: sum(bool(one.raddr) for one in data_process.net_connections("tcp")),
            holds=lambda connections: connections > PULL_FLOWS_MAX // 2,
        )


@pytest.mark.skipif(not importlib.util.find_spec("nixl_cu12"), reason="needs the extra nixl")
def test_nixl_carries_remote_hits_and_a_host_gets_no_access_to_a_member(tmp_path, monkeypatch):
    for name in ("UCX_TLS", "UCX_NET_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("KVORUM_NODE_ONE_SIDED_TRANSPORT", "nixl")
    seeds = itertools.count()
    with (
        new_fleet(tmp_path, zones=1, hosts=2, memory_bytes=256 * MIB) as fleet,
        fleet.engines(0, 1) as (writer, reader),
    ):

        def is_one_sided():
            """Return whether the holder has located all of a new prompt, and sent none of it."""
            prompt = prompt_of(40, next(seeds))
            store(writer, prompt)
            wait_found(reader, prompt)
            names = "bulk_call_bytes_out", "bulk_shared_bytes_out"
            before = [fleet.counter(0, name) for name in names]
            assert is_restored(reader, prompt)
            added = [fleet.counter(0, name) - x for name, x in zip(names, before, strict=True)]
            return added == [0, 40 * BLOCK_BYTES]

        eventually(is_one_sided, "a remote hit uses nixl")
        eventually(lambda: not fleet.counter(0, "bulk_views"), "the leases end")
        assert fleet.counter(0, "bulk_lease_expiries") == 0

        fleet.cluster.add_edge()
        host = Host(fleet)
        assert fleet.member_counters("bulk_one_sided") == [1]
        hellos = {
            node: host.call("BulkService.Hello", node, one_sided_transport="nixl")
            for node in host.addresses
        }
        assert [node for node, one in hellos.items() if one.HasField("one_sided")] == ["host"]

        fleet.cluster.shut_down(["host-0"])
        fleet.cluster.restart("host-0")
        eventually(
            lambda: writer.lookup(prompt_of(1).tokens) is None or home_of(writer) == "host-0"
        )
        eventually(is_one_sided, "a remote hit from the restarted holder uses nixl")


def test_a_hosts_bulk_calls_are_authorized_and_limited(tmp_path):
    prompt = prompt_of(4, 1)
    with new_fleet(tmp_path, zones=1, hosts=2) as fleet, fleet.engines(0, 1) as (writer, reader):
        store(writer, prompt)
        wait_found(reader, prompt)
        operations = reader.core.operations
        pool, token = operations.bulk.pool(operations.meta.home), operations.bulk.metadata

        def timeouts():
            return Timeouts(time.monotonic() + TIMEOUT_S, TIMEOUT_S)

        def connect(stack):
            conn = Connection.connect(pool.endpoints[0], pool.node, pool.token, b"", timeouts())
            stack.callback(conn.close)
            return conn

        def call(method, message, metadata):
            with ExitStack() as stack:
                running = Call(connect(stack), method, metadata, timeouts())
                running.send([memoryview(message)], last=True)
                running.wait()

        context = request_context(operations.meta.map_digest)
        request = host_pb2.LookupRemoteRequest(context=context).SerializeToString()
        with pytest.raises(UnauthenticatedError):
            call(Method.LOOKUP_REMOTE, request, ())
        with pytest.raises(ProtocolVersionError):
            call(Method.PUT, request, token)
        with pytest.raises(TooLargeError):
            call(Method.TOUCH, bytes(HOST_MESSAGE_BYTES_MAX + 1), token)

        # A call occupies its place while the node waits for its message.
        with ExitStack() as stack:
            for _ in range(HOST_CALLS_MAX):
                conn, opening = connect(stack), pack_call(Method.TOUCH, "")
                frame = conn.frame(Opcode.CALL, 0, 0, 1, opening, timeouts().deadline, 10)
                conn.stream.send((frame,), timeouts())
            eventually(lambda: fleet.counter(1, "bulk_calls") == HOST_CALLS_MAX)
            assert is_restored(reader, prompt)  # over gRPC
