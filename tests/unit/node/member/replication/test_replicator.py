"""Replicator: which members log an overwrite."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.engine.events.base import Replicate
from kvorum.node.engine.events.blocks import DropOverwritten
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication.replicator import Replicator
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from tests.unit.node.fake_node import SPACE, Time

FILE = ClusterFile.local(3, 1, [7000, 7001, 7002], bytes(32), "p" * 16, "a" * 16)
OWN, HOLDER, OTHER = FILE.map.replicas(0, 3)


@pytest.mark.parametrize(("sent", "queue_entries"), [(False, 100), (True, 100), (False, 2)])
async def test_others_log_the_overwrites_that_were_queued_before_a_stream_broke(
    sent, queue_entries
):
    clock = Clock(Time())
    config = NodeConfig(name=OWN.name, pipe_entries_max=queue_entries)
    record = SimpleNamespace(policy=SimpleNamespace(at_writer=False))
    driver = Mock(clock=clock, record=lambda _: record)
    channels = PeerChannels(config, FILE.peer_token)
    lifecycle = Lifecycle(NodeIdentity(OWN, 1, FILE.digest()), clock)
    membership = Membership(FILE.map, OWN.name, clock, 3_000)
    membership.record_response(HOLDER.name, 1, draining=False)
    replicator = Replicator(config, FILE.map, driver, channels, lifecycle, membership)
    broken, other = replicator.streams[HOLDER.name], replicator.streams[OTHER.name]
    broken.connected = other.connected = True
    stores = [Replicate(SPACE, bytes([at]) * 64, 0, 2, 1, 10, overwrite=at < 2) for at in range(4)]
    for store in stores:
        replicator.offer(store)
    if sent:
        broken.queue.take()
    assert not len(other.queue)

    broken.connected = False
    broken._run_connection = AsyncMock(side_effect=[True, asyncio.CancelledError])
    with contextlib.suppress(asyncio.CancelledError):
        await broken.run()
    await channels.close()
    assert len(other.queue) == 2
    assert set(other.queue.overwrites()) == set(map(DropOverwritten.of, stores[:2]))
