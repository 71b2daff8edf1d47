"""Repair between the members of a shard restores what the replication queue has lost."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from kvorum.node.control.copies.encoder import ReplicationEncoder
from kvorum.node.member.replication import settled
from kvorum.node.member.replication.comparison import ReplicaComparer
from kvorum.node.member.replication.handoff import Handoff
from kvorum.node.member.replication.pins import PinSender
from kvorum.v1 import cache_pb2
from tests.integration.node.rig import MIB, Caller, Part, local_file, part, running, with_namespace
from tests.integration.node.test_replication import NAMES, callers, holds
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

DATA = random.Random(3).randbytes(MIB)
LOCAL: dict[str, Any] = {"replicas": 1, "locality": "LOCALITY_WRITER", "local": True}


async def test_repair_restores_blocks_dropped_from_the_replication_queue() -> None:
    """Method: a queue of 2 MiB overflows while the other member is down; then that one starts."""
    file = with_namespace(local_file(2), 2)
    settings: dict[str, Any] = {"pipe_bytes_max": 2 * MIB, "window": MIB, "repair_s": 0.1}
    async with running(file, NAMES[:1], **settings) as [first], Caller(first.address) as caller:
        parts = [part(DATA) for _ in range(4)] + [part(DATA[:at]) for at in range(1, 100)]
        await caller.put(parts)
        lost = (await caller.status()).peers[0].overflowed_entries
        assert lost > 0
        async with (
            running(file, NAMES[1:2], **settings) as [second],
            Caller(second.address) as other,
        ):
            await eventually_async(lambda: holds(other, parts))
            # Repair waits for room: it pushes nothing out itself.
            assert (await caller.status()).peers[0].overflowed_entries == lost


async def test_full_members_settle_deletes_and_conflicts_and_are_not_refilled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: both queues lose everything while each member is filled with its own blocks."""
    file = with_namespace(local_file(2), 2)
    async with running(file, NAMES[:2], repair_s=0.1) as nodes, callers(nodes) as (one, other):

        async def are_refilled() -> bool:  # a start refills even a full member
            return not any(node.health.checks().not_ready for node in nodes)

        await eventually_async(are_refilled)
        deleted, overwritten, contested = (part(b"first") for _ in range(3))
        later = replace(overwritten, data=b"later")
        own = [[part(DATA) for _ in range(15)] for _ in nodes]
        with monkeypatch.context() as patched:
            for node, peer in zip(nodes, NAMES[1::-1], strict=True):
                patched.setattr(node._replicator.streams[peer], "offer", lambda _: None)
            await one.put([*own[0], deleted, overwritten, contested])
            await other.put([*own[1], deleted, overwritten, replace(contested, data=b"later")])
            await other.put([later], condition=cache_pb2.PUT_CONDITION_OVERWRITE)
            await other.on_blocks("Delete", [deleted])
            await eventually_async(lambda: reads(one, [deleted], [b""]))  # without a stream
            # Repair is past what it found while there was room: it audits after that.
            last = part(b"last")
            await other.put([last])
            await asyncio.sleep(0.01)  # hybrid times of two nodes are ordered by milliseconds
            await one.on_blocks("Delete", [last])
            await eventually_async(lambda: reads(other, [last], [b""]))
        for caller in (one, other):
            await eventually_async(partial(reads, caller, [later, contested], [b"later", b"first"]))
        assert await reads(one, own[1], [b""] * 15)
        assert await reads(other, own[0], [b""] * 15)


async def reads(caller: Caller, parts: list[Part], data: list[bytes]) -> bool:
    """Whether a node has these bytes under the keys of `parts`; empty bytes mean a miss."""
    return [bytes(got.data) for got in await caller.get_parts(parts)] == data


