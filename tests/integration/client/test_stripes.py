"""Large TCP transfers with a real node use several connections, with the same results."""

import asyncio
import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, Client, ClientSettings, NamespacePolicy, StoreOutcome
from kvorum.client.transport.bulk import put as put_module
from kvorum.core.errors import ArenaFullError
from kvorum.wire.connections.connection import Connection
from kvorum.wire.connections.stream import SocketStream
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow

ARENA_MIB = 64
STRIPE = "kvorum-stripe"
OPTIONS = {
    "namespace": "stripes",
    "fingerprint": OPAQUE,
    "policy": NamespacePolicy(replicas=1),
    "settings": ClientSettings(
        transport="tcp",
        lookup_budget_s=TIMEOUT_S,
        fetch_deadline_s=TIMEOUT_S,
        store_deadline_s=TIMEOUT_S,
        stall_s=10.0,
    ),
}


@pytest.fixture(scope="module", params=["learned", "lfu"])
def nodes(request):
    settings = LocalSettings(
        zones=1, memory_bytes=ARENA_MIB * MIB, node_flags={"eviction": request.param}
    )
    with LocalCluster(settings) as running:
        yield running


@pytest.fixture
def client(nodes):
    with Client(nodes.endpoints, **OPTIONS) as connected:
        connected.connect(TIMEOUT_S)
        yield connected


@pytest.fixture
def stripe_hook(monkeypatch):
    """Call `hook(stream)` before each I/O of a stripe. Payload of other threads waits for one."""
    hooks, has_striped = [], threading.Event()

    def wrap(owner, name):
        original = getattr(owner, name)

        def wrapped(self, pieces, *args):
            if hooks and sum(map(len, pieces)) >= MIB // 2:
                if threading.current_thread().name == STRIPE:
                    has_striped.set()
                    hooks[0](getattr(self, "stream", self))
                assert has_striped.wait(TIMEOUT_S)
            return original(self, pieces, *args)

        monkeypatch.setattr(owner, name, wrapped)

    def install(hook):
        has_striped.clear()
        hooks[:] = [hook]

    wrap(SocketStream, "send")
    wrap(Connection, "fill")
    return install


def prompt(seed, mebibytes):
    data = draw_bytes(MIB + mebibytes, seed)
    blocks = [data[at : at + MIB] for at in range(mebibytes)]
    return draw_tokens(mebibytes * OPAQUE.block_tokens, seed), blocks


def fetched(client, tokens):
    return list(map(bytes, client.fetch(client.lookup(tokens, lease_s=0)).blocks))


@pytest.mark.parametrize("breaks", [False, True])
def test_a_store_and_a_fetch_are_whole_even_if_the_extra_connections_break(
    client, stripe_hook, breaks
):
    tokens, blocks = prompt(1 + breaks, 24)
    hook = SocketStream.abort if breaks else lambda _: None
    stripe_hook(hook)
    result = client.store(tokens, blocks)
    assert [block.outcome for block in result.blocks] == [StoreOutcome.STORED] * len(blocks)
    stripe_hook(hook)
    assert fetched(client, tokens) == blocks
    assert dict(client.stats.fetched_bytes_by_transport) == {"tcp": 24 * MIB}
    assert client.stats.stored_bytes_by_transport.keys() == {"tcp"}


def test_a_full_arena_keeps_every_block_of_each_new_prompt(client):
    for seed in range(10, 18):
        tokens, blocks = prompt(seed, 40)
        assert not client.lookup(tokens)
        assert client.store(tokens, blocks).stored == len(blocks)
        assert client.lookup(tokens, lease_s=0).tokens == len(tokens)


