"""Membership: each member's state (up, down or draining) and incarnation."""

from __future__ import annotations

import pytest

from kvorum.core.errors import IncarnationError, ProtocolVersionError
from kvorum.core.limits import PROTOCOL_LEVEL
from kvorum.node.member.cluster.membership import Membership, MemberState, require_level
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import cluster_pb2
from tests.unit.node.fake_node import Time

FILE = ClusterFile.local(2, 1, [7000, 7001], bytes(32), "p" * 16, "a" * 16)
PEER = "kvorum-b-0"


def make_membership() -> tuple[Membership, Time]:
    time = Time()
    return Membership(FILE.map, "kvorum-a-0", Clock(time), 3_000), time


def test_member_state_numbers_match_the_proto() -> None:
    wire = {f"MEMBER_STATE_{state.name}": state.value for state in MemberState if state}
    wire["MEMBER_STATE_UNSPECIFIED"] = MemberState.UNKNOWN.value
    assert wire == dict(cluster_pb2.MemberState.items())


def test_only_other_members_are_peers() -> None:
    members, _ = make_membership()
    assert members.is_peer(PEER)
    assert not members.is_peer("kvorum-a-0")
    assert not members.is_peer("nobody")


def test_a_member_is_unknown_then_up_then_down_then_up_again() -> None:
    members, time = make_membership()
    assert members.state(PEER) is MemberState.UNKNOWN
    members.record_response(PEER, 7, draining=False)
    assert members.state(PEER) is MemberState.UP
    time.pass_ms(3_000)
    assert members.state(PEER) is MemberState.UP
    time.pass_ms(1)
    assert members.state(PEER) is MemberState.DOWN
    members.record_response(PEER, 7, draining=True)
    assert members.state(PEER) is MemberState.DRAINING


def test_member_that_never_responds_is_marked_down() -> None:
    members, time = make_membership()
    time.pass_ms(3_001)
    assert members.state(PEER) is MemberState.DOWN


def test_member_that_sends_requests_but_does_not_respond_is_marked_down() -> None:
    members, time = make_membership()
    members.record_response(PEER, 7, draining=False)
    time.pass_ms(3_001)
    members.record_request(PEER, 7, draining=False)
    assert members.state(PEER) is MemberState.DOWN
    members.record_request(PEER, 9, draining=False)
    assert members.incarnation(PEER) == 9
    with pytest.raises(IncarnationError):
        members.record_request(PEER, 7, draining=False)


def test_newer_incarnation_is_recorded_and_an_older_one_is_refused() -> None:
    members, _ = make_membership()
    members.record_response(PEER, 7, draining=False)
    members.record_response(PEER, 7, draining=False)
    members.record_response(PEER, 9, draining=False)
    with pytest.raises(IncarnationError) as caught:
        members.record_response(PEER, 7, draining=True)
    assert caught.value.limit == "at least 9"
    assert members.incarnation(PEER) == 9
    assert members.state(PEER) is MemberState.UP


def test_an_announced_address_is_passed_on_while_the_member_is_up_and_the_map_lacks_it():
    members, time = make_membership()
    members.record_response(PEER, 7, draining=False)
    members.record_address(PEER, FILE.map.member(PEER).address)
    assert members.moved_members() == {}
    members.record_address(PEER, "127.0.0.1:7002")
    members.update(FILE.map)
    assert members.moved_members() == {PEER: "127.0.0.1:7002"}
    time.pass_ms(3_001)
    assert members.moved_members() == {}
    members.record_response(PEER, 7, draining=False)
    members.update(ClusterFile.local(2, 1, [7000, 7002], bytes(32), "p" * 16, "a" * 16).map)
    assert members.moved_members() == {}


@pytest.mark.parametrize(
    ("reported", "is_up", "running", "founding"),
    [
        (None, False, 0, PROTOCOL_LEVEL),
        (0, True, 0, 0),
        (0, False, 0, 0),
        (PROTOCOL_LEVEL, False, 0, PROTOCOL_LEVEL),
        (PROTOCOL_LEVEL, True, PROTOCOL_LEVEL, PROTOCOL_LEVEL),
        (PROTOCOL_LEVEL + 1, True, PROTOCOL_LEVEL, PROTOCOL_LEVEL),
    ],
)
def test_only_a_new_cluster_takes_a_level_without_every_member(reported, is_up, running, founding):
    members, _ = make_membership()
    if reported is not None:
        members.record_level(PEER, reported)
    if is_up:
        members.record_response(PEER, 1, draining=False)
    assert members.common_level(FILE.map.members) == running
    assert members.common_level(FILE.map.members, is_founding=True) == founding


@pytest.mark.parametrize(
    ("supported", "cluster_level", "message"),
    [(0, 0, "too old"), (0, 1, "too old"), (1, 2, "level 1, but the cluster is at level 2")],
)
def test_a_member_needs_level_1_and_that_of_the_cluster(supported, cluster_level, message):
    with pytest.raises(ProtocolVersionError, match=message):
        require_level(PEER, supported, cluster_level)
    require_level(PEER, supported + 1, cluster_level)
