"""A member that has missed changes of the control state calls nothing absent, complete or done.

The stale member runs normally, but its copy of the control state stands still.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.commands.admin import namespace as namespace_command
from kvorum.client import (
    AsyncAdmin,
    AsyncClient,
    AsyncNamedValues,
    Client,
    ClientSettings,
    NamespacePolicy,
)
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.vllm.model.identity import stored_fingerprints
from kvorum.client.prompts import PromptStore, delete_user
from kvorum.core.errors import NamespaceNotFoundError, UnavailableError
from kvorum.core.keys import named_slot
from kvorum.node.control.cluster.control_view import ControlView
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups import control_client
from kvorum.tools.backup.restore import RestoreRun
from kvorum.v1 import cache_pb2, common_pb2, named_pb2, named_pb2_grpc, namespace_pb2
from tests.integration.node.rig import OPAQUE, Caller, local_file, part, running
from tests.integration.node.test_namespaces import delete, get, policy, update
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

SETTINGS = ClientSettings(call_deadline_s=30.0)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(control_client, "APPLY_WAIT_S", 0.2)
    monkeypatch.setattr(control_client, "SYNC_TIMEOUT_S", 1.0)


@asynccontextmanager
async def cluster(zones=3, shards=1):
    """Yield the nodes and a caller for each, once all of them follow the control group."""
    file = local_file(zones, shards)
    names = [f"kvorum-{zone}-{shard}" for shard in range(shards) for zone in "abc"[:zones]]
    async with running(file, names) as nodes, AsyncExitStack() as stack:
        await eventually_async(lambda: all(x._groups.view.caught_up.is_set() for x in nodes))
        yield nodes, [await stack.enter_async_context(Caller(node.address)) for node in nodes]


@asynccontextmanager
async def stale(node):
    """Hold back the node's control updates."""
    resumed, apply = asyncio.Event(), ControlView.apply_update

    async def apply_late(view, change):
        if view is node._groups.view:
            await resumed.wait()
        await apply(view, change)

    with patch.object(ControlView, "apply_update", apply_late):
        try:
            yield
        finally:
            resumed.set()


async def names_at(caller, **fields):
    request = namespace_pb2.ListNamespacesRequest(context=caller.context, **fields)
    response = await caller.call(caller.namespaces.ListNamespaces, request)
    return [one.name for one in response.namespaces]


def on_blocks(kind, caller, block):
    return kind(context=caller.context, namespace=caller.namespace, blocks=[block.ref])


async def test_a_namespace_that_it_has_missed_is_not_called_absent():
    async with cluster() as (nodes, (healthy, _, behind)):
        await healthy.create("old")
        async with stale(nodes[2]), AsyncAdmin(behind.address, timeout_s=30) as admin:
            await healthy.create("new")
            behind.use("new")
            named, block = named_pb2_grpc.NamedServiceStub(behind.channel), part(b"x")
            ref = named_pb2.NamedRef(namespace="new", name="value")
            context = {"context": behind.context}
            refused = await asyncio.gather(
                names_at(behind),
                get(behind, "new"),
                update(behind, "old", policy=policy(ttl_ms=5_000)),
                behind.call(behind.cache.Delete, on_blocks(cache_pb2.DeleteRequest, behind, block)),
                behind.call(behind.cache.Unpin, on_blocks(cache_pb2.UnpinRequest, behind, block)),
                behind.call(behind.cache.Stat, on_blocks(cache_pb2.StatRequest, behind, block)),
                behind.call(named.DeleteNamed, named_pb2.DeleteNamedRequest(**context, ref=ref)),
                behind.call(
                    named.ListNamed, named_pb2.ListNamedRequest(**context, namespace="new")
                ),
                return_exceptions=True,
            )
            assert [type(one) for one in refused] == [UnavailableError] * len(refused)
            # What an engine needs to start works as before.
            assert (await get(behind, "old")).policy.ttl_ms == 0
            assert await names_at(behind, consistency=common_pb2.READ_CONSISTENCY_REPLICA) == [
                "old"
            ]
            for _ in range(4):
                assert [one.name for one in await admin.namespaces()] == ["new", "old"]
        await eventually_async(lambda: nodes[2]._driver.record(NamespaceId("default", "new")))
        assert await names_at(behind) == ["new", "old"]
        with pytest.raises(NamespaceNotFoundError):
            await get(behind, "other")


async def test_a_delete_by_an_earlier_creation_is_applied_but_not_confirmed():
    async with cluster() as (nodes, (healthy, _, behind)):
        await healthy.create(replicas=1)
        block = part(b"x")
        await behind.put([block])
        async with stale(nodes[2]):
            await delete(healthy, "ns")
            await healthy.create(replicas=3)
            request = on_blocks(cache_pb2.DeleteRequest, behind, block)
            doubtful = await behind.call(behind.cache.Delete, request)
            assert (doubtful.deleted_blocks, doubtful.may_be_stale) == ([1], True)
            assert doubtful.unconfirmed_hosts == ["kvorum-c-0"]  # for plain gRPC clients
            unpin = on_blocks(cache_pb2.UnpinRequest, behind, block)
            assert (await behind.call(behind.cache.Unpin, unpin)).may_be_stale
            done = await healthy.call(healthy.cache.Delete, request)
            assert (done.unconfirmed_hosts, done.may_be_stale, done.zones) == ([], False, 3)


