"""Requests and registrations that arrive before a node or its cluster has finished starting."""

import asyncio
from unittest.mock import patch

import pytest

from kvorum.core.errors import NamespaceNotFoundError
from kvorum.node.cluster.slot_map import ClusterMapStore
from kvorum.node.engine.events import NamespaceId
from kvorum.node.groups.control_client import ControlClient
from kvorum.node.groups.housekeeping import Housekeeper
from tests.integration.node.rig import Caller, local_file, running
from tests.integration.node.test_namespaces import delete, get
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


async def test_getting_a_deleted_namespace_waits_for_the_first_sync():
    """Restarts a node outside the control group, since a replica may first sync older state."""
    file, resumed, adopt = local_file(shards=2), asyncio.Event(), ClusterMapStore.adopt_credentials

    async def adopt_late(store, revision, changed):
        if store.member.shard == 1:
            await resumed.wait()
        await adopt(store, revision, changed)

    async with running(file) as [first], Caller(first.address) as caller:
        async with running(file, ["kvorum-a-1"]):
            await caller.create("gone")
            await delete(caller, "gone")
        with patch.object(ClusterMapStore, "adopt_credentials", adopt_late):
            async with (
                running(file, ["kvorum-a-1"], incarnation=2_000) as [late],
                Caller(late.address) as other,
            ):
                await eventually_async(lambda: late._driver.record(NamespaceId("default", "gone")))
                asyncio.get_running_loop().call_later(0.3, resumed.set)
                with pytest.raises(NamespaceNotFoundError):
                    await get(other, "gone")


async def test_a_node_that_tried_to_register_before_the_bootstrap_tries_again():
    rejected, outcomes = asyncio.Event(), []
    bootstrap, register = Housekeeper._bootstrap, ControlClient.register

    async def bootstrap_late(housekeeper):
        await rejected.wait()
        await bootstrap(housekeeper)

    async def record_joins(*arguments, **options):
        result, revision = await register(*arguments, **options)
        outcomes.append(result.outcome.name)
        rejected.set()
        return result, revision

    with (
        patch.object(Housekeeper, "_bootstrap", bootstrap_late),
        patch.object(ControlClient, "register", record_joins),
    ):
        async with running(local_file()) as [node], Caller(node.address) as caller:
            await caller.create("early")
            await eventually_async(lambda: "OK" in outcomes, "the registration")
    assert outcomes[0] == "NOT_FOUND"
