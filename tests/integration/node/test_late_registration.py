"""Registrations that arrive after their node was retired or replaced, or has left."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from unittest.mock import patch

import pytest

from kvorum.client import AsyncAdmin
from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control.commands import join_node
from kvorum.core.errors import InvalidArgumentError, OutcomeUnknownError
from kvorum.core.status.compression import SAVING_COUNTS
from kvorum.node.control.cluster import join
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.host.link import MemberLinks
from kvorum.node.member.groups.peer_client import GroupClient
from kvorum.tools.local.ports import free_ports
from kvorum.v1 import host_pb2
from tests.integration.consensus.etcd_server import EtcdServer
from tests.integration.node.rig import CALL_S, config, local_file, running, state_of
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


@pytest.fixture(params=["embedded", "etcd"])
def backend(request, tmp_path):
    if request.param == "embedded":
        yield {}
        return
    server = EtcdServer(tmp_path)
    try:
        asyncio.run(server.start())
        yield {"consensus": "etcd", "etcd_endpoints": server.endpoint}
    finally:
        server.close()


async def admit(file, seed, incarnation=1):
    """Do what the node "new" of shard 1 does before its first start."""
    seat = {"zone": "a", "shard": 1, "address": f"127.0.0.1:{free_ports(1)[0]}"}
    settings = config("new", state_dir=state_of(file, "new"), join=seed.address, **seat)
    await join.prepare(settings, file, None, incarnation)


async def retire(file, seed):
    async with AsyncAdmin(seed.address, token=file.admin_token) as admin:
        assert await admin.shards.retire(1) == ("new",)


def is_listed(seed):
    return seed._groups.control.machine.registry.has_shard(1)


@asynccontextmanager
async def announcement_held(file, **settings):
    """Start "new"; yield it, the arguments of its announcement and a future for the response."""
    sent, response, submit = asyncio.Future(), asyncio.Future(), GroupClient.submit

    async def hold(client, name, group, command, timeout_s, **options):
        if command[0] is not Kind.JOIN_NODE or sent.done():
            return await submit(client, name, group, command, timeout_s, **options)
        sent.set_result({"name": name, "group": group, "command": command, **options})
        return await response

    with patch.object(GroupClient, "submit", hold):
        async with running(file, ["new"], **settings) as [node]:
            yield node, await sent | {"timeout_s": CALL_S}, response


async def test_late_announcement_does_not_bring_a_retired_shard_back(backend):
    file = local_file()
    async with running(file, **backend) as [seed]:
        await admit(file, seed)
        async with announcement_held(file, **backend) as (_, announcement, _):
            await retire(file, seed)
        await seed._groups.client.submit(**announcement)
        assert not is_listed(seed)


@pytest.mark.parametrize("is_replacement", [False, True], ids=["new", "replacement"])
async def test_repeated_admission_does_not_bring_a_retired_shard_back(is_replacement):
    """A new node loses the response to its request, and a replacement loses the request."""
    file, call, lost = local_file(), join._Joiner._register, []

    async def retire_meanwhile(joiner, address, member):
        if lost:
            return await call(joiner, address, member)
        lost.append(member)
        if not is_replacement:
            await call(joiner, address, member)
        await retire(file, seed)
        raise OutcomeUnknownError("no response")

    async with running(file) as [seed]:
        if is_replacement:
            with patch.object(join, "_save"):
                await admit(file, seed)
        with (
            patch.object(join._Joiner, "_register", retire_meanwhile),
            pytest.raises(InvalidArgumentError, match="new was retired"),
        ):
            await admit(file, seed, incarnation=2)
        assert not is_listed(seed)


async def test_node_that_was_replaced_before_its_announcement_does_not_take_its_name_back():
    file = local_file()
    async with running(file) as [seed]:
        await admit(file, seed)
        async with announcement_held(file) as (node, announcement, response):
            node.stops_if_stale = True
            successor = replace(node._map_store.member, address=f"127.0.0.1:{free_ports(1)[0]}")
            await seed._control.submit(Kind.JOIN_NODE, join_node(successor, 2_000), CALL_S)
            response.set_result(await node._groups.client.submit(**announcement))
            await eventually_async(lambda: "the control group" in node._lifecycle.rejections)
            assert not node.restart_after


async def test_late_poll_does_not_bring_back_a_host_that_has_left():
    file, address = local_file(), f"127.0.0.1:{free_ports(1)[0]}"
    report = host_pb2.HostReport(counters=dict.fromkeys(SAVING_COUNTS, 0))
    channels = PeerChannels(config(), file.peer_token, None)

    async def call(incarnation, **request):
        host = host_pb2.Host(name="host", zone="a", address=address, incarnation=incarnation)
        with closing(MemberLinks(host, request_context(file.digest()), channels)) as links:
            await links.call(file.map.members[0], host_pb2.HostCall(**request), CALL_S)

    async with running(file) as [node]:
        try:
            await call(1, sync={"report": report})
            await call(1, leave=True)
            with pytest.raises(InvalidArgumentError, match="has left"):
                await call(1, sync={"report": report})
            assert not node._control.hosts.hosts
            await call(2, sync={"report": report})
            assert list(node._control.hosts.hosts) == ["host"]
        finally:
            await channels.close()