async def test_repair_sends_only_what_fits_in_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: each member has two blocks of its own, under a quota of three and a half.

    A round that started at once would read the peer's room before the first repaired block has
    arrived, and its contents afterwards.
    """
    delay_calls(monkeypatch, ReplicationEncoder, "open", 0.15)
    delay_calls(monkeypatch, ReplicaComparer, "_fetch_sketch", 0.3)
    async with running(local_file(2), NAMES[:2], repair_s=0.05) as nodes, callers(nodes) as both:
        await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))
        await both[0].create(replicas=2, quota_bytes=7 * MIB // 2)
        both[1].namespace = both[0].namespace
        own = [[part(DATA), part(DATA)] for _ in nodes]
        with monkeypatch.context() as patched:
            for node, peer in zip(nodes, NAMES[1::-1], strict=True):
                patched.setattr(node._replicator.streams[peer], "offer", lambda _: None)
            for caller, parts in zip(both, own, strict=True):
                await caller.put(parts)
        rounds = count_calls(monkeypatch, ReplicaComparer, "versions")
        await eventually_async(lambda: rounds.call_count > 10)
        for caller, parts, others in zip(both, own, own[::-1], strict=True):
            assert (await caller.status()).peers[0].payload_bytes == MIB
            assert await reads(caller, parts, [DATA] * 2)
            assert sorted(len(got.data) for got in await caller.get_parts(others)) == [0, MIB]


async def test_idle_zone_stops_offering_blocks_that_the_other_evicts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: the other zone's pins leave room in its quota for one of two much-used blocks."""
    async with running(local_file(2), NAMES[:2], repair_s=0.05) as nodes, callers(nodes) as both:
        await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))
        one, other = both
        await one.create(**LOCAL, quota_bytes=3 * MIB)
        other.namespace = one.namespace
        used, pinned = [part(DATA), part(DATA)], [part(DATA), part(DATA)]
        monkeypatch.setattr(nodes[1]._replicator.streams[NAMES[0]], "offer", lambda _: None)
        await one.put(used)
        await other.put(pinned)
        await other.on_blocks("Pin", pinned)
        for block in used * 40:
            await one.lookup([block.key])
        rounds = count_calls(monkeypatch, ReplicaComparer, "versions")
        sent = []
        for count in (20, 40):
            await eventually_async(lambda count=count: rounds.call_count > count)
            sent.append((await one.status()).peers[0].payload_bytes)
        assert sent[0] == sent[1] > 0


@pytest.mark.parametrize("policy", [{"replicas": 2}, LOCAL], ids=["spread", "local"])
async def test_idle_namespace_is_not_compared_until_it_changes(monkeypatch, policy) -> None:
    """Method: the queues lose everything, so only anti-entropy carries a delete or a pin."""
    async with running(local_file(2), NAMES[:2], repair_s=0.05) as nodes, callers(nodes) as both:
        await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))
        monkeypatch.setattr(settled, "RECHECK_ROUNDS", 1 << 30)
        one, other = both
        await one.create(**policy, quota_bytes=MIB)
        other.namespace = one.namespace
        deleted, pinned = part(b"deleted"), part(b"pinned")
        for node, peer in zip(nodes, NAMES[1::-1], strict=True):
            monkeypatch.setattr(node._replicator.streams[peer], "offer", lambda _: None)
        await other.put([pinned, part(DATA[: MIB - 4_096])])  # too full for repair
        await one.put([deleted, pinned, part(DATA[: MIB - 4_096])])
        rounds = count_calls(monkeypatch, ReplicaComparer, "versions")
        steps = [
            count_calls(monkeypatch, *step)
            for step in (
                (ReplicaComparer, "_fetch_digest"),
                (PinSender, "send"),
                (Handoff, "run_once"),
            )
        ]

        async def is_settled() -> bool:
            before, start = [step.call_count for step in steps], rounds.call_count
            await eventually_async(lambda: rounds.call_count > start + 10)
            return before == [step.call_count for step in steps]

        async def is_pinned() -> bool:
            return (await one.on_blocks("Stat", [pinned])).stats[0].pinned

        await eventually_async(is_settled)
        await other.on_blocks("Delete", [deleted])  # it has never had this block
        await eventually_async(lambda: reads(one, [deleted], [b""]))
        await eventually_async(is_settled)
        await other.on_blocks("Pin", [pinned])
        await eventually_async(is_pinned)
        await eventually_async(is_settled)


def delay_calls(monkeypatch, cls, method, delay_s):
    original = getattr(cls, method)

    async def delayed(*args):
        await asyncio.sleep(delay_s)
        return await original(*args)

    monkeypatch.setattr(cls, method, delayed)


def count_calls(monkeypatch, cls, method):
    calls = Mock(wraps=getattr(cls, method))
    monkeypatch.setattr(cls, method, lambda *args, **options: calls(*args, **options))  # noqa: PLW0108  # a method
    return calls
