"""A member scans its index for the hosts only after a change of their namespaces."""

import asyncio
from unittest import mock

from kvorum.node.data.host.feed import HeldChanges
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.node.ipc.host_messages import WaitHeldChange
from kvorum.node.member.service.hosts.held_slots import HeldSlots
from tests.unit.client.virtual import timed
from tests.unit.node.control.copies.test_receiver import stored
from tests.unit.node.fake_node import OPAQUE, SPACE, fake_node


@timed
async def test_an_idle_member_does_not_scan_and_a_new_block_reaches_the_hosts():
    made, scans = fake_node(), []
    made.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1, on_hosts=True), 9)))
    changes = HeldChanges(made.driver)

    async def apply(event):
        if isinstance(event, WaitHeldChange):
            return await changes.wait(event)
        scans.append(event)
        return made.driver.apply(event)

    node = mock.Mock(**{"control.hosts.pause_s": 0.0})
    node.driver = mock.Mock(apply=apply, records=made.driver.engine.namespaces)
    slots = HeldSlots(node, None)
    task = asyncio.create_task(slots.run())
    await asyncio.sleep(3_600)
    assert len(scans) == 1
    block = (await stored(made, b"payload")).block
    made.driver.catch_up()
    await asyncio.sleep(3_600)
    assert len(scans) == 2
    assert int.from_bytes(slots.bitmap, "little") == 1 << block.slot
    node.control.hosts.notify.assert_called_once()
    task.cancel()
