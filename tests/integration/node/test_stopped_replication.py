"""A clock that was ahead does not stop replication, and stopped replication is never healthy."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from pathlib import Path

import pytest

from kvorum.client import AsyncAdmin
from kvorum.node.control.cluster.incarnation import (
    FILE,
    load_incarnation,
    new_incarnation,
    save_incarnation,
)
from kvorum.node.member.health import monitor
from kvorum.node.member.server import Node
from kvorum.tools.health import Health, health
from tests.integration.node.conftest import node_process
from tests.integration.node.rig import Caller, local_file, part, running, with_namespace
from tests.integration.node.test_replication import NAMES, holds
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

FLAGS = ("--memory", "16MiB")


def ahead() -> int:
    """Return the incarnation of a run whose clock is two hours ahead."""
    return new_incarnation(time.time_ns() + 7_200 * 10**9)


async def all_ready(nodes: list[Node]) -> None:
    await eventually_async(lambda: not any(node.health.checks().not_ready for node in nodes))


async def test_incarnation_grows_past_that_of_a_run_that_was_ahead(tmp_path: Path) -> None:
    """Clients reject a lower one too, so this holds without any peer."""
    save_incarnation(tmp_path / "state", earlier := ahead())
    with node_process(tmp_path, flags=FLAGS) as process:
        async with Caller(process.address) as caller:
            assert (await caller.status()).answerer.incarnation == earlier + 1
    assert load_incarnation(tmp_path / "state") == earlier + 1


@pytest.mark.fresh_processes  # a forked node can start only one data process
@pytest.mark.parametrize("knows", ["peer", "control group"])
async def test_node_without_a_record_learns_the_incarnation(tmp_path: Path, knows: str) -> None:
    """The earlier run leaves no file, like one of release 0.3.0."""
    file, earlier = with_namespace(local_file(2), 2), ahead()
    first = partial(running, file, NAMES[:1], incarnation=earlier, state_dir=f"{tmp_path}/state")
    async with running(file, NAMES[1:2]) as [peer], Caller(peer.address) as other:
        async with first() as [node]:
            await all_ready([node, peer])
            registry = peer._groups.control.machine.registry
            await eventually_async(lambda: registry.incarnation(NAMES[0]) == earlier)
        assert not (tmp_path / "state" / FILE).exists()
        if knows == "control group":
            peer._membership._member(NAMES[0]).incarnation = 0  # as after its own restart
        starting = node_process(tmp_path, file, FLAGS)
        process = await asyncio.to_thread(starting.__enter__)
        try:
            await eventually_async(lambda: registry.incarnation(NAMES[0]) == earlier + 1)
            async with Caller(process.address) as caller:
                await other.put([block := part(b"data")])
                await eventually_async(partial(holds, caller, [block]))
            assert await asyncio.to_thread(process.end) == 0
        finally:
            starting.__exit__(None, None, None)


async def test_replaced_node_is_not_ready_and_does_not_take_its_name_back() -> None:
    async with running(local_file(2), NAMES[:2]) as nodes:
        await all_ready(nodes)
        await eventually_async(lambda: NAMES[1] in nodes[0]._heartbeats.round_trips)
        nodes[0].stops_if_stale = True
        nodes[1]._membership.record_request(NAMES[0], ahead(), draining=False)
        await eventually_async(
            lambda: "later incarnation" in str(nodes[0].health.checks().not_ready)
        )
        assert not nodes[0].restart_after


async def test_cluster_is_degraded_while_a_stream_makes_no_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Method: one stream sends nothing, while heartbeats and both groups work."""
    monkeypatch.setattr(monitor, "STOPPED_S", 0.5)
    async with (
        running(with_namespace(local_file(2), 2), NAMES[:2]) as nodes,
        Caller(nodes[0].address) as caller,
        AsyncAdmin(nodes[0].address) as admin,
    ):

        async def has_health(expected: Health) -> bool:
            return health(await admin.status()) is expected

        await eventually_async(partial(has_health, Health.OK))
        with monkeypatch.context() as patched:
            patched.setattr(nodes[0]._replicator.streams[NAMES[1]].queue, "take", lambda _: ())
            await caller.put([part(b"data")])
            await eventually_async(partial(has_health, Health.DEGRADED))
            reason = f"replication to {NAMES[1]} has stopped"
            await eventually_async(lambda: reason in nodes[0].health.checks().not_safe_to_stop)
            assert not nodes[0].health.checks().not_ready
        await eventually_async(partial(has_health, Health.OK))
