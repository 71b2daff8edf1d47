"""Compressed replication between real nodes: fewer bytes, and identical blocks."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from kvorum.node.control.copies import wire_codec
from kvorum.node.control.copies.wire_codec import CodedPart
from tests.integration.node.rig import Caller, local_file, part, running, with_namespace
from tests.integration.node.test_replication import NAMES, holds
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

TEXT = b"".join(b"%d bottles of beer on the wall, " % number for number in range(20_000))
PARTS = [part(TEXT), part(TEXT[:70_000]), part(TEXT[:99])]


async def carried(**settings: Any) -> tuple[int, int, int]:
    """Store at one node until the other has it all; return payload, wire and namespace's bytes."""
    file = with_namespace(local_file(2), 2)
    async with (
        running(file, NAMES[:2], **settings) as nodes,
        Caller(nodes[0].address) as caller,
        Caller(nodes[1].address) as other,
    ):

        async def are_ready() -> bool:  # the refill at startup could send the blocks again
            return not any(node.health.checks().not_ready for node in nodes)

        await eventually_async(are_ready)
        for one in (caller, other):
            one.use()
        results = await caller.put(PARTS)
        await eventually_async(partial(holds, other, PARTS))
        there = await other.get_parts(PARTS)
        assert [one.group for one in there] == [one.group for one in results]
        state = await caller.status()
        [peer], [use] = state.peers, [use for use in state.namespaces if use.name == "ns"]
        return peer.payload_bytes, peer.wire_bytes, use.cross_zone_bytes


async def test_compressed_blocks_arrive_intact_and_wire_bytes_are_counted() -> None:
    payload_bytes, wire_bytes, cross_zone_bytes = await carried(pipe_compression="on")
    assert payload_bytes == sum(len(one.data) for one in PARTS)
    assert wire_bytes == cross_zone_bytes < payload_bytes / 3


async def test_blocks_are_not_compressed_on_one_machine() -> None:
    payload_bytes, wire_bytes, _ = await carried()
    assert wire_bytes == payload_bytes


async def test_corrupt_compressed_block_is_detected_and_resent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: flip a bit of the first compressed part before it is sent."""
    compress = wire_codec.compress_part
    damaged: list[CodedPart] = []

    def damage(*args: Any) -> CodedPart | None:
        made = compress(*args)
        if made is None or damaged:
            return made
        damaged.append(made)
        wrong = bytearray(made.data)
        wrong[len(wrong) // 2] ^= 1
        return made._replace(data=bytes(wrong))

    monkeypatch.setattr(wire_codec, "compress_part", damage)
    payload_bytes, _, _ = await carried(pipe_compression="on", repair_s=0.2)
    assert damaged
    assert payload_bytes > sum(len(one.data) for one in PARTS)
