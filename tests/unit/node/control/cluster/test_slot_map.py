"""A node uses the newest cluster state that it has seen, and never returns to an older one."""

import asyncio
from dataclasses import replace

import pytest

from kvorum.consensus.errors import UnknownCommandError
from kvorum.consensus.machines.control.commands import encode_slots
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.cluster.state import FILE, ClusterState
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import Credential, Token
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import Member
from kvorum.system.files import write_checksummed

CLUSTER = ClusterFile.local(1, 2, (7001, 7002), bytes(32), "p" * 16, "a" * 16)
FIRST, MEMBERS = CLUSTER.map.slots, CLUSTER.map.members
ALL_0 = SlotMap((0,) * limits.SLOTS)
ALL_1 = SlotMap((1,) * limits.SLOTS)


class Listener:
    def __init__(self):
        self.maps, self.credentials, self.removals = [], [], []
        self.fails = False

    async def on_map(self, cluster_map):
        if self.fails:
            raise UnavailableError("the data process is gone")
        self.maps.append(cluster_map)

    async def on_credentials(self, changed):
        self.credentials.append(changed)

    def on_removed(self, error):
        self.removals.append(error)


def opened(directory, file=CLUSTER, name="kvorum-a-0", **settings):
    store = ClusterMapStore(file, NodeConfig(name=name, state_dir=str(directory), **settings))
    store.listeners.append(Listener())
    return store


def at(store):
    return store.map.epoch, store.map.slots


async def test_cluster_incarnation_is_stored_with_the_first_map(tmp_path):
    await opened(tmp_path).adopt(1, FIRST, MEMBERS, 7)
    assert opened(tmp_path).state.incarnation == 7


@pytest.mark.parametrize("old", [0, 7])
async def test_survivor_does_not_attribute_its_map_to_the_rebuilt_cluster(tmp_path, old):
    await opened(tmp_path).adopt(3, ALL_1, MEMBERS, old)
    survivor = opened(tmp_path)
    for epoch in (1, 3):
        await survivor.adopt(epoch, FIRST, MEMBERS, 9)
        assert survivor.state.incarnation == old


async def test_only_newer_maps_are_adopted_also_after_a_restart(tmp_path):
    store = opened(tmp_path)
    await store.adopt(1, FIRST, MEMBERS)
    await store.adopt(3, ALL_1, MEMBERS)
    await store.adopt(2, ALL_0, MEMBERS)
    assert store.listeners[0].maps == [store.map]
    again = opened(tmp_path)
    await again.adopt(2, ALL_0, MEMBERS)
    assert at(store) == at(again) == (3, ALL_1)
    assert (tmp_path / FILE).stat().st_mode & 0o077 == 0


async def test_a_corrupt_state_file_is_ignored(tmp_path):
    await opened(tmp_path).adopt(5, ALL_1, MEMBERS)
    data = (tmp_path / FILE).read_bytes()
    for damaged in (b"", data[:-1], data[:-1] + bytes([data[-1] ^ 1]), b"KVC2" + data[4:]):
        (tmp_path / FILE).write_bytes(damaged)
        assert at(opened(tmp_path)) == (1, FIRST)


def test_the_slot_map_of_the_first_release_is_read(tmp_path):
    write_checksummed(tmp_path / "slots", b"KVS1", CLUSTER.digest() + encode_slots(5, ALL_1))
    assert at(opened(tmp_path)) == (5, ALL_1)
    assert at(opened(tmp_path, replace(CLUSTER, key_secret=b"\1" * 32))) == (1, FIRST)


async def test_a_map_is_published_only_after_the_listener_applied_it(tmp_path):
    store = opened(tmp_path)
    store.listeners[0].fails = True
    with pytest.raises(UnavailableError):
        await store.adopt(2, ALL_1, MEMBERS)
    assert at(store) == (1, FIRST)
    store.listeners[0].fails = False
    await store.adopt(2, ALL_1, MEMBERS)
    assert at(store) == (2, ALL_1)


