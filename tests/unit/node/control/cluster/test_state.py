"""A cluster file may be stale, but it may not contradict the cluster's state."""

from dataclasses import replace

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.cluster.state import ClusterState
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import Credential, Token
from kvorum.placement.slots import SlotMap
from kvorum.placement.tenancy import Tenant
from kvorum.placement.topology import Member

RED, BLUE = Tenant("red", "1" * 64), Tenant("blue", "2" * 64)
FILE = replace(
    ClusterFile.local(2, 1, (7001, 7002), bytes(32), "p" * 16, "a" * 16), tenants=(RED, BLUE)
)
A0, B0 = FILE.map.members
A1, B1 = Member("a1", "a", 1, "127.0.0.1:7003"), Member("b1", "b", 1, "127.0.0.1:7004")
A2 = Member("a2", "a", 2, "127.0.0.1:7005")
STATE = ClusterState(
    FILE,
    replace(FILE.map, epoch=5, members=(A0, B0, A1, B1), slots=SlotMap.even(2)),
    (Credential("blue"), Credential("green", (Token("3" * 64, 99), Token("4" * 64)))),
    revision=9,
)


def with_map(**changes):
    return replace(FILE, map=replace(FILE.map, **changes))


def test_the_state_survives_encoding():
    assert ClusterState.decode(STATE.encode()) == STATE


@pytest.mark.parametrize(
    "file",
    [
        FILE,
        replace(FILE, map=STATE.map, tenants=(RED, Tenant("green", "4" * 64))),
        with_map(members=(A0, B0, A2)),
        with_map(members=(A0, replace(B0, address="127.0.0.1:9000"))),
        replace(FILE, peer_token="q" * 16, admin_token="b" * 16),
    ],
    ids=["original", "up to date", "future member", "new address", "new tokens"],
)
def test_accepted_files_keep_the_clusters_identity(file):
    state = STATE.with_file(file)
    assert state.bootstrap.digest() == FILE.digest()
    assert (state.map, state.bootstrap.peer_token) == (STATE.map, file.peer_token)


@pytest.mark.parametrize(
    ("file", "difference"),
    [
        (with_map(cluster="other"), "named local, not other"),
        (replace(FILE, key_secret=b"\1" * 32), "key_secret has changed"),
        (with_map(epoch=10), "the epoch is 5, not 10"),
        (
            with_map(members=(A0, B0, A1, B1, A2), slots=SlotMap.even(3)),
            r"\d+ slots have another owner \(slot \d+: shard 0, not 1\)",
        ),
        (with_map(members=(A0,)), "member kvorum-b-0 is missing"),
        (with_map(members=(A0, replace(B0, zone="c"))), "kvorum-b-0 is in zone b and shard 0"),
        (replace(FILE, tenants=(BLUE,)), "tenant red is missing"),
        (replace(FILE, tenants=(Tenant("red", "5" * 64),)), "tenant red has another token"),
        (replace(FILE, tenants=(RED, Tenant("new", "5" * 64))), "tenant new is unknown"),
    ],
)
def test_contradicting_file_is_refused_with_the_difference(file, difference):
    with pytest.raises(InvalidArgumentError, match=difference):
        STATE.with_file(file)


def test_a_shard_accepts_members_until_its_group_may_have_started():
    joining = replace(STATE, map=replace(STATE.map, members=(*STATE.map.members, A2)))
    assert [joining.is_fixed(shard) for shard in range(4)] == [True, True, False, False]
