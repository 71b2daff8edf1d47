"""A member that is behind the hosts' log of a namespace."""

import asyncio
from types import SimpleNamespace

import pytest

from kvorum.consensus.machines.control import host_logs
from kvorum.node.engine.events.base import NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace, Stat
from kvorum.node.member.service.hosts.log_follower import LogFollower
from kvorum.placement.hosts.changes import Action, Follower, HostChange, Position
from tests.integration.support.settling import eventually_async
from tests.unit.node.control.copies.test_receiver import stored
from tests.unit.node.fake_node import OPAQUE, SPACE, DirectDriver, fake_node


@pytest.mark.parametrize(
    ("action", "is_kept"),
    [(Action.OVERWRITE, False), (Action.DELETE, True), (Action.DISCARD, True)],
)
async def test_it_drops_older_blocks_only_for_missed_overwrites(monkeypatch, action, is_kept):
    """A discard without a timestamp is that of a changed locality."""
    monkeypatch.setattr(host_logs, "LOG_BYTES_MAX", 1_000)
    node, logs, state = fake_node(), host_logs.HostLogs(lambda *_: True), Follower()
    node.driver.apply(ApplyNamespace(NamespaceRecord(SPACE, OPAQUE, Policy(1, on_hosts=True), 9)))
    block, driver = (await stored(node, b"payload")).block, DirectDriver(node.driver)
    changes = [HostChange(*SPACE, Action.DISCARD)]
    if action is not Action.DISCARD:
        clock = node.driver.engine.timestamp()
        keys = [bytes([number]) * 64 for number in range(9)]
        changes = [HostChange(*SPACE, action, block.slot, clock, key) for key in keys]
    logs.record_hosts(None, host_logs.encode_body(1, list(map(host_logs.Append, changes))))
    state.start_at(Position(1, 0))

    async def changes_after(position):
        return logs.read(position)

    context = SimpleNamespace(
        driver=driver,
        owns=lambda _: True,
        host_log=SimpleNamespace(changes_after=changes_after, cluster_ms=driver.clock.now_ms),
        lifecycle=SimpleNamespace(current_ms=driver.clock.now_ms),
        groups=SimpleNamespace(view=SimpleNamespace(caught_up=asyncio.Event())),
    )
    context.groups.view.caught_up.set()
    task = asyncio.create_task(LogFollower(context, state, lambda: None, driver.apply_all).run())
    await eventually_async(lambda: state.position == logs.end)
    task.cancel()
    await asyncio.wait([task])
    (info,) = node.driver.apply(Stat(SPACE, OPAQUE.digest(), (block.key,)))
    assert (info.miss is None) == is_kept
