"""Both ends of a fill, with which a node copies the blocks that it names from another node."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeAlias

import grpc.aio

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.copies.encoder import ReplicationEncoder, TrafficStats, read_batches
from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.control.rpc.context import ReadContext
from kvorum.node.control.rpc.interceptor import Context
from kvorum.node.engine.events.base import BlockInfo, NamespaceId, NamespaceRecord, Replicate
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.engine.events.cluster import Block
from kvorum.node.engine.replication_queue import QueueEntry
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.v1 import edge_pb2, replication_pb2
from kvorum.v1.frames import fill_frames

FILL_S_MAX: Final = 30.0
_PULL_BYTES: Final = 128 << 20
"""Pulled payload per message, which the edge must read within one timeout."""
_HOST_PULL_BYTES: Final = 320 << 20
"""The same for a host, which needs a block for each connection: half a segment of a 70B model."""
MaySend: TypeAlias = "Callable[[edge_pb2.EdgeBlocks], Awaitable[bool]]"
"""Returns whether this node has applied the changes that a request for blocks needs."""


class Filler:
    """Copies blocks from one node. `payload_channel` keeps payload from delaying other calls."""

    def __init__(
        self,
        source: Member,
        driver: EngineClient,
        channels: PeerChannels,
        payload_channel: grpc.aio.Channel,
    ) -> None:
        self._source = source
        self._driver = driver
        self._channels = channels
        self._method = fill_frames(payload_channel)

    async def fill(
        self, request: edge_pb2.FillRequest, on_block: Callable[[int, int], None]
    ) -> bool:
        """Store the blocks that the source has; return False if this node has rejected one.

        `on_block` is called with the position and the size of each that the source sends.

        Raises:
            KvorumError: the transfer failed.
        """
        request.keeps_owners = True
        peer = self._channels.bulk(self._source)
        if peer is not None:
            await peer.prepare_pulls()
            request.pulls = peer.pull_source() is not None
        stream = ReplicaStream(self._driver, quiet=True, peer=peer)
        call = self._method(request, timeout=FILL_S_MAX, metadata=self._channels.metadata)
        try:
            with rpc_errors(self._source.name):
                async for frame in call:
                    _check_requested(frame.head.entries, request.blocks)
                    await stream.receive(frame)
                    for entry in frame.head.entries:
                        size_bytes = sum(sum(part.frame_sizes) for part in entry.parts)
                        on_block(entry.sequence - 1, size_bytes)
                    if stream.pop_rejected():
                        return False
        finally:
            call.cancel()
            stream.abort()
        return True


def _check_requested(
    entries: Iterable[replication_pb2.ReplicateEntry], wanted: edge_pb2.EdgeBlocks
) -> None:
    """A host's response must not write or delete anything else on a member."""
    for entry in entries:
        check_range(entry.sequence, 1, len(wanted.blocks), "entries.sequence")
        expected = wanted.tenant, wanted.namespace, wanted.blocks[entry.sequence - 1].key
        is_block = not (entry.tombstone or entry.invalidation)
        if not is_block or (entry.tenant, entry.namespace, entry.block.key) != expected:
            message = f"entry {entry.sequence} of a fill is not the requested block"
            raise InvalidArgumentError(message, field="entries")


class FillSource:
    """The handler of `EdgeService.Fill`.

    Fills count neither as lookups nor as reads, so they are not mistaken for client demand.
    """

    def __init__(self, node: ReadContext, may_send: MaySend | None = None) -> None:
        self._node = node
        self._driver = node.driver
        self._may_send = may_send
        self._counters = {"edge_fill_bytes": 0, "host_fill_bytes": 0}

    def counters(self) -> dict[str, int]:
        """Return the bytes sent to mirrors and to hosts, for the node's status."""
        return dict(self._counters)

    async def Fill(self, request: edge_pb2.FillRequest, context: Context) -> None:
        """Stream the requested blocks that are present."""
        record, keys = self._blocks(request, context)
        received_ms = self._driver.clock.now_ms()
        if self._may_send is not None and not await self._may_send(request.blocks):
            return
        infos = await self._driver.apply(Stat(record.id, record.fingerprint.digest(), keys))
        is_sent = await self._select(record, request, infos)
        entries = [
            QueueEntry(at, Replicate(record.id, key, 0, 0, 0, info.size_bytes, overwrite=False), 0)
            for at, (key, info) in enumerate(zip(keys, infos, strict=True), 1)
            if is_sent[at - 1]
        ]
        traffic = TrafficStats()
        is_for_host = request.blocks.HasField("after_change")
        # For a host, the caller has checked that no change which it knows of is missing here.
        current_ms = received_ms if is_for_host else 0
        encoder = ReplicationEncoder(
            self._driver, context.write, lambda: None, traffic, current_ms=lambda: current_ms
        )
        encoder.may_pull = request.pulls
        encoder.keeps_owners = request.keeps_owners
        pull_bytes = _HOST_PULL_BYTES if is_for_host else _PULL_BYTES
        try:
            for batch in read_batches(entries, is_pulled=request.pulls):
                await encoder.open(batch)
                for entry in batch:
                    await encoder.send(entry)
                    if encoder.pulled_bytes >= pull_bytes:
                        encoder.pulled_bytes = 0
                        await encoder.flush()
            await encoder.flush()
        finally:
            encoder.close()
            name = "host_fill_bytes" if is_for_host else "edge_fill_bytes"
            self._counters[name] += traffic.payload_bytes

    async def _select(
        self,
        record: NamespaceRecord,  # noqa: ARG002  # for edges
        request: edge_pb2.FillRequest,  # noqa: ARG002  # likewise
        infos: Sequence[BlockInfo],
    ) -> list[bool]:
        """Return whether to send each block."""
        return [info.miss is None for info in infos]

    def _blocks(
        self, request: edge_pb2.FillRequest | edge_pb2.ReportUseRequest, context: Context
    ) -> tuple[NamespaceRecord, tuple[bytes, ...]]:
        self._node.authorizer.host(request.context, context)
        wanted = request.blocks
        check_count(wanted.blocks, limits.BATCH_ITEMS_MAX, "blocks.blocks")
        record = self._driver.namespace(NamespaceId(wanted.tenant, wanted.namespace))
        return record, tuple(block.key for block in wanted.blocks)


def block_messages(blocks: Iterable[Block]) -> list[edge_pb2.EdgeBlocks]:
    """Group blocks by namespace, keeping their order."""
    messages: dict[NamespaceId, edge_pb2.EdgeBlocks] = {}
    for name, key, slot in blocks:
        if name not in messages:
            messages[name] = edge_pb2.EdgeBlocks(tenant=name.tenant, namespace=name.name)
        messages[name].blocks.add(key=key, slot=slot)
    return list(messages.values())
