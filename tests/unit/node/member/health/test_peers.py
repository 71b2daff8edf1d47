"""A peer's health comes from its heartbeats, and from polls whenever they do not provide it."""

from __future__ import annotations

from unittest import mock

import pytest

from kvorum.core.errors import DeadlineError, IncarnationError
from kvorum.node.member.health.peers import ShardPeers
from kvorum.placement.topology import Member
from kvorum.v1.node_health_pb2 import GetHealthResponse


@pytest.fixture
def call() -> mock.AsyncMock:
    return mock.AsyncMock(return_value=GetHealthResponse(not_ready=["polled"]))


@pytest.fixture
def peers(call: mock.AsyncMock) -> ShardPeers:
    channels, lifecycle = mock.Mock(), mock.Mock()
    channels.peer.return_value.call = call
    lifecycle.identity.map_digest = b""
    return ShardPeers([Member("b", "b", 0, "127.0.0.1:1")], channels, lifecycle)


async def test_a_peer_is_polled_only_in_a_round_without_a_report(peers, call) -> None:
    peers.record_heartbeat("b", GetHealthResponse())
    await peers.poll_unreported()
    assert (peers.not_ready, peers.started, call.call_count) == ({"b": ""}, {"b"}, 0)
    await peers.poll_unreported()
    assert peers.not_ready == {"b": "polled"}


async def test_a_fresh_check_polls_despite_a_report(peers) -> None:
    peers.record_heartbeat("b", GetHealthResponse())
    assert await peers.poll() == 0


def test_a_heartbeat_without_a_response_makes_the_peer_not_ready(peers) -> None:
    peers.record_heartbeat("b", GetHealthResponse())
    peers.record_heartbeat("b", DeadlineError("injected"))
    assert "does not respond" in peers.not_ready["b"]
    assert not peers.reports


async def test_a_peer_that_rejects_heartbeats_is_polled(peers) -> None:
    peers.record_heartbeat("b", GetHealthResponse())
    peers.record_heartbeat("b", IncarnationError("injected"))
    assert peers.not_ready == {"b": ""}
    await peers.poll_unreported()
    assert peers.not_ready == {"b": "polled"}


def test_members_of_other_shards_are_ignored(peers) -> None:
    peers.record_heartbeat("other", DeadlineError("injected"))
    assert list(peers.not_ready) == ["b"]
