"""An overwrite reaches or removes every copy of its block.

Periodic repair is too rare to interfere, except where it is the subject.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from kvorum.client.engines.shared.keyed import keyed_fingerprint
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.ipc.mirror_messages import ReadInvalidations
from kvorum.node.member.server import Node
from kvorum.v1 import cache_pb2
from tests.integration.node.rig import MIB, OPAQUE, Caller, Part, local_file, part, running
from tests.integration.node.test_repair import LOCAL, reads
from tests.integration.node.test_replication import NAMES, callers, holds
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

DATA = random.Random(5).randbytes(MIB)


@asynccontextmanager
async def pair(
    policy: dict[str, Any], fingerprint: Fingerprint = OPAQUE, **settings: Any
) -> AsyncIterator[tuple[list[Node], Caller, Caller]]:
    """Two ready members with one namespace, and a caller of each."""
    settings = {"repair_s": 3_600.0} | settings
    async with running(local_file(2), NAMES[:2], **settings) as nodes, callers(nodes) as both:
        await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))
        await both[0].create("ns", fingerprint, **policy)
        both[1].use("ns", fingerprint)
        yield nodes, both[0], both[1]


async def overwrite(caller: Caller, parts: Sequence[Part]) -> None:
    results = await caller.put(parts, condition=cache_pb2.PUT_CONDITION_OVERWRITE)
    assert {result.outcome for result in results} == {cache_pb2.PUT_OUTCOME_STORED}


async def replicated(one: Caller, other: Caller) -> Part:
    old = part(b"old")
    await one.put([old])
    await eventually_async(partial(holds, other, [old]))
    return old


async def test_replica_that_rejects_an_overwrite_drops_its_copy() -> None:
    """Method: a block that is pinned only on the replica fills its quota."""
    async with pair({"replicas": 2, "quota_bytes": 3 * MIB // 2}) as (nodes, one, other):
        old, filler = await replicated(one, other), part(DATA)
        await one.put([filler])
        await eventually_async(partial(holds, other, [filler]))
        await other.on_blocks("Pin", [filler])
        await overwrite(one, [replace(old, data=DATA)])
        await eventually_async(partial(reads, other, [old], [b""]))
        assert nodes[0]._replicator.streams[NAMES[1]].queue.refused == 1


@pytest.mark.parametrize(
    ("settings", "data"),
    [
        ({"pipe_bytes_max": 2 * MIB, "window": MIB}, [DATA] * 4),
        ({"pipe_entries_max": 16}, [b"small"] * 32),
        ({}, [DATA] * 40),
    ],
    ids=["queue bytes", "queue entries", "evicted"],
)
async def test_overwrite_that_is_lost_before_it_is_sent_removes_the_copy(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any], data: list[bytes]
) -> None:
    """Method: the stream sends nothing while later stores displace the overwrite."""
    async with pair({"replicas": 2}, eviction="prefix-lru", **settings) as (nodes, one, other):
        old = await replicated(one, other)
        await other.on_blocks("Pin", [old])  # so that the later stores do not evict it
        with monkeypatch.context() as patched:
            patched.setattr(nodes[0]._replicator.streams[NAMES[1]].queue, "take", lambda _: ())
            await overwrite(one, [replace(old, data=DATA)])
            for later in data:
                await one.put([part(later)])
        await eventually_async(partial(reads, other, [old], [b""]))


@pytest.mark.parametrize("local", [True, False], ids=["local", "writer"])
async def test_overwrite_removes_the_copies_of_other_zones(*, local: bool) -> None:
    async with pair(LOCAL | {"local": local}) as (nodes, one, other):
        old = part(b"old")
        await other.put([old])
        start = await nodes[1]._driver.apply(ReadInvalidations(None, ()))
        await overwrite(one, [replace(old, data=b"new")])
        await eventually_async(partial(reads, other, [old], [b""]))
        assert await reads(one, [old], [b"new"])
        assert (await one.status()).peers[0].payload_bytes == 0
        logged = await nodes[1]._driver.apply(ReadInvalidations(start.position, ()))
        assert [block.key for block in logged.blocks] == [old.key]


async def test_audit_removes_a_zone_copy_that_missed_its_invalidation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with pair(LOCAL, repair_s=0.05) as (nodes, one, other):
        recomputed, missed = part(b"old"), part(b"old")
        monkeypatch.setattr(nodes[0]._replicator, "offer", lambda _: None)
        await other.put([missed])
        await overwrite(one, [replace(block, data=b"new") for block in (recomputed, missed)])
        await eventually_async(partial(reads, other, [missed], [b""]))
        await other.put([recomputed, last := part(b"old")])
        await overwrite(one, [replace(last, data=b"new")])
        await eventually_async(partial(reads, other, [last], [b""]))
        assert await reads(other, [recomputed], [b"old"])


async def test_zones_keep_their_keyed_values_until_one_is_replaced() -> None:
    """Engines store by key with overwrites only, and would otherwise remove each other's KV."""
    async with pair(LOCAL, keyed_fingerprint("model", "pages")) as (_, one, other):
        kept, replaced = part(b"theirs"), part(b"theirs")
        await overwrite(other, [kept, replaced])
        await overwrite(one, [replace(kept, data=b"ours")])
        for data in (b"ours", b"again"):
            await overwrite(one, [replace(replaced, data=data)])
        await eventually_async(partial(reads, other, [kept, replaced], [b"theirs", b""]))


async def test_replica_logs_a_pulled_overwrite_for_its_mirrors() -> None:
    """A mirror may have filled from the replica after the writer's node logged the overwrite."""
    async with pair({"replicas": 2}) as (nodes, one, other):
        old, stream = await replicated(one, other), nodes[0]._replicator.streams[NAMES[1]]
        await eventually_async(lambda: stream._peer_pulls)
        start = await nodes[1]._driver.apply(ReadInvalidations(None, ()))
        await overwrite(one, [replace(old, data=DATA)])
        await eventually_async(partial(reads, other, [old], [DATA]))
        logged = await nodes[1]._driver.apply(ReadInvalidations(start.position, ()))
        assert [block.key for block in logged.blocks] == [old.key]
