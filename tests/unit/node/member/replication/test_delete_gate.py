"""A delete waits for a connected peer with a full backlog, but not for one that is away."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.engine.replication_queue import ReplicationQueue
from kvorum.node.member.replication import delete_gate
from tests.unit.node.engine.test_replication_queue import store, tombstone


async def delete(gate, timeout_s):
    async with gate.admit(1, timeout_s):
        return True


@pytest.fixture
def stream(monkeypatch):
    monkeypatch.setattr(delete_gate, "BACKLOG_MAX", 3)
    return SimpleNamespace(connected=True, is_up=True, queue=ReplicationQueue(4, 100))


@pytest.mark.parametrize("relief", ["acknowledged", "connected", "is_up"])
async def test_a_full_backlog_refuses_deletes_until_it_ends(stream, relief):
    gate, queue = delete_gate.DeleteGate([stream]), stream.queue
    for key in range(9):
        queue.push(tombstone(key), 0)
    queue.take()
    queue.reconnect()
    sent = queue.take()
    assert queue.deletes == 4
    with pytest.raises(OverloadedError, match="too many deletes"):
        await delete(gate, 0.01)
    waiting = asyncio.create_task(delete(gate, 60))
    await asyncio.sleep(0)
    if relief == "acknowledged":
        queue.acknowledge(sent[1].sequence)
    else:
        setattr(stream, relief, False)
    assert await waiting


async def test_running_deletes_count_and_queued_blocks_do_not(stream):
    gate = delete_gate.DeleteGate([stream])
    for key in range(4):
        stream.queue.push(store(key), 0)
    async with gate.admit(3, 60):
        with pytest.raises(OverloadedError):
            await delete(gate, 0.01)
    assert await delete(gate, 60)
