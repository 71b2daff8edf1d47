"""Requests and registrations that arrive before a node or its cluster has finished starting."""

import asyncio
from unittest.mock import patch

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, MissReason, NamespacePolicy
from kvorum.core.errors import NamespaceNotFoundError, UnavailableError
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.groups.housekeeping import Housekeeper
from tests.integration.node.rig import Caller, local_file, running
from tests.integration.node.test_namespaces import delete, get
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, store
from tests.integration.support.settling import eventually, eventually_async
from tests.integration.support.values import TENSORS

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


def test_a_restarted_node_does_not_deny_a_namespace_that_was_created_while_it_was_down():
    prompt = Prompt.draw(2, 1)
    options = {"fingerprint": TENSORS, "zone": "a", "policy": NamespacePolicy(tier="strong")}
    with LocalCluster(LocalSettings(memory_bytes=16 << 20)) as cluster:
        cluster.shut_down(["kvorum-a-0"])
        with Client(cluster.endpoints, namespace="new", **options) as client:
            client.connect(TIMEOUT_S)
            store(client, prompt)
            cluster.kill("kvorum-b-0")
            cluster.kill("kvorum-c-0")
            cluster.restart("kvorum-a-0")

            async def get_namespace():
                async with Caller(cluster.endpoints[0]) as caller:
                    await get(caller, "new")

            with pytest.raises(UnavailableError, match="has not synced"):
                asyncio.run(get_namespace())
            reason = client.lookup(prompt.tokens, budget_s=2).reason
            assert reason in (MissReason.NODE_DOWN, MissReason.TIMEOUT)
            cluster.restart("kvorum-b-0")
            eventually(lambda: load(client, prompt.tokens).tokens == len(prompt.tokens))


async def test_a_node_that_tried_to_register_before_the_bootstrap_tries_again():
    rejected, outcomes = asyncio.Event(), []
    bootstrap, register = Housekeeper._bootstrap, ControlClient.register

    async def bootstrap_late(housekeeper, control):
        await rejected.wait()
        await bootstrap(housekeeper, control)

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
