"""When a host or an edge leaves its cluster for another, which costs it all its blocks."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from kvorum.core.errors import UnauthenticatedError, UnavailableError
from kvorum.node.control.auth import Authenticator, presented_token
from kvorum.node.control.cluster import join
from kvorum.node.control.cluster.state import ClusterState
from kvorum.node.nonvoting import successor
from kvorum.node.nonvoting.follower import ControlFollower
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import membership_pb2
from tests.unit.client.virtual import timed


def cluster(peer_token, *, epoch=1, port=1, incarnation=5):
    members = [Member(zone, zone, 0, f"127.0.0.1:{port + at}") for at, zone in enumerate("abc")]
    cluster_map = ClusterMap("test", epoch, tuple(members), SlotMap.even(1))
    file = ClusterFile(cluster_map, bytes(range(32)), peer_token * 20, "a" * 20)
    return ClusterState(file, cluster_map, incarnation=incarnation)


OWN = cluster("p")
RECOVERED = cluster("q", epoch=2, incarnation=6)
MOVED = cluster("q", epoch=2, port=11, incarnation=6)
CLONE = cluster("p", epoch=2, incarnation=6)


@pytest.fixture
def search(monkeypatch):
    """Return a function that searches while the first `count` members of `running` respond."""

    async def run(running, *, count=3, token_of=None, outcomes=("refused",) * 3, on_map=None):
        async def call(_channels, address, _request, metadata, _timeout_s):
            if address not in [member.address for member in running.map.members[:count]]:
                raise UnavailableError("connection refused")
            if presented_token(metadata) != initial_host_token(running.bootstrap):
                raise UnauthenticatedError("invalid bearer token")
            return membership_pb2.JoinResponse(host_state=running.redacted().encode())

        monkeypatch.setattr(join, "_call", call)
        node = mock.Mock()
        node.lifecycle.identity.map_digest = b""
        control = ControlFollower(node, OWN.map, None, lambda: None)
        control.on_map = on_map
        for member, outcome in zip(control.group, outcomes, strict=True):
            if outcome == "granted":
                control.refusals.on_granted(member)
            else:
                control.refusals.on_failed(member, "" if outcome == "down" else outcome)
        own, token = OWN.redacted(), initial_host_token((token_of or running).bootstrap)
        finder = successor.SuccessorSearch(own, control, None, Authenticator(own.bootstrap))
        try:
            async with asyncio.timeout(1.5 * successor.SEARCH_S):
                return await finder.run(lambda: token, lambda: [running.map.members[0].address])
        except TimeoutError:
            return None

    async def in_this_thread(function):  # virtual time does not wait for a thread
        return function()

    monkeypatch.setattr(asyncio, "to_thread", in_this_thread)
    return run


@timed
async def test_it_joins_a_recovered_cluster_once_it_has_its_token(search):
    assert await search(RECOVERED, token_of=OWN) is None
    assert await search(RECOVERED, count=2) == RECOVERED.redacted()


@timed
async def test_a_seed_leads_to_members_at_other_addresses(search):
    assert await search(MOVED, outcomes=("down",) * 3) == MOVED.redacted()


@pytest.mark.parametrize(
    ("epoch", "incarnation", "is_adopted"), [(2, 5, True), (1, 5, False), (2, 6, False)]
)
@timed
async def test_a_seed_leads_to_its_own_members_after_all_have_moved(
    search, epoch, incarnation, is_adopted
):
    moved = replace(OWN, map=cluster("p", epoch=epoch, port=11).map, incarnation=incarnation)
    on_map = mock.AsyncMock()
    assert await search(moved, outcomes=("down",) * 3, on_map=on_map) is None
    assert on_map.await_args_list == ([mock.call(moved.map)] if is_adopted else [])


@timed
async def test_one_stray_member_is_no_cluster(search):
    assert await search(RECOVERED, count=1) is None


@timed
async def test_it_stays_while_its_own_cluster_renews_the_lease(search):
    assert await search(MOVED, outcomes=("down", "down", "granted")) is None


@timed
async def test_an_outage_does_not_move_it_to_a_cluster_that_shares_its_token(search):
    assert await search(CLONE, outcomes=("down", "down", "refused")) is None
    assert await search(CLONE) == CLONE.redacted()


@pytest.mark.parametrize(("incarnation", "is_other"), [(5, False), (0, False), (6, True)])
@timed
async def test_only_another_incarnation_of_its_own_file_is_a_successor(
    search, incarnation, is_other
):
    assert bool(await search(replace(OWN, incarnation=incarnation))) == is_other
