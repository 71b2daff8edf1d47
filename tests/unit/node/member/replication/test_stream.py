"""ReplicationStream: acknowledgements around skipped entries, batching and compression."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.copies import encoder
from kvorum.node.control.copies.encoder import read_batches
from kvorum.node.control.lifecycle import Lifecycle, NodeIdentity
from kvorum.node.engine.events.base import Replicate, ReplicateTombstone
from kvorum.node.engine.replication_queue import QueueEntry, ReplicationQueue
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication import stream as module
from kvorum.node.member.replication.stream import ReplicationStream
from kvorum.node.runtime.clock import Clock
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.support.settling import eventually_async
from tests.unit.node.fake_node import SPACE, Time, fake_node

FILE = ClusterFile.local(2, 1, [7000, 7001], bytes(32), "p" * 16, "a" * 16)


@pytest.fixture
async def stream() -> AsyncIterator[ReplicationStream]:
    """A stream that was never connected, with six entries taken from its queue."""
    clock = Clock(Time())
    own, peer = FILE.map.members
    channels = PeerChannels(NodeConfig(name=own.name), FILE.peer_token)
    membership = Membership(FILE.map, own.name, clock, 3_000)
    lifecycle = Lifecycle(NodeIdentity(own, 1, FILE.digest()), clock)
    made = ReplicationStream(
        peer,
        ReplicationQueue(100, 1 << 20),
        channels,
        fake_node().async_driver,
        lifecycle,
        membership,
        follows=lambda _: True,
    )
    for number in range(6):
        made.offer(Replicate(SPACE, bytes([number]) * 64, 0, 2, 1, 10, overwrite=False))
    assert len(made.queue.take()) == 6
    yield made
    await channels.close()


def sent(stream: ReplicationStream, *skipped: int) -> None:
    """Record six entries as sent, except those that were skipped."""
    stream._in_flight.extend((number, number not in skipped) for number in range(1, 7))


def test_acknowledgement_is_cumulative(stream: ReplicationStream) -> None:
    sent(stream)
    stream._acknowledge(4)
    assert (stream.queue.acknowledged, len(stream.queue)) == (4, 2)
    stream._acknowledge(2)
    assert stream.queue.acknowledged == 4


def test_skipped_entries_right_after_an_acknowledgement_count_as_acknowledged(
    stream: ReplicationStream,
) -> None:
    sent(stream, 3, 4, 6)
    stream._acknowledge(1)
    assert stream.queue.acknowledged == 1
    stream._acknowledge(2)
    assert stream.queue.acknowledged == 4
    stream._acknowledge(5)
    assert (stream.queue.acknowledged, len(stream.queue)) == (6, 0)


def test_leading_skipped_entries_need_no_acknowledgement(stream: ReplicationStream) -> None:
    sent(stream, 1, 2)
    stream._acknowledge(stream.queue.acknowledged)
    assert stream.queue.acknowledged == 2


def test_refusals_are_counted(stream: ReplicationStream) -> None:
    sent(stream)
    stream._acknowledge(3, {1, 3})
    assert stream.queue.refused == 2


def test_acknowledgement_of_an_unsent_entry_raises(
    stream: ReplicationStream,
) -> None:
    sent(stream)
    with pytest.raises(InvalidArgumentError):
        stream._acknowledge(7)


def test_entries_are_opened_in_runs_of_a_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoder, "_BATCH_ENTRIES", 3)
    monkeypatch.setattr(encoder, "_BATCH_BYTES", 10)
    sizes = [1, 1, 1, 1, 20, 5, 5, 5]
    entries = tuple(
        QueueEntry(n, Replicate(SPACE, bytes(64), 0, 2, 1, size, overwrite=False), 0)
        for n, size in enumerate(sizes)
    )
    cut = [[entry.size_bytes for entry in run] for run in read_batches(entries)]
    assert cut == [[1, 1, 1], [1], [20], [5, 5], [5]]
    assert list(read_batches(())) == []


def test_backlogged_stream_stops_compressing_if_compression_is_the_bottleneck(
    stream: ReplicationStream,
) -> None:
    stream.traffic.compressing_s, stream.traffic.writing_s = 2.0, 1.0
    assert stream._should_compress(), "six entries of a hundred"
    for number in range(6, 60):
        stream.offer(Replicate(SPACE, bytes([number]) * 64, 0, 2, 1, 10, overwrite=False))
    assert not stream._should_compress()
    stream.traffic.writing_s = 3.0
    assert stream._should_compress(), "the way is slower, and fewer bytes help"


def test_compression_stays_off_while_a_faster_link_works_through_a_backlog(stream):
    for number in range(6, 60):
        stream.offer(Replicate(SPACE, bytes([number]) * 64, 0, 2, 1, 10, overwrite=False))
    stream.traffic.compressing_s, stream.traffic.offered_bytes = 2.0, 10**9
    stream.traffic.writing_s, stream.traffic.payload_bytes = 10.0, 40 * 10**9
    assert not stream._should_compress()


async def test_a_delete_after_a_pull_does_not_wait_for_a_full_batch(stream, monkeypatch):
    monkeypatch.setattr(module, "_LINGER_S", 3_600.0)
    stream.queue = ReplicationQueue(100, 1 << 20, batch_bytes=1 << 20)
    stream._responded.set()
    call, writer = AsyncMock(needs_new_keys=False, grpc_call=None), AsyncMock(pulled_bytes=0)

    async def send(entry):
        if isinstance(entry.effect, Replicate):
            writer.pulled_bytes = 10
            stream.offer(ReplicateTombstone(SPACE, (bytes(64),), 0, 2, 2))
        return True

    writer.send.side_effect = send
    stream._method = stream._method._replace(bulk=None)
    stream.offer(Replicate(SPACE, bytes(64), 0, 2, 1, 10, overwrite=False))
    sending = asyncio.ensure_future(stream._send(call, writer))
    await eventually_async(lambda: writer.send.await_count == 2, "the delete")
    sending.cancel()
    await asyncio.wait([sending])


async def test_an_idle_stream_writes_as_soon_as_it_is_probed(stream, monkeypatch):
    monkeypatch.setattr(module, "KEEPALIVE_S", 3_600.0)
    call = AsyncMock()
    waiting = asyncio.ensure_future(stream._wait_idle(call))
    await eventually_async(lambda: call.wait_acknowledged.called)
    assert not call.write.called
    stream.probe()
    await waiting
    stream.probe()  # while it is not waiting
    await stream._wait_idle(call)
    assert call.write.call_count == 2
