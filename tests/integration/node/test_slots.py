"""Nodes and clients follow immediately when the control group reassigns slots.

Method: two nodes of two shards in this process, and two running clients: one is notified of the
change, and the other gets no notification and has to discover it.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from kvorum.client import AsyncClient, AsyncNamedValues, NamespacePolicy, StoreOutcome, Tier
from kvorum.client.cluster import refresher
from kvorum.client.cluster.refresher import TopologyWatcher
from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.core import limits
from kvorum.node.member.server import Node
from kvorum.placement.slots import SlotMap
from tests.integration.node.rig import CALL_S, OPAQUE, local_file, running, with_namespace
from tests.integration.support.settling import eventually_async
from tests.integration.support.values import draw_tokens
from tests.unit.consensus.machines.manual_commands import (
    set_slots,
)

pytestmark = pytest.mark.slow

STRONG = NamespacePolicy(tier=Tier.STRONG)


async def silence(*_: object) -> None:
    """Send no notifications."""
    await asyncio.Event().wait()


def hold_refreshes(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Let refreshes take effect only while the event is set. Any failed call can cause one."""
    own, may_install = client.operations._refresher, asyncio.Event()
    find = own._find

    async def find_and_wait() -> object:
        found = await find()
        await may_install.wait()
        return found

    monkeypatch.setattr(own, "_find", find_and_wait)
    return may_install


async def give_all(nodes: list[Node], shard: int) -> None:
    """Have the control group give every slot to one shard, and wait until both shards know."""
    control = nodes[0]._groups.control
    assert control is not None
    await eventually_async(lambda: control.machine.slots is not None)
    body = set_slots(control.machine.epoch, SlotMap((shard,) * limits.SLOTS))
    result = await control.submit(Kind.SET_SLOTS, body, CALL_S)
    assert result.outcome is Outcome.OK
    await nodes[0]._control.wait_applied(control.machine.revision, CALL_S)
    epoch = control.machine.epoch
    shards = [node._groups.shard.machine for node in nodes]
    await eventually_async(lambda: all(machine.ownership.epoch == epoch for machine in shards))


def routes_to(client: AsyncClient, shard: int) -> bool:
    """Return whether a client would store everything at a shard."""
    view = client.operations.meta
    return view is not None and set(view.map.slots.owners) == {shard}


async def blocks_at(nodes: list[Node]) -> list[int]:
    return [(await node._driver.status()).blocks for node in nodes]


@pytest.mark.smoke
async def test_running_client_follows_a_slot_reassignment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(refresher, "_REFRESH_S", 3_600.0)  # neither client polls
    file = with_namespace(local_file(1, 2), 1)
    names = [member.name for member in file.map.members]
    data = memoryview(bytes(range(256)))

    async def store(client: AsyncClient, seed: int) -> None:
        result = await client.store(draw_tokens(16, seed), [data], deadline_s=CALL_S)
        assert [block.outcome for block in result.blocks] == [StoreOutcome.STORED]

    endpoints = [member.address for member in file.map.members]
    async with (
        running(file, names, repair_s=3_600.0) as nodes,  # repair would hide misplaced blocks
        AsyncClient(endpoints, namespace="ns", fingerprint=OPAQUE) as client,
        AsyncExitStack() as stack,
    ):
        await client.connect(CALL_S)
        # The first client may have to open its stream again, so it keeps the real method.
        watcher = client.operations._refresher._watcher
        monkeypatch.setattr(watcher, "_watch", watcher._watch)
        monkeypatch.setattr(TopologyWatcher, "_watch", silence)
        unnotified = await stack.enter_async_context(
            AsyncClient(endpoints, namespace="named", fingerprint=OPAQUE, policy=STRONG)
        )
        await unnotified.connect(CALL_S)
        values = AsyncNamedValues(unnotified)
        hold_refreshes(client, monkeypatch)  # it must rely on notifications alone
        may_refresh = hold_refreshes(unnotified, monkeypatch)
        for shard in (1, 0):
            may_refresh.clear()
            before = await blocks_at(nodes)
            await give_all(nodes, shard)
            await eventually_async(partial(routes_to, client, shard))
            for seed in range(4):
                await store(client, 10 * shard + seed)
            grown = [now - then for now, then in zip(await blocks_at(nodes), before, strict=True)]
            assert grown == [4 * (shard == 0), 4 * (shard == 1)]
            assert not routes_to(unnotified, shard)
            may_refresh.set()
            for number in range(8):  # some of them were the other shard's
                assert (await values.put(f"{shard} {number}", b"value")).applied
            assert routes_to(unnotified, shard)
            assert await unnotified.delete(draw_tokens(16, 1)) == 0
