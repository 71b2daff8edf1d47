"""Read barriers wait until the log's head is applied, and only the leader serves them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import pytest

from kvorum.consensus.etcd import schema
from kvorum.consensus.etcd.requests import ReadBarriers
from kvorum.core.errors import NotLeaderError
from tests.unit.consensus.etcd.fake import ProposerHarness

if TYPE_CHECKING:
    from kvorum.consensus.etcd.connection import EtcdConnection


async def test_a_barrier_waits_until_the_head_is_applied() -> None:
    bench = ProposerHarness()
    reading = ReadBarriers(bench.state, bench.keys, cast("EtcdConnection", bench.etcd))
    key = bench.keys.entry(1)
    bench.etcd.put(key, schema.pack_entry(key, schema.Entry(1, bytes(16), b"a=1")))
    bench.etcd.put(bench.keys.head, schema.pack(bench.keys.head, schema.LogHead(1)))
    running = asyncio.create_task(reading.run())
    barrier = asyncio.create_task(reading.barrier())
    done, _ = await asyncio.wait([barrier], timeout=0.05)
    assert not done
    bench.follow()
    assert await asyncio.wait_for(barrier, 5) == 1
    running.cancel()


async def test_barrier_fails_on_a_leader_that_was_deposed_unnoticed() -> None:
    bench = ProposerHarness()
    reading = ReadBarriers(bench.state, bench.keys, cast("EtcdConnection", bench.etcd))
    bench.depose()
    assert bench.state.is_leader
    running = asyncio.create_task(reading.run())
    with pytest.raises(NotLeaderError):
        await asyncio.wait_for(reading.barrier(), 5)
    running.cancel()
