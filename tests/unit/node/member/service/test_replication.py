"""ReplicationService: when a stream starts, and how it ends if its peer stalls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, Final

import pytest

from kvorum.node.control.cluster.group import AppliedIndex
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.service import replication
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import common_pb2, replication_pb2
from kvorum.v1.frames import Frame
from tests.unit.node.fake_node import fake_node

TIMEOUT_S: Final = 20.0


async def messages() -> AsyncIterator[Frame[replication_pb2.ReplicateRequest]]:
    """Open a stream and send a keepalive."""
    sender = common_pb2.Answerer(node="n-b-0", zone="b", incarnation=1)
    yield Frame(replication_pb2.ReplicateRequest(open=replication_pb2.ReplicateOpen(sender=sender)))
    yield Frame(replication_pb2.ReplicateRequest())


async def nothing(*_: object) -> list[bytes]:
    return []


def serve(view: AppliedIndex) -> replication.ReplicationService:
    """Return the service of a node that has applied the control group's state up to `view`."""
    driver = fake_node().async_driver
    members = tuple(
        Member(f"n-{zone}-0", zone, 0, f"127.0.0.1:{port}") for port, zone in enumerate("ab", 1)
    )
    node: Any = SimpleNamespace(
        authorizer=SimpleNamespace(peer=lambda *_: None),
        driver=driver,
        lifecycle=Lifecycle(NodeIdentity(members[0], 1, bytes(32)), driver.clock),
        groups=SimpleNamespace(view=view),
    )
    cluster_map = ClusterMap("c", 1, members, SlotMap.even(1))
    membership = Membership(cluster_map, "n-a-0", driver.clock, 3_000)
    return replication.ReplicationService(node, membership, nothing)


async def test_stream_times_out_if_the_peer_does_not_read_acknowledgements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writing = asyncio.Event()

    async def write(_: object) -> None:
        writing.set()
        await asyncio.Event().wait()

    context: Any = SimpleNamespace(write=write)
    monkeypatch.setattr(replication, "SILENCE_S_MAX", 0.05)
    async with asyncio.timeout(TIMEOUT_S) as outer_timeout:
        with pytest.raises(TimeoutError):
            await serve(AppliedIndex(1)).Replicate(messages(), context)
        assert writing.is_set()
    assert not outer_timeout.expired()


async def test_stream_starts_after_the_control_state_is_synced_or_a_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it would permanently reject blocks of a namespace that it does not know yet."""
    view, read = AppliedIndex(0), asyncio.Event()

    async def write(_: object) -> None:
        read.set()

    context: Any = SimpleNamespace(write=write)
    stream = asyncio.create_task(serve(view).Replicate(messages(), context))
    await asyncio.sleep(0.01)
    assert not read.is_set()
    view.advance(1)
    async with asyncio.timeout(TIMEOUT_S):
        await stream
    assert read.is_set()
    read.clear()
    monkeypatch.setattr(replication, "SYNC_TIMEOUT_S", 0.01)
    await serve(AppliedIndex(0)).Replicate(messages(), context)
    assert read.is_set(), "a node without heartbeats still accepts entries"
