"""Nodes only ever use a state that the control group had, and all end with its last one."""

import asyncio

import pytest

from kvorum.node.control.cluster import control_view
from tests.sim.membership import World


async def settle():
    for _ in range(30):
        await asyncio.sleep(0)


async def inline(function, *args):
    return function(*args)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]
)
async def test_nodes_adopt_only_real_states_under_membership_changes(seed, tmp_path, monkeypatch):
    # Without threads, delays and fsync, a seed determines the run.
    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(control_view, "_RETRY_S", 0)
    monkeypatch.setattr("os.fsync", lambda _: None)
    world = World(seed, tmp_path, settle)
    await world.run(80)
    assert min(world.counts[kind] for kind in ("JOIN_NODE", "SET_POLICY", "restarts")) > 0
    assert world.counts["RETIRE_SHARD"] + world.counts["STEP_MOVE"] > 0
