"""Namespaces: changes made at any node apply on all nodes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from kvorum.core import errors
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups import control_client
from kvorum.node.member.server import Node
from kvorum.placement.tenancy import NamespaceSpec
from kvorum.v1 import cache_pb2, common_pb2, namespace_pb2
from tests.integration.node.rig import CALL_S, OPAQUE, Caller, local_file, part, running
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

NAMES = ("kvorum-a-0", "kvorum-b-0", "kvorum-c-0")


async def get(caller: Caller, name: str) -> namespace_pb2.Namespace:
    request = namespace_pb2.GetNamespaceRequest(context=caller.context, name=name)
    answer: namespace_pb2.GetNamespaceResponse = await caller.call(
        caller.namespaces.GetNamespace, request
    )
    return answer.namespace


async def update(caller: Caller, name: str, **fields: Any) -> namespace_pb2.Namespace:
    request = namespace_pb2.UpdateNamespaceRequest(context=caller.context, name=name, **fields)
    answer: namespace_pb2.UpdateNamespaceResponse = await caller.call(
        caller.namespaces.UpdateNamespace, request
    )
    return answer.namespace


async def delete(caller: Caller, name: str) -> bool:
    request = namespace_pb2.DeleteNamespaceRequest(context=caller.context, name=name)
    answer: namespace_pb2.DeleteNamespaceResponse = await caller.call(
        caller.namespaces.DeleteNamespace, request
    )
    return answer.deleted


def policy(**fields: Any) -> namespace_pb2.NamespacePolicy:
    return namespace_pb2.NamespacePolicy(**fields)


async def all_up(nodes: list[Node]) -> None:
    """Wait until every node sees every other as up."""
    await eventually_async(
        lambda: all(
            node._membership.incarnation(name)
            for node in nodes
            for name in NAMES
            if node._membership.is_peer(name)
        )
    )


@pytest.mark.smoke
async def test_namespace_is_created_read_listed_updated_and_deleted(caller: Caller) -> None:
    name = caller.namespace.name
    made = await get(caller, name)
    assert (made.revision, made.tenant, made.policy.replicas) == (1, "default", 1)
    assert made.policy.tier == common_pb2.TIER_EVENTUAL
    assert len(made.key_salt) == 32
    again = namespace_pb2.CreateNamespaceRequest(context=caller.context, namespace=made)
    assert not (await caller.call(caller.namespaces.CreateNamespace, again)).created

    listed = await caller.call(
        caller.namespaces.ListNamespaces,
        namespace_pb2.ListNamespacesRequest(context=caller.context),
    )
    assert made in listed.namespaces
    assert [n.name for n in listed.namespaces] == sorted(n.name for n in listed.namespaces)

    changed = await update(caller, name, policy=policy(ttl_ms=60_000), if_revision=1)
    assert (changed.revision, changed.policy.ttl_ms) == (2, 60_000)
    with pytest.raises(errors.NamespaceConflictError) as caught:
        await update(caller, name, policy=policy(), if_revision=1)
    assert (caught.value.field, caught.value.limit) == ("if_revision", "2")
    with pytest.raises(errors.NamespaceConflictError) as caught:
        await caller.call(caller.namespaces.CreateNamespace, again)
    assert caught.value.field == "namespace.policy"

    one = part(b"bytes")
    await caller.put([one])
    assert await delete(caller, name)
    assert not await delete(caller, name)
    for call in (get(caller, name), update(caller, name), caller.lookup([one.key])):
        with pytest.raises(errors.NamespaceNotFoundError):
            await call
    back = await caller.create(name)
    assert back.revision == 4
    assert (await caller.lookup([one.key])).present_blocks == 0


@pytest.mark.smoke
async def test_blocks_expire_after_the_namespace_ttl(caller: Caller) -> None:
    one = part(b"short-lived")
    await caller.put([one])
    await update(caller, caller.namespace.name, policy=policy(ttl_ms=1))
    await asyncio.sleep(0.05)
    [got] = await caller.get_parts([one])
    assert got.miss == common_pb2.MISS_REASON_EXPIRED


@pytest.mark.smoke
async def test_a_quota_is_a_typed_refusal(caller: Caller) -> None:
    await update(caller, caller.namespace.name, policy=policy(quota_bytes=8_192))
    parts = [part(bytes(8_000)) for _ in range(2)]
    [first] = await caller.put(parts[:1])
    assert first.outcome == cache_pb2.PUT_OUTCOME_STORED
    await caller.on_blocks("Touch", parts[:1], lease_ms=60_000)
    [second] = await caller.put(parts[1:])
    assert second.error.code == common_pb2.ERROR_CODE_QUOTA
    assert second.error.retryable


async def test_namespaces_of_the_cluster_file_exist_from_the_start() -> None:
    file = local_file()
    spec = NamespaceSpec("default", "born", OPAQUE, 1, ttl_ms=5)
    async with running(replace(file, namespaces=(spec,))) as [node], Caller(node.address) as caller:
        found = await get(caller, "born")
        assert (found.revision, found.policy.ttl_ms) == (1, 5)


async def test_a_change_reaches_every_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: when the call returns, every member that is up knows; the salt is the same."""
    monkeypatch.setattr(control_client, "APPLY_WAIT_S", CALL_S)
    async with running(local_file(3), NAMES) as nodes:
        await all_up(nodes)
        callers = [Caller(node.address) for node in nodes]
        made = await callers[0].create("everywhere", replicas=3)
        assert [await get(c, "everywhere") for c in callers] == [made] * 3
        await update(callers[1], "everywhere", policy=policy(replicas=2))
        assert [(await get(c, "everywhere")).policy.replicas for c in callers] == [2] * 3
        assert await delete(callers[2], "everywhere")
        for caller in callers:
            with pytest.raises(errors.NamespaceNotFoundError):
                await get(caller, "everywhere")
            await caller.channel.close()


