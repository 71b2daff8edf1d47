"""When the cluster's protocol level rises, and which members it refuses."""

import asyncio
import logging
from unittest.mock import patch

import pytest

from kvorum.client import AsyncAdmin
from kvorum.core.errors import ProtocolVersionError
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.control.cluster import join
from kvorum.node.member.cluster import membership
from kvorum.node.member.cluster.membership import MemberState
from kvorum.node.member.service.replication import ReplicationService
from tests.integration.node.rig import CALL_S, Caller, local_file, running
from tests.integration.node.test_late_registration import admit, backend
from tests.integration.node.test_replication import hello
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow
__all__ = ["backend"]

A, B, OTHER = "kvorum-a-0", "kvorum-b-0", "kvorum-a-1"
TOO_OLD = "too old for a rolling upgrade"


def levels(nodes):
    return {node._groups.view.protocol_level for node in nodes}


async def founded(nodes):
    await eventually_async(lambda: all(node._map_store.state.incarnation for node in nodes))


async def test_a_cluster_is_founded_at_the_current_level_without_every_member(backend):
    file = local_file(shards=2)
    async with running(file, [A], **backend) as nodes:
        await founded(nodes)
        assert levels(nodes) == {PROTOCOL_LEVEL}
        async with AsyncAdmin(nodes[0].address, token=file.admin_token, timeout_s=CALL_S) as admin:
            status, *_ = await admin.status()
        assert (status.protocol_level, status.protocol_level_max) == (PROTOCOL_LEVEL,) * 2
    async with running(file, [OTHER], **backend) as nodes:  # it has never reached the others
        assert levels(nodes) == {0}
        async with running(file, [A], incarnation=2_000, **backend):
            await eventually_async(lambda: levels(nodes) == {PROTOCOL_LEVEL})
    async with running(file, [OTHER], incarnation=2_000, **backend) as nodes:  # from its disk
        assert levels(nodes) == {PROTOCOL_LEVEL}


async def test_a_member_of_any_shard_that_is_down_delays_the_rise(backend):
    file = local_file(shards=2)
    with patch.object(membership, "PROTOCOL_LEVEL", 0):
        async with running(file, [A, OTHER], **backend) as nodes:
            await founded(nodes)
    async with running(file, [A], incarnation=2_000, **backend) as [leader]:
        await eventually_async(lambda: leader._groups.view.nodes.get(OTHER))
        await eventually_async(lambda: leader._membership.state(OTHER) is MemberState.DOWN)
        await leader._workers["housekeeping"]._lead_control()
        assert leader._groups.control.machine.protocol_level == 0
        async with running(file, [OTHER], incarnation=2_000, **backend) as [returned]:
            await eventually_async(lambda: levels([leader, returned]) == {PROTOCOL_LEVEL})


@pytest.fixture(params=[0, PROTOCOL_LEVEL])
def cluster_level(request):
    """Keep the cluster at a level. It has 0 after an upgrade, until all members have responded."""
    with patch.object(membership, "PROTOCOL_LEVEL", request.param):
        yield request.param


async def test_the_heartbeat_of_a_member_with_level_0_is_refused(cluster_level):
    file = local_file(2)
    request = hello(file)
    request.ClearField("protocol_level")
    request.caller.incarnation = 1_001  # it was restarted with the earlier release
    async with running(file, [A, B]) as nodes, Caller(nodes[0].address, token=file.peer_token) as b:
        await founded(nodes)
        assert levels(nodes) == {cluster_level}
        with pytest.raises(ProtocolVersionError, match=TOO_OLD):
            await b.call(b.replication.Hello, request)


@pytest.mark.usefixtures("cluster_level")
async def test_a_member_that_responds_with_level_0_counts_as_down(caplog):
    respond, is_old = ReplicationService.Hello, asyncio.Event()

    async def respond_as_old(service, request, context):
        response = await respond(service, request, context)
        if is_old.is_set():
            response.ClearField("protocol_level")
        return response

    with (
        patch.object(ReplicationService, "Hello", respond_as_old),
        caplog.at_level(logging.WARNING),
    ):
        async with running(local_file(2), [A, B]) as nodes:
            await founded(nodes)
            await eventually_async(lambda: nodes[0]._membership.state(B) is MemberState.UP)
            is_old.set()
            await eventually_async(lambda: nodes[0]._membership.state(B) is MemberState.DOWN)
    assert TOO_OLD in caplog.text


@pytest.mark.usefixtures("cluster_level")
async def test_a_new_member_with_level_0_cannot_join():
    file = local_file()
    async with running(file) as nodes:
        await founded(nodes)
        with (
            patch.object(join, "PROTOCOL_LEVEL", 0),
            pytest.raises(ProtocolVersionError, match=TOO_OLD),
        ):
            await admit(file, nodes[0])
        assert not nodes[0]._map_store.map.has_member("new")