def test_a_prompt_larger_than_the_arena_leaves_the_prefix_before_the_first_refusal(client):
    tokens, blocks = prompt(20, 100)
    assert not client.lookup(tokens)  # opens the namespace, which a store does not wait for
    result = client.store(tokens, blocks)
    refused = next(block for block in result.blocks if block.error)
    assert isinstance(refused.error, ArenaFullError)
    assert refused.index >= ARENA_MIB - 8
    assert fetched(client, tokens) == blocks[: refused.index]


async def test_a_cancelled_fetch_stops_writing_to_the_callers_memory(nodes, stripe_hook):
    tokens, blocks = prompt(30, 24)
    into, loop, streams = bytearray(24 * MIB), asyncio.get_running_loop(), []

    def cancel(stream):
        streams.append(stream)
        loop.call_soon_threadsafe(fetch.cancel)
        eventually(lambda: not stream.open, "the abort")

    async with AsyncClient(nodes.endpoints, **OPTIONS) as client:
        await client.connect(TIMEOUT_S)
        await client.store(tokens, blocks)
        hit = await client.lookup(tokens, lease_s=0)
        stripe_hook(cancel)
        fetch = asyncio.ensure_future(client.fetch(hit, into=into))
        with pytest.raises(asyncio.CancelledError):
            await fetch
        assert not any(stream.open for stream in streams)
        stripe_hook(lambda _: None)
        assert list(map(bytes, (await client.fetch(hit)).blocks)) == blocks
        assert into.count(0) == len(into)


def test_a_large_fetch_uses_the_own_zone_or_else_every_replica():
    tokens, blocks = prompt(40, 64)
    options = OPTIONS | {
        "policy": NamespacePolicy(replicas=2),
        "settings": replace(OPTIONS["settings"], hedge_budget=0.0, hedge_burst=0),
    }
    with (
        LocalCluster(LocalSettings(zones=2, memory_bytes=256 * MIB)) as cluster,
        Client(cluster.endpoints, zone="a", **options) as near,
        Client(cluster.endpoints, **options) as far,
    ):
        near.connect(TIMEOUT_S)
        far.connect(TIMEOUT_S)
        near.store(tokens, blocks)
        eventually(lambda: all(len(block.zones) == 2 for block in near.stat(tokens)))
        assert fetched(near, tokens) == fetched(far, tokens) == blocks
        assert dict(near.stats.fetched_bytes_by_zone) == {"a": 64 * MIB}
        assert dict(far.stats.fetched_bytes_by_zone) == {"a": 32 * MIB, "b": 32 * MIB}

        hit = far.lookup(tokens)
        other = next(one for one in cluster.members if one.name != hit.blocks[0].nodes[0])
        cluster.process(other.name).kill()
        assert list(map(bytes, far.fetch(hit).blocks)) == blocks


@pytest.mark.parametrize("ranks", [1, 2])
def test_windows_grow_to_what_the_node_allows_and_are_verified(nodes, monkeypatch, ranks):
    """Goal: from its second store on, a rank sends its share of 7 MiB, with a trailer."""
    sizes, send = [], put_module._send_with_trailer

    def recorded(conn, batch, size, *args):
        sizes.append(size // MIB)
        send(conn, batch, size, *args)

    monkeypatch.setattr(put_module, "_send_with_trailer", recorded)
    options = OPTIONS | {
        "namespace": f"windows{ranks}",
        "fingerprint": replace(OPAQUE, tp_size=ranks),
        "settings": replace(OPTIONS["settings"], bulk_channels_per_node=2),
        "writer": "w",
    }
    with ExitStack() as stack:
        clients = [
            stack.enter_context(Client(nodes.endpoints, part=rank, **options))
            for rank in range(ranks)
        ]
        for seed in (50, 51):
            tokens, blocks = prompt(seed, 16 // ranks)
            for client in clients:
                client.connect(TIMEOUT_S)
                sizes.clear()
                assert client.store(tokens, blocks)
        assert sizes == ([7, 7, 2] if ranks == 1 else [4, 4])
        assert [fetched(client, tokens) for client in clients] == [blocks] * ranks
