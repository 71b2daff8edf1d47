"""Blocks whose checksum is right and that do not decode: another replica has to deliver them.

Goal: no wrong byte, one more call, and the block is reported to the node. Method: nodes that label
raw bytes as encoded, over gRPC; and a writer that corrupts its encoded output to real nodes, over
the bulk plane.
"""

from __future__ import annotations

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import AsyncClient, Client, ClientSettings, Hit, MissReason, NamespacePolicy
from kvorum.client.buffers.tensors import Array
from kvorum.client.ops import codec
from tests.integration.client.conftest import Connect, draw_tensor
from tests.integration.client.faulty_cluster import FaultyCluster
from tests.integration.client.faulty_node import Message
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import Prompt
from tests.integration.support.values import TENSORS, draw_tokens

pytestmark = pytest.mark.slow

BLOCKS, BAD = 6, 3


def label_as_encoded(messages: list[Message], bad: int) -> list[Message]:
    """Label raw bytes as encoded."""
    for message in messages:
        chunk = message.head.chunks[0]
        if chunk.item == bad and chunk.HasField("header"):
            chunk.header.codec = 1
    return messages


async def prepare(cluster: FaultyCluster, connect: Connect) -> tuple[AsyncClient, Array, Hit]:
    client = await connect(cluster, TENSORS)
    tokens, kv = draw_tokens(16 * BLOCKS, 1), draw_tensor(BLOCKS, 1)
    assert (await client.store(tokens, kv)).stored == BLOCKS
    cluster.copy(cluster.node("a"), cluster.node("b"), cluster.node("c"))
    hit = await client.lookup(tokens)
    cluster.every(lambda faults: setattr(faults, "victim", hit.blocks[BAD].key))
    return client, kv, hit


async def test_undecodable_block_is_refetched_from_another_zone(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, kv, hit = await prepare(cluster, connect)
    cluster.node("a").faults.lie = label_as_encoded
    fetched = await client.fetch(hit)
    assert fetched.reason is None
    assert fetched.kv is not None
    assert fetched.kv.tobytes() == kv.tobytes()
    assert client.stats.corrupt_blocks == 1
    others = sum(fetched.bytes_by_zone.get(zone, 0) for zone in "bc")
    assert others == kv.nbytes // BLOCKS


async def test_prefix_ends_before_a_block_that_is_undecodable_in_every_zone(
    cluster: FaultyCluster, connect: Connect
) -> None:
    client, kv, hit = await prepare(cluster, connect)
    cluster.every(lambda faults: setattr(faults, "lie", label_as_encoded))
    fetched = await client.fetch(hit)
    assert fetched.reason is MissReason.CHECKSUM
    assert fetched.kv is not None
    assert fetched.kv.tobytes() == kv[:, :, :, : 16 * BAD].tobytes()
    assert client.stats.corrupt_blocks == 3
    assert [cluster.node(zone).calls["Get"] for zone in "abc"] == [1, 1, 1]


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_block_corrupted_by_its_writer_is_reported_to_the_node(
    monkeypatch: pytest.MonkeyPatch, transport: str
) -> None:
    whole = codec.encode_block

    def spoil(source: object, position: int, *rest: object) -> tuple[bytes, ...]:
        first, *others = whole(source, position, *rest)  # type: ignore[arg-type]
        return (first if position != BAD else b"\xff" + first[1:], *others)

    monkeypatch.setattr(codec, "encode_block", spoil)
    prompt = Prompt.draw(BLOCKS, 1)
    settings = ClientSettings(lookup_budget_s=20.0, stall_s=10.0, transport=transport)
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=64 * MIB)) as nodes,
        Client(
            nodes.endpoints,
            namespace="spoiled",
            fingerprint=TENSORS,
            zone="a",
            policy=NamespacePolicy(codec="lossless", replicas=1),
            settings=settings,
        ) as client,
    ):
        client.connect(20)
        assert client.store(prompt.tokens, prompt.kv).stored == BLOCKS
        fetched = client.fetch(client.lookup(prompt.tokens))
        assert fetched.reason is MissReason.CHECKSUM
        assert fetched.tokens == 16 * BAD
        assert client.stats.corrupt_blocks == client.stats.reported_blocks == 1