async def test_a_map_is_used_even_if_it_cannot_be_stored(tmp_path):
    (tmp_path / "file").touch()
    store = opened(tmp_path / "file" / "state")
    await store.adopt(2, ALL_1, MEMBERS)
    assert at(store) == (2, ALL_1)


async def test_waiters_get_the_first_newer_map(tmp_path):
    store = opened(tmp_path)
    waiting = [asyncio.ensure_future(store.wait_newer(epoch)) for epoch in (1, 1, 2)]
    await store.adopt(2, ALL_0, MEMBERS)
    assert await asyncio.gather(*waiting[:2]) == [store.map] * 2
    assert not waiting[2].done()
    await store.adopt(3, ALL_1, MEMBERS)
    assert (await waiting[2]).epoch == 3


async def test_an_edited_file_without_stored_state_is_refused_at_the_first_sync(tmp_path):
    store = opened(tmp_path, replace(CLUSTER, map=replace(CLUSTER.map, epoch=10)))
    with pytest.raises(InvalidArgumentError, match=r"8192 slots .*; the epoch is 2, not 10"):
        await store.adopt(2, ALL_0, MEMBERS)
    assert isinstance(store.listeners[0].removals[0], InvalidArgumentError)
    assert not (tmp_path / FILE).exists()


async def test_a_retired_node_stops_and_does_not_start_again(tmp_path):
    store = opened(tmp_path, name="kvorum-a-1")
    await store.adopt(2, ALL_0, MEMBERS[:1])  # not registered yet, so not retired either
    assert store.listeners[0].removals == []
    await store.adopt(3, ALL_0, MEMBERS)
    with pytest.raises(InvalidArgumentError, match="was retired"):
        await store.adopt(4, ALL_0, MEMBERS[:1])
    assert store.listeners[0].removals == [None]
    with pytest.raises(InvalidArgumentError, match="was retired"):
        opened(tmp_path, name="kvorum-a-1")


async def test_a_node_keeps_its_own_address_until_the_control_group_has_it(tmp_path):
    store = opened(tmp_path, address="127.0.0.1:9000")
    await store.adopt(2, ALL_0, MEMBERS)
    assert store.map.member("kvorum-a-0") == Member("kvorum-a-0", "a", 0, "127.0.0.1:9000")
    assert store.state.map.members == MEMBERS


async def test_a_lagging_replica_does_not_bring_back_a_revoked_token(tmp_path):
    old, new = ((Credential("red", (Token(digit * 64),)),) for digit in "12")
    store = opened(tmp_path)
    await store.adopt(1, FIRST, MEMBERS)
    await store.adopt_credentials(7, new)
    again = opened(tmp_path)
    await again.adopt_credentials(5, old)
    assert again.state.credentials == new
    assert again.listeners[0].credentials == []


async def test_the_protocol_level_is_stored_and_never_falls(tmp_path):
    store = opened(tmp_path)
    await store.adopt(2, ALL_0, MEMBERS)
    await store.adopt_level(1)
    await store.adopt_level(0)
    await store.adopt(3, ALL_1, MEMBERS)
    assert (opened(tmp_path).protocol_level, at(opened(tmp_path))) == (1, (3, ALL_1))
    # `decode` is all that a release without levels has.
    with pytest.raises(InvalidArgumentError, match="bootstrap"):
        ClusterState.decode((tmp_path / FILE).read_bytes()[8:])
    assert ClusterState.decode(store.state.encode()).map == store.state.map


async def test_a_protocol_level_above_the_release_stops_the_node(tmp_path):
    store, level = opened(tmp_path), limits.PROTOCOL_LEVEL + 1
    with pytest.raises(UnknownCommandError, match=f"has protocol level {level}") as caught:
        await store.adopt_level(level)
    assert store.listeners[0].removals == [caught.value]
    replace(store.state, protocol_level=level).save(tmp_path)
    with pytest.raises(UnknownCommandError, match=f"has protocol level {level}"):
        opened(tmp_path)