async def test_only_one_of_concurrent_conditional_updates_succeeds() -> None:
    """Goal: of changes conditional on one revision, one applies and the others conflict."""
    async with running(local_file(3), NAMES) as nodes:
        callers = [Caller(node.address) for node in nodes]
        await callers[0].create("contested", replicas=2)
        answers = await asyncio.gather(
            *(
                update(caller, "contested", policy=policy(ttl_ms=ttl_ms), if_revision=1)
                for ttl_ms, caller in enumerate(callers, 1)
            ),
            return_exceptions=True,
        )
        [won] = [one for one in answers if isinstance(one, namespace_pb2.Namespace)]
        lost = [one for one in answers if isinstance(one, errors.NamespaceConflictError)]
        assert [(one.field, one.limit) for one in lost] == [("if_revision", "2")] * 2
        held = [await get(caller, "contested") for caller in callers]
        assert {one.policy.ttl_ms for one in held} == {won.policy.ttl_ms}
        for caller in callers:
            await caller.channel.close()


async def test_a_member_that_was_away_catches_up() -> None:
    """Goal: a member that was down soon learns of creations, changes and deletions.

    Method: the third member stops after the bootstrap; a majority is enough for the changes.
    """
    file = local_file(3)
    async with running(file, NAMES[:2]) as nodes, Caller(nodes[0].address) as caller:
        async with running(file, NAMES[2:]):
            await caller.create("kept")
        await caller.create("gone")
        await delete(caller, "gone")
        await update(caller, "kept", policy=policy(ttl_ms=9))  # last, so that it can be waited for
        async with (
            running(file, NAMES[2:], incarnation=2_000) as [late],
            Caller(late.address) as other,
            asyncio.timeout(CALL_S),
        ):
            kept = NamespaceId("default", "kept")
            while (record := late._driver.record(kept)) is None or record.revision < 2:
                await asyncio.sleep(0.02)
            assert (await get(other, "kept")).policy.ttl_ms == 9
            with pytest.raises(errors.NamespaceNotFoundError):
                await get(other, "gone")


async def test_namespace_changes_are_refused_without_a_majority() -> None:
    """Goal: a definite refusal, inside the deadline, that may be tried again; then a success.

    Method: of three zones one is left; its namespaces keep serving.
    """
    file = local_file(3)
    async with running(file, NAMES[:1], call_s_max=3.0) as [node], Caller(node.address) as caller:
        async with running(file, NAMES[1:]):
            await caller.create("here")
            one = part(b"bytes")
            await caller.put([one])
        group = node._groups.control
        assert group is not None
        await eventually_async(lambda: group.leader() is None)  # this node may lead for a moment
        for change in (partial(caller.create, "alone"), partial(delete, caller, "here")):
            with pytest.raises(errors.UnavailableError) as caught:
                await change()
            assert caught.value.retryable
        caller.use("here")
        assert (await caller.lookup([one.key])).present_blocks == 1
        async with running(file, NAMES[1:2], incarnation=2_000) as [other]:
            await caller.create("alone")
            await eventually_async(
                lambda: other._driver.record(NamespaceId("default", "alone")) is not None
            )


async def test_unsynced_node_returns_unavailable_instead_of_not_found() -> None:
    """Goal: a client retries later or elsewhere instead of treating the namespace as missing."""
    file = local_file(3)
    async with running(file, NAMES[:1]) as [alone], Caller(alone.address) as caller:
        with pytest.raises(errors.UnavailableError) as caught:
            await get(caller, "somewhere")
        assert caught.value.retryable
        assert "somewhere" in caught.value.message
        async with running(file, NAMES[1:]):
            await eventually_async(lambda: alone._groups.view.revision)
            with pytest.raises(errors.NamespaceNotFoundError):
                await get(caller, "somewhere")


async def test_invalidation_removes_earlier_blocks_on_every_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: it is gone at every node when the call returns, and stays so; what comes later stays.

    Method: of three members one is away meanwhile, with its memory: it is stopped, not ended.
    """
    monkeypatch.setattr(control_client, "APPLY_WAIT_S", CALL_S)  # on a machine however slow
    file = local_file(3)
    async with running(file, NAMES[:2]) as nodes, Caller(nodes[0].address) as caller:
        async with running(file, NAMES[2:]):
            await caller.create(replicas=3)
            one, two = part(b"old weights"), part(b"new weights")
            await caller.put([one])
            async with Caller(nodes[1].address) as other, asyncio.timeout(CALL_S):
                other.use()
                while not (await other.lookup([one.key])).present_blocks:
                    await asyncio.sleep(0.02)
                answer = await invalidate(caller, "ns")
                assert (answer.generation, list(answer.behind)) == (2, [])
                assert (await other.lookup([one.key])).present_blocks == 0
        answer = await invalidate(caller, "ns", if_generation=2)
        assert (answer.generation, list(answer.behind)) == (3, [NAMES[2]])
        with pytest.raises(errors.NamespaceConflictError):
            await invalidate(caller, "ns", if_generation=2)
        assert (await caller.lookup([one.key])).present_blocks == 0
        assert (await get(caller, "ns")).created == 3
        await caller.put([two])
        assert (await caller.lookup([two.key])).present_blocks == 1


async def invalidate(
    caller: Caller, name: str, **fields: Any
) -> namespace_pb2.InvalidateNamespaceResponse:
    request = namespace_pb2.InvalidateNamespaceRequest(context=caller.context, name=name, **fields)
    answer: namespace_pb2.InvalidateNamespaceResponse = await caller.call(
        caller.namespaces.InvalidateNamespace, request
    )
    return answer