async def test_a_client_in_its_zone_opens_the_current_creation():
    other = replace(OPAQUE, weights_revision="later")
    async with cluster() as (nodes, (healthy, _, behind)):
        await healthy.create()
        async with stale(nodes[2]):
            await delete(healthy, "ns")
            await healthy.create(fingerprint=other)
            options = {"namespace": "ns", "fingerprint": other, "settings": SETTINGS}
            async with AsyncClient(behind.address, zone="c", **options) as client:
                await client.connect(30.0)


async def test_a_member_of_another_shard_confirms_through_the_control_group():
    async with cluster(zones=1, shards=2) as (nodes, (healthy, behind)):
        await healthy.create("old")
        assert await names_at(behind) == ["old"]
        async with stale(nodes[1]):
            await healthy.create("new")
            with pytest.raises(UnavailableError):
                await names_at(behind)


async def test_strong_values_of_a_later_creation_are_not_called_absent():
    """The stale member keeps its shard's quorum, so the shard's read barrier succeeds."""
    options = {"namespace": "ns", "fingerprint": OPAQUE, "settings": SETTINGS}
    async with cluster() as (nodes, (healthy, _, behind)):
        await healthy.create(tier=common_pb2.TIER_STRONG)
        async with (
            stale(nodes[2]),
            AsyncClient(healthy.address, zone="a", create=False, **options) as writer,
            AsyncClient(behind.address, zone="c", create=False, **options) as reader,
        ):
            await delete(healthy, "ns")
            await healthy.create(tier=common_pb2.TIER_STRONG)
            await AsyncNamedValues(writer).put("user", b"data")
            values = AsyncNamedValues(reader)
            assert [entry.name for entry in await values.list()] == ["user"]
            assert (await values.get("user")).value == b"data"
            assert (await values.delete("user")).applied


async def test_a_list_names_the_slots_that_it_covers():
    options = {"namespace": "ns", "fingerprint": OPAQUE, "policy": NamespacePolicy(tier="strong")}
    async with (
        cluster(zones=1, shards=2) as (nodes, callers),
        AsyncClient(callers[0].address, settings=SETTINGS, **options) as client,
    ):
        await AsyncNamedValues(client).put("user", b"data")
        assert [entry.name for entry in await AsyncNamedValues(client).list()] == ["user"]
        for caller in callers:
            stub = named_pb2_grpc.NamedServiceStub(caller.channel)
            request = named_pb2.ListNamedRequest(context=caller.context, namespace="ns")
            page = await caller.call(stub.ListNamed, request)
            slots = int.from_bytes(page.slots, "little")
            assert slots.bit_count() == len(page.slots) * 8 // len(nodes) > 0
            assert slots >> named_slot("ns", "user") & 1 == len(page.entries)


async def test_a_client_that_saw_a_deletion_finds_the_next_creation_at_once():
    options = {"namespace": "ns", "fingerprint": OPAQUE, "policy": NamespacePolicy(tier="strong")}
    slow = replace(SETTINGS, backoff_min_s=1.0, backoff_max_s=10.0)
    async with (
        cluster(zones=1) as (_, [caller]),
        AsyncClient(caller.address, settings=slow, **options) as eraser,
        AsyncClient(caller.address, settings=SETTINGS, **options) as writer,
    ):
        await eraser.connect(30.0)
        await delete(caller, "ns")
        assert await AsyncNamedValues(eraser).list() == []
        await AsyncNamedValues(writer).put("user", b"data")
        assert (await AsyncNamedValues(eraser).delete("user")).applied


async def test_a_restore_does_not_skip_a_namespace_whose_deletion_a_member_has_missed():
    async with cluster() as (nodes, (healthy, _, behind)):
        token = nodes[0]._groups.map_store.state.bootstrap.admin_token
        await healthy.create()
        async with stale(nodes[2]), AsyncAdmin(healthy.address, token=token) as admin:
            saved = await admin.backups.catalog()
            await delete(healthy, "ns")
            restore = SimpleNamespace(_admin=admin, counts=Counter())
            with (
                patch.object(admin.backups, "create_namespace", lambda _: behind.create()),
                pytest.raises(UnavailableError, match="default/ns was not created"),
            ):
                await RestoreRun._create(restore, saved)


def test_without_a_quorum_engines_find_their_namespace_but_nothing_is_called_complete():
    model = replace(OPAQUE, rope="vllm 1.0 digest")
    config = SimpleNamespace(model_config=SimpleNamespace(architecture=model.model))
    with LocalCluster(LocalSettings(memory_bytes=16 << 20)) as local:
        with Client(local.endpoints, namespace="ns", fingerprint=model) as client:
            client.connect(30.0)
        local.kill("kvorum-b-0")
        local.kill("kvorum-c-0")
        settings = ConnectorSettings(endpoints=tuple(local.endpoints))
        assert stored_fingerprints(config, settings, model.weights_revision, "1.0") == [model]
        with PromptStore(local.endpoints) as store:
            store.connect()
            store.client("ns").connect(30.0)
            with pytest.raises(UnavailableError):
                delete_user(store, "user")
        options = ["list", "--endpoints", local.endpoints[0]]
        listed = CliRunner().invoke(namespace_command.command, options)
        assert listed.exit_code
        assert (listed.stdout, "may be outdated" in listed.stderr) == ("", True)
