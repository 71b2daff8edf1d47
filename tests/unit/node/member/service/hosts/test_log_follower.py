"""A member that is behind the hosts' log of a namespace."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.consensus.machines.control import host_logs
from kvorum.node.engine.events import ApplyNamespace, NamespaceRecord, Policy, Stat
from kvorum.node.member.service.hosts.log_follower import LogFollower
from kvorum.placement.host_changes import Action, Follower, HostChange, Position
from tests.integration.support.settling import eventually_async
from tests.unit.node.control.copies.test_receiver import stored
from tests.unit.node.fake_node import OPAQUE, SPACE, DirectDriver, fake_node


@pytest.mark.parametrize("cause", ["a full log", "a changed locality"])
async def test_it_drops_its_blocks_only_if_it_has_missed_changes(monkeypatch, cause):
    monkeypatch.setattr(host_logs, "LOG_BYTES_MAX", 1_000)
    node, logs, state = fake_node(), host_logs.HostLogs(lambda *_: True), Follower()
    node.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1, on_hosts=True), 9)))
    block, driver = (await stored(node, b"payload")).block, DirectDriver(node.driver)
    changes = [HostChange(*SPACE, Action.DISCARD)]
    if cause == "a full log":
        clock = node.driver.engine.timestamp()
        keys = [block.key, *(bytes([number]) * 64 for number in range(9))]
        changes = [HostChange(*SPACE, Action.DELETE, block.slot, clock, key) for key in keys]
    logs.record_hosts(None, host_logs.encode_body(1, list(map(host_logs.Append, changes))))
    state.start_at(Position(1, 0))

    async def changes_after(position):
        return logs.read(position)

    context = SimpleNamespace(
        driver=driver,
        owns=lambda _: True,
        host_log=SimpleNamespace(changes_after=changes_after),
        groups=SimpleNamespace(view=SimpleNamespace(caught_up=asyncio.Event())),
    )
    context.groups.view.caught_up.set()
    task = asyncio.create_task(LogFollower(context, state, lambda: None, None).run())
    await eventually_async(lambda: state.position == logs.end)
    task.cancel()
    await asyncio.wait([task])
    (info,) = node.driver.apply(Stat(SPACE, OPAQUE.digest(), (block.key,)))
    assert (info.miss is None) == (cause == "a changed locality")
