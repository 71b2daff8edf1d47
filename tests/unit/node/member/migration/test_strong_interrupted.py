"""Strong-tier migration, interrupted at every message: no data is lost, no slot has two owners."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.node.member.migration.fake_shards import SLOTS, Dead, Fault, World

WAITS_MAX = 12
"""The most consecutive messages for which writes may be blocked after one fault."""


async def ended(faults: dict[int, Fault], cancel_at: int | None = None) -> World:
    world = World(faults, cancel_at)
    await world.run()
    return world


def waited(world: World) -> int:
    return max(register.waited for register in world.registers)


async def test_migration_without_faults_blocks_writes_for_only_a_few_messages() -> None:
    world = await ended({})
    assert world.control.owner(SLOTS[0]) == 1
    assert waited(world) == 6


@pytest.mark.slow
@pytest.mark.parametrize("dead", Dead)
async def test_every_interrupted_prefix_is_finished(dead: Dead) -> None:
    points = (await ended({})).point
    for point in range(1, points + 1):
        for late in (None, 0, 4):
            world = await ended({point: Fault(dead, late)})
            assert world.control.owner(SLOTS[0]) == 1, (point, late)
            assert waited(world) <= WAITS_MAX, (point, late)


async def test_migration_cancelled_at_any_point_rolls_back_or_finishes() -> None:
    points = (await ended({})).point
    owners = [(await ended({}, at)).control.owner(SLOTS[0]) for at in range(1, points + 1)]
    assert owners == sorted(owners)
    assert set(owners) == {0, 1}


FAULTS = st.builds(Fault, st.sampled_from(Dead), st.none() | st.integers(0, 30))


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.dictionaries(st.integers(1, 80), FAULTS, max_size=12), st.none() | st.integers(1, 80))
def test_migration_loses_no_data_under_random_faults(
    faults: dict[int, Fault], cancel_at: int | None
) -> None:
    asyncio.run(ended(faults, cancel_at))
