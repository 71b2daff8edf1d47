"""The resizer confirms with the control group what it has only seen in a cluster map."""

from types import SimpleNamespace

import pytest

from kvorum.autoscaler.actuators.local import LocalActuator
from kvorum.autoscaler.resize.resizer import Resizer
from kvorum.autoscaler.resize.steps import Goal
from kvorum.core.errors import InvalidArgumentError
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member

WITHOUT_SHARD_1 = ClusterMap("c", 1, (Member("a-0", "a", 0, "127.0.0.1:1"),), SlotMap.even(1))


async def test_a_stale_map_stops_no_shard_that_owns_slots(tmp_path):
    owners = {0, 1}

    async def cluster_map():
        return WITHOUT_SHARD_1

    async def moves():
        return SimpleNamespace(batches=())

    async def retire(shard, *, fence):
        if shard in owners:
            raise InvalidArgumentError(f"shard {shard} owns slots; token {fence}")

    async def save(*_):
        pass

    shards = SimpleNamespace(moves=moves, retire=retire)
    actuator, goal = LocalActuator(tmp_path), Goal(1, frozenset({1}))
    resizer = Resizer(SimpleNamespace(cluster_map=cluster_map, shards=shards), actuator, 7, 60)
    await actuator.provide(owners, ("a",))
    survey = await resizer.survey(goal, "")
    with pytest.raises(InvalidArgumentError, match="owns slots; token 7"):
        await resizer.advance(goal, survey, save)
    assert [one.shard for one in await actuator.instances()] == [0, 1]
    owners.remove(1)
    await resizer.advance(goal, survey, save)
    assert [one.shard for one in await actuator.instances()] == [0]
