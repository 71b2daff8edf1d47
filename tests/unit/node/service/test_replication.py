"""ReplicationService: how a pipe ends whose other side is there and does nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, Final

import pytest

from kvorum.node.cluster.membership import Membership
from kvorum.node.groups.replica import AppliedIndex
from kvorum.node.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.service import replication
from kvorum.placement import ClusterMap, Member, SlotMap
from kvorum.v1 import common_pb2, replication_pb2
from kvorum.v1.frames import Frame
from tests.unit.node.stand import stand

PATIENCE_S: Final = 20.0


async def messages() -> AsyncIterator[Frame[replication_pb2.ReplicateRequest]]:
    """Open a pipe and say that it lives."""
    sender = common_pb2.Answerer(node="n-b-0", zone="b", incarnation=1)
    yield Frame(replication_pb2.ReplicateRequest(open=replication_pb2.ReplicateOpen(sender=sender)))
    yield Frame(replication_pb2.ReplicateRequest())


async def nothing(*_: object) -> list[bytes]:
    return []


def serve(view: AppliedIndex) -> replication.ReplicationService:
    """Return the service of a node that has heard of the control group what `view` says."""
    driver = stand().near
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


async def test_a_peer_that_does_not_read_its_acknowledgements_loses_its_pipe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked = asyncio.Event()

    async def write(_: object) -> None:
        asked.set()
        await asyncio.Event().wait()

    context: Any = SimpleNamespace(write=write)
    monkeypatch.setattr(replication, "SILENCE_S_MAX", 0.05)
    async with asyncio.timeout(PATIENCE_S) as patience:
        with pytest.raises(TimeoutError):
            await serve(AppliedIndex(1)).Replicate(messages(), context)
        assert asked.is_set()
    assert not patience.expired()


async def test_a_pipe_begins_when_the_node_knows_which_namespaces_there_are(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Else it would refuse for good what its peer stored in a namespace not heard of yet."""
    view, read = AppliedIndex(0), asyncio.Event()

    async def write(_: object) -> None:
        read.set()

    context: Any = SimpleNamespace(write=write)
    pipe = asyncio.create_task(serve(view).Replicate(messages(), context))
    await asyncio.sleep(0.01)
    assert not read.is_set()
    view.advance(1)
    async with asyncio.timeout(PATIENCE_S):
        await pipe
    assert read.is_set()
    read.clear()
    monkeypatch.setattr(replication, "SYNC_TIMEOUT_S", 0.01)
    await serve(AppliedIndex(0)).Replicate(messages(), context)
    assert read.is_set(), "a node that hears nobody takes what it can"
