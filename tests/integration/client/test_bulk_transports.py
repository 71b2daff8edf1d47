"""The bulk plane of real nodes behaves the same over every transport.

Method: three zones of real nodes, one client per transport, and the same calls with each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import (
    AsyncClient,
    Client,
    ClientSettings,
    Fingerprint,
    MissReason,
    NamespacePolicy,
)
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S, Prompt, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, TENSORS, draw_bytes, draw_tokens

pytestmark = pytest.mark.slow

TRANSPORTS = ("grpc", "tcp", "unix", "shm")
BLOCKS = 6


@pytest.fixture(scope="module")
def nodes() -> Iterator[LocalCluster]:
    with LocalCluster(LocalSettings(zones=3, memory_bytes=64 * MIB)) as running:
        yield running


def settings(way: str) -> ClientSettings:
    """Return settings for a client that waits for its own zone and uses only one transport."""
    return ClientSettings(
        transport=way, lookup_budget_s=TIMEOUT_S, hedge_budget=0.0, hedge_burst=0, stall_s=5.0
    )


def open_client(nodes: LocalCluster, way: str, fingerprint: Fingerprint = TENSORS) -> Client:
    client = Client(
        nodes.endpoints,
        namespace=f"bulk-{fingerprint.layout.lower()}",
        fingerprint=fingerprint,
        zone="a",
        policy=NamespacePolicy(replicas=2),
        settings=settings(way),
    )
    client.connect(TIMEOUT_S)
    return client


@pytest.mark.smoke
@pytest.mark.parametrize("way", TRANSPORTS)
@pytest.mark.parametrize("other", TRANSPORTS)
def test_blocks_stored_over_one_transport_are_fetched_over_any_other(
    nodes: LocalCluster, way: str, other: str
) -> None:
    prompt = Prompt.draw(BLOCKS, TRANSPORTS.index(way), TRANSPORTS.index(other))
    with open_client(nodes, way) as writer, open_client(nodes, other) as reader:
        result = writer.store(prompt.tokens, prompt.kv)
        assert result.stored == BLOCKS, result.errors
        assert writer.store(prompt.tokens, prompt.kv).already_stored == BLOCKS
        hit = reader.lookup(prompt.tokens)
        assert (hit.tokens, hit.reason, hit.transports) == (len(prompt.tokens), None, (other,))
        fetched = reader.fetch(hit)
        assert same_kv(fetched, prompt)
        assert fetched.reason is None
        assert fetched.bytes_by_transport == {other: prompt.kv.nbytes}
        assert writer.stats.stored_bytes_by_transport.keys() == {way}
        assert not writer.stats.errors | reader.stats.errors


@pytest.mark.smoke
@pytest.mark.parametrize("way", TRANSPORTS)
def test_fetch_fills_any_destination_layout(nodes: LocalCluster, way: str) -> None:
    prompt = Prompt.draw(BLOCKS, 50)
    layers, _, heads, tokens, size = prompt.kv.shape
    with open_client(nodes, way) as client:
        client.store(prompt.tokens, prompt.kv)
        hit = client.lookup(prompt.tokens)
        exact = np.zeros_like(prompt.kv)
        client.fetch(hit, into=exact)
        assert exact.tobytes() == prompt.kv.tobytes()
        longer = np.full((layers, 2, heads, tokens + 5, size), 3, dtype=prompt.kv.dtype)
        client.fetch(hit, into=longer)
        assert longer[:, :, :, :tokens].tobytes() == prompt.kv.tobytes()
        assert (longer[:, :, :, tokens:] == 3).all()
        turned = np.zeros((size, tokens, heads, 2, layers), dtype=prompt.kv.dtype).T
        client.fetch(hit, into=turned)
        assert turned.tobytes() == prompt.kv.tobytes()
        flat = bytearray(prompt.kv.nbytes)
        assert same_kv(client.fetch(hit, into=flat), prompt)
        some = client.fetch(hit, layers=(1, layers))
        assert some.kv is not None
        assert some.kv.tobytes() == prompt.kv[1:].tobytes()


@pytest.mark.smoke
@pytest.mark.parametrize("way", TRANSPORTS)
def test_opaque_blocks_keep_their_sizes(nodes: LocalCluster, way: str) -> None:
    seed = 60 + TRANSPORTS.index(way)
    tokens = draw_tokens(4 * OPAQUE.block_tokens, seed)
    contents = [draw_bytes(size, seed, size) for size in (1, 100_000, 3 * MIB, 70_001)]
    with open_client(nodes, way, OPAQUE) as client:
        assert client.store(tokens, contents).stored == 4
        fetched = client.fetch(client.lookup(tokens))
        assert [bytes(block) for block in fetched.blocks] == contents
        with client.view(client.lookup(tokens)) as view:
            assert [block.tobytes() for block in view.blocks] == contents
            assert view.shared is (way == "shm")


@pytest.mark.smoke
@pytest.mark.parametrize("way", TRANSPORTS)
def test_miss_reasons_are_the_same_on_every_transport(nodes: LocalCluster, way: str) -> None:
    prompt = Prompt.draw(BLOCKS, 70, TRANSPORTS.index(way))
    with open_client(nodes, way) as client:
        assert client.lookup(prompt.tokens).reason is MissReason.NEVER_STORED
        client.store(prompt.tokens, prompt.kv)
        hit = client.lookup(prompt.tokens)
        half = client.lookup(prompt.tokens[: len(prompt.tokens) // 2] + [7] * 64)
        assert (half.tokens, half.reason) == (hit.tokens // 2, MissReason.NEVER_STORED)
        eventually(lambda: not client.delete(prompt.tokens).unconfirmed)  # a replica may stall
        fetched = client.fetch(hit)
        assert (fetched.tokens, fetched.reason) == (0, MissReason.INVALIDATED)
        assert client.lookup(prompt.tokens).reason is MissReason.INVALIDATED


@pytest.mark.parametrize("way", TRANSPORTS)
async def test_concurrent_calls_on_one_event_loop_succeed(nodes: LocalCluster, way: str) -> None:
    prompts = [Prompt.draw(BLOCKS, 80, TRANSPORTS.index(way), at) for at in range(24)]
    async with AsyncClient(
        nodes.endpoints,
        namespace="bulk-many",
        fingerprint=TENSORS,
        zone="a",
        settings=settings(way),
    ) as client:
        await client.connect(TIMEOUT_S)

        async def there_and_back(prompt: Prompt) -> bool:
            result = await client.store(prompt.tokens, prompt.kv)
            fetched = await client.fetch(await client.lookup(prompt.tokens))
            return result.stored == BLOCKS and same_kv(fetched, prompt)

        assert all(await asyncio.gather(*map(there_and_back, prompts)))
        assert way in client.stats.fetched_bytes_by_transport


def test_session_is_reopened_after_a_node_restart(nodes: LocalCluster) -> None:
    prompt = Prompt.draw(BLOCKS, 90)
    with open_client(nodes, "shm") as client:
        client.store(prompt.tokens, prompt.kv)
        for name in [member.name for member in nodes.members if member.zone == "a"]:
            nodes.kill(name)
            nodes.restart(name)
        client.connect(TIMEOUT_S)
        for _ in range(200):
            hit = client.lookup(prompt.tokens)
            assert same_kv(client.fetch(hit), prompt)
            client.store(prompt.tokens, prompt.kv)
            if client.lookup(prompt.tokens).transports == ("shm",):
                break
        else:
            raise AssertionError(client.stats)


@pytest.mark.smoke
@pytest.mark.parametrize("way", ["tcp", "shm"])
async def test_cancelled_fetch_stops_writing_to_the_destination(
    nodes: LocalCluster, way: str
) -> None:
    """After cancellation nothing is written to the buffer, and the client stays usable."""
    tokens = draw_tokens(8 * OPAQUE.block_tokens, 91)
    contents = [draw_bytes(MIB, 91, at) for at in range(8)]
    async with AsyncClient(
        nodes.endpoints,
        namespace="bulk-opaque",
        fingerprint=OPAQUE,
        zone="a",
        settings=settings(way),
    ) as client:
        await client.connect(TIMEOUT_S)
        await client.store(tokens, contents)
        hit = await client.lookup(tokens)
        into = np.empty(8 * MIB, dtype=np.uint8)
        for delay_s in (0.0, 0.0005, 0.001, 0.002, 0.004):
            fetch = asyncio.create_task(client.fetch(hit, into=into))
            await asyncio.sleep(delay_s)
            fetch.cancel()
            await asyncio.wait((fetch,))
            into[:] = 7
            await asyncio.sleep(0.01)
            assert (into == 7).all()
        fetched = await client.fetch(hit, into=into)
        assert [bytes(block) for block in fetched.blocks] == contents


@pytest.mark.parametrize("way", TRANSPORTS)
def test_expired_fetch_returns_the_blocks_that_arrived(nodes: LocalCluster, way: str) -> None:
    tokens = draw_tokens(8 * OPAQUE.block_tokens, 92)
    contents = [draw_bytes(MIB, 92, at) for at in range(8)]
    with open_client(nodes, way, OPAQUE) as client:
        client.store(tokens, contents)
        hit = client.lookup(tokens)
        into = np.full(8 * MIB, 7, dtype=np.uint8)
        for deadline_s in (0.0, 0.0005, 0.001, 0.002):
            fetched = client.fetch(hit, into=into, deadline_s=deadline_s)
            whole = len(fetched.blocks)
            assert [bytes(block) for block in fetched.blocks] == contents[:whole]
            assert not into[whole * MIB :].any()
            assert (fetched.reason is None) is (whole == 8)
        assert client.fetch(hit).reason is None
