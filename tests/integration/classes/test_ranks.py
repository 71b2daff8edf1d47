"""Tensor-parallel ranks: a node rejects a damaged or mismatched part for every rank."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import MissReason
from kvorum.v1 import common_pb2
from tests.integration.classes.conftest import Connect
from tests.integration.support.clusters import pid_of
from tests.integration.support.memory import flip_in_arena
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.values import (
    OPAQUE,
    TENSORS,
    draw_bytes,
    draw_tokens,
    marked,
)
from tests.integration.support.wire import Block, Wire

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

ranks = pytest.mark.parametrize("size", [2, 4])


@ranks
def test_one_corrupt_part_makes_the_block_a_miss_for_all_ranks(
    single: LocalCluster, wire: Wire, name: str, seed: int, size: int
) -> None:
    """Goal: no rank continues with a block that another rank cannot read.

    Method: flip a bit of the last rank's part in the node's memory; that rank reads CHECKSUM, and
    from then on no rank finds the block.
    """
    scope = wire.create(name, replace(OPAQUE, tp_size=size))
    key, marker = draw_bytes(64, seed), draw_bytes(24, seed, 99)
    parts = [
        Block(
            key,
            marked(marker, 9_000, seed, part)
            if part == size - 1
            else draw_bytes(9_000, seed, part),
            part=part,
            parts=size,
        )
        for part in range(size)
    ]
    wire.put(scope, parts)
    assert wire.lookup(scope, [key]).present_blocks == 1
    assert flip_in_arena(pid_of(single, single.members[0].name), marker) == 1

    [damaged] = wire.get_blocks(scope, parts[-1:])

    checksum = common_pb2.MISS_REASON_CHECKSUM
    assert (damaged.miss, bytes(damaged.data)) == (checksum, b"")
    for got in wire.get_blocks(scope, parts):
        assert (got.miss, bytes(got.data)) == (checksum, b"")
    answer = wire.lookup(scope, [key])
    assert (answer.present_blocks, answer.blocks[0].miss) == (0, checksum)


def test_restaged_part_replaces_the_earlier_one_and_frees_its_memory(
    wire: Wire, name: str, seed: int
) -> None:
    """Goal: a lost rank leaves neither a block nor memory; its writer may start over.

    Method: stage one of two parts, then stage it again with other bytes (the rank restarted), then
    the other: the group consists of the latest parts alone.
    """
    scope = wire.create(name, replace(OPAQUE, tp_size=2))
    key = draw_bytes(64, seed)
    before = wire.status().staged_bytes
    stale, fresh, other = (
        Block(key, draw_bytes(9_000, seed, i), part=part, parts=2)
        for i, part in enumerate((0, 0, 1))
    )
    for block in (stale, fresh, other):
        wire.put(scope, [block], writer="engine-1")

    got = wire.get_blocks(scope, [fresh, other])
    assert [bytes(one.data) for one in got] == [fresh.payload, other.payload]
    assert wire.status().staged_bytes == before


def test_part_count_must_match_the_fingerprint(
    cluster: LocalCluster, connect: Connect, wire: Wire, name: str, seed: int
) -> None:
    """Goal: a worker with another split is refused. Method: other `parts` than the fingerprint."""
    scope = wire.create(name, replace(OPAQUE, tp_size=2))
    block = Block(draw_bytes(64, seed), draw_bytes(100, seed), part=0, parts=3)
    error = wire.refusal(scope, [block])
    assert "parts" in error.field
    client = connect(
        cluster.endpoints, name, replace(TENSORS, tp_size=2), part=0, writer="engine-1"
    )
    hit = client.lookup(draw_tokens(32, seed), budget_s=TIMEOUT_S)
    assert (hit.tokens, hit.reason) == (0, MissReason.NEVER_STORED)
