"""Bulk transfers while nodes die or hang and bits flip: no wrong bytes, and no long waits.

Method: real nodes, and large blocks so that signals arrive in mid-transfer. A proxy in front of a
node's bulk TCP port flips a bit or drops all traffic.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, MissReason, NamespacePolicy
from kvorum.client.config.settings import Transport
from kvorum.client.transport.bulk import sessions
from kvorum.placement.topology import Member
from kvorum.wire.connections.endpoints import Endpoint, choose_endpoints
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.proxy import BlackHole, Direction, FaultProxy, FlipBit, Proxies
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens, marked

pytestmark = pytest.mark.slow

VICTIM = "kvorum-a-0"
SIZE = 2 * MIB
BLOCKS = 6


@pytest.fixture
def nodes() -> Iterator[LocalCluster]:
    """A cluster into which a test may inject faults."""
    with LocalCluster(LocalSettings(zones=2, memory_bytes=64 * MIB)) as running:
        yield running


def open_client(nodes: LocalCluster, way: str, stall_s: float = 0.5) -> Client:
    client = Client(
        nodes.endpoints,
        namespace="faults",
        fingerprint=OPAQUE,
        zone="a",
        policy=NamespacePolicy(replicas=2),
        settings=ClientSettings(
            transport=way, lookup_budget_s=0.5, fetch_deadline_s=5.0, stall_s=stall_s
        ),
    )
    client.connect(TIMEOUT_S)
    return client


def stored(client: Client, *seeds: int, marker: bytes = b"") -> tuple[list[int], list[bytes]]:
    """Store large blocks in both zones; return the tokens and the bytes."""
    tokens = draw_tokens(BLOCKS * OPAQUE.block_tokens, *seeds)
    contents = [draw_bytes(SIZE, *seeds, at) for at in range(BLOCKS)]
    if marker:
        contents[2] = marked(marker, SIZE, *seeds)
    assert client.store(tokens, contents).stored == BLOCKS
    eventually(
        lambda: [len(stat.zones) for stat in client.stat(tokens)],
        "every block is in both zones",
        holds=lambda zones: min(zones) == 2,
    )
    return tokens, contents


@pytest.mark.parametrize("way", ["tcp", "shm"])
@pytest.mark.parametrize("hurt", ["kill", "pause"])
def test_node_failure_during_fetches_yields_no_wrong_bytes(
    nodes: LocalCluster, way: str, hurt: str
) -> None:
    with open_client(nodes, way) as client:
        tokens, contents = stored(client, 1)
        wrong: list[str] = []
        end = threading.Event()

        def read() -> None:
            while not end.is_set():
                fetched = client.fetch(client.lookup(tokens))
                for got, want in zip(fetched.blocks, contents, strict=False):
                    if bytes(got) != want:
                        wrong.append(repr(fetched))

        readers = [threading.Thread(target=read) for _ in range(3)]
        for reader in readers:
            reader.start()
        time.sleep(0.3)
        getattr(nodes, hurt)(VICTIM)
        time.sleep(2.0)
        end.set()
        for reader in readers:
            reader.join(TIMEOUT_S)
            assert not reader.is_alive()
        hit = client.lookup(tokens, budget_s=TIMEOUT_S)
        again = client.fetch(hit, deadline_s=TIMEOUT_S)
        assert (hit.reason, again.reason) == (None, None)
        assert [bytes(block) for block in again.blocks] == contents
        assert not wrong


def test_store_fails_over_from_a_hung_node_within_its_deadline(nodes: LocalCluster) -> None:
    with open_client(nodes, "tcp") as client:
        stored(client, 2)
        nodes.pause(VICTIM)
        tokens = draw_tokens(BLOCKS * OPAQUE.block_tokens, 3)
        contents = [draw_bytes(SIZE, 3, at) for at in range(BLOCKS)]
        result = client.store(tokens, contents, deadline_s=10.0)
        assert result.stored == BLOCKS, result.errors
        assert result.zones == ("b",)
        fetched = client.fetch(client.lookup(tokens, budget_s=2.0))
        assert [bytes(block) for block in fetched.blocks] == contents
        nodes.resume(VICTIM)


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultProxy]:
    """A proxy between every client and the bulk plane of the victim."""
    with Proxies(1) as proxies:
        (before,) = proxies.all

        def through(answer: Any, member: Member, *args: Any, **more: Any) -> list[Endpoint]:
            ways: list[Endpoint] = choose_endpoints(answer, member, *args, **more)
            if member.name != VICTIM:
                return ways
            before.target_port = int(ways[0].address.rpartition(":")[2])
            return [Endpoint(Transport.TCP, before.address)]

        monkeypatch.setattr(sessions, "choose_endpoints", through)
        yield before


def test_block_corrupted_in_transit_to_the_reader_is_refetched(
    nodes: LocalCluster, proxy: FaultProxy
) -> None:
    marker = draw_bytes(24, 4, 99)
    with open_client(nodes, "tcp", stall_s=5.0) as client:
        tokens, contents = stored(client, 4, marker=marker)
        proxy.arm(FlipBit(Direction.TO_CLIENT, marker))
        end = time.monotonic() + TIMEOUT_S
        while True:  # on a busy machine, a hedge to another node may bypass the proxy
            fetched = client.fetch(client.lookup(tokens))
            assert [bytes(block) for block in fetched.blocks] == contents
            if proxy.trips or time.monotonic() > end:
                break
        assert proxy.trips == 1
        assert client.stats.corrupt_blocks == client.stats.reported_blocks == 1
        assert fetched.bytes_by_zone.keys() == {"a", "b"}


def test_block_corrupted_in_transit_to_the_node_is_still_stored_intact(
    nodes: LocalCluster, proxy: FaultProxy
) -> None:
    marker = draw_bytes(24, 5, 99)
    with open_client(nodes, "tcp", stall_s=5.0) as client:
        proxy.arm(FlipBit(Direction.TO_NODE, marker))
        tokens = draw_tokens(BLOCKS * OPAQUE.block_tokens, 5)
        contents = [draw_bytes(SIZE, 5, at) for at in range(BLOCKS)]
        contents[2] = marked(marker, SIZE, 5)
        result = client.store(tokens, contents)
        assert proxy.trips >= 1
        assert result.refused == 0, result.errors
        proxy.heal()
        eventually(
            lambda: client.lookup(tokens).tokens,
            "some zone has every block",
            holds=lambda count: count == len(tokens),
        )
        fetched = client.fetch(client.lookup(tokens))
        assert [bytes(block) for block in fetched.blocks] == contents


def test_fetch_is_hedged_past_a_black_holed_connection(
    nodes: LocalCluster, proxy: FaultProxy
) -> None:
    with open_client(nodes, "tcp") as client:
        tokens, contents = stored(client, 6)
        hit = client.lookup(tokens)
        proxy.arm(BlackHole())
        fetched = client.fetch(hit)
        assert [bytes(block) for block in fetched.blocks] == contents
        assert client.lookup(tokens).tokens == len(tokens)
        missing = client.lookup(draw_tokens(32, 7), budget_s=2.0)
        assert missing.reason in (MissReason.NEVER_STORED, MissReason.TIMEOUT)


def test_short_deadlines_lead_to_grpc_until_a_silent_port_is_back(proxy: FaultProxy) -> None:
    """The node has no replica, and an open connection stands for a long transfer."""

    def fetched_bytes(transport: str) -> int:
        before = client.stats.fetched_bytes_by_transport[transport]
        if hit := client.lookup(tokens, budget_s=0.2):
            client.fetch(hit, deadline_s=0.2)
        return client.stats.fetched_bytes_by_transport[transport] - before

    tokens, settings = draw_tokens(OPAQUE.block_tokens, 8), ClientSettings(transport="tcp")
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=64 * MIB)) as node,
        Client(node.endpoints, namespace="faults", fingerprint=OPAQUE, settings=settings) as client,
    ):
        client.connect(TIMEOUT_S)
        client.store(tokens, [draw_bytes(1_000, 8)], deadline_s=TIMEOUT_S)
        eventually(lambda: fetched_bytes("tcp"))
        operations = client.core.operations
        pool = eventually(lambda: operations.bulk.pool(operations.meta.node(VICTIM)))
        in_use = pool.acquire(time.monotonic() + TIMEOUT_S, TIMEOUT_S)
        proxy.arm(BlackHole())
        eventually(lambda: all(fetched_bytes("grpc") for _ in range(20)))
        proxy.heal()
        pool.release(in_use)
        eventually(lambda: fetched_bytes("tcp"))
