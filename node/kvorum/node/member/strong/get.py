"""Reads strong-tier payloads, locally or from another zone, and streams them to clients.

A payload of up to `WHOLE_BYTES_MAX` is verified completely before its first byte is returned, so a
corrupt copy can fall back to another zone. In a larger one, each frame is verified before its last
byte is returned, and a mismatch invalidates the whole read. Clients verify frame checksums too, as
on the eventual tier.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from kvorum.consensus.machines.control.namespaces import NamespaceEntry
from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.node.control.blocks.frame_packer import GetWriter, Send
from kvorum.node.control.rpc.proto_conversion import check_frame_range, miss_value
from kvorum.node.engine.events.base import Miss
from kvorum.node.member.strong import manifest_ops
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.payload import Payload, PayloadId, block_digest
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.store.segments import PayloadVerifier
from kvorum.v1 import cache_pb2

WHOLE_BYTES_MAX: Final = 4 << 20
"""The largest payload that is verified completely before any of it is returned."""


class PayloadReader:
    """Reads verified payloads. A corrupt local copy is removed.

    Attributes:
        remote_bytes: bytes read from other zones.
    """

    def __init__(self, context: StrongContext) -> None:
        self.remote_bytes = 0
        self._context = context
        self._store = context.store
        self._cached_digests: tuple[bytes, Sequence[bytes]] = (
            b"",
            (),
        )  # cached: write ID, part digests

    async def read(
        self, manifest: Manifest, part: int, end: float
    ) -> AsyncGenerator[Payload | memoryview, None]:
        """Yield a part's header, then its bytes. `end` is a monotonic deadline.

        Raises:
            ChecksumError: the bytes yielded so far are invalid.
            KvorumError: no zone could provide the payload.
        """
        payload_id = PayloadId(manifest.write_id, part)
        error: KvorumError | None = None
        for source in self._sources(manifest, payload_id, end):
            begun = False
            try:
                async with (
                    aclosing(source),
                    aclosing(self._verified(source, manifest, part)) as pieces,
                ):
                    async for piece in pieces:
                        yield piece
                        begun = True
            except KvorumError as failed:
                if begun:
                    raise
                error = error or failed
            else:
                return
        raise error or UnavailableError("no reachable zone holds the payload")

    def _sources(
        self, manifest: Manifest, payload_id: PayloadId, end: float
    ) -> list[AsyncGenerator[Payload | memoryview, None]]:
        found = []
        if self._store.find(payload_id) is not None:
            found.append(self._from_store(payload_id))
        return found + [self._from_peer(peer, payload_id, end) for peer in self.peers_for(manifest)]

    def peers_for(self, manifest: Manifest) -> list[PeerClient]:
        """Return the holders of a payload, the source of a recent migration, and then the rest."""
        holders = [peer for peer in self._context.peers if manifest.zones >> peer.bit & 1]
        others = [peer for peer in self._context.peers if peer not in holders]
        return [*holders, *self._context.source_peers(manifest.slot), *others]

    async def _from_store(
        self, payload_id: PayloadId
    ) -> AsyncGenerator[Payload | memoryview, None]:
        try:
            place = self._store.find(payload_id)
            if place is not None and place.extent.disk_bytes <= WHOLE_BYTES_MAX:
                payload, data = await self._store.load(payload_id)
                yield payload
                yield memoryview(data)
                return
            yield await self._store.read_header(payload_id)
            async for piece in self._store.read_chunks(payload_id):
                yield piece
        except ChecksumError:
            await self._context.remove_corrupt(payload_id)
            raise

    async def _from_peer(
        self, peer: PeerClient, payload_id: PayloadId, end: float
    ) -> AsyncGenerator[Payload | memoryview, None]:
        verifier: PayloadVerifier | None = None
        left_s = max(end - time.monotonic(), 0.001)
        async with aclosing(peer.fetch(payload_id, left_s)) as pieces:
            async for piece in pieces:
                if isinstance(piece, Payload):
                    verifier = PayloadVerifier(piece)
                elif verifier is not None:
                    await self._store.run_in_thread(partial(verifier.feed, piece))
                    self.remote_bytes += piece.nbytes
                yield piece
        if verifier is not None:
            verifier.finish()

    async def _verified(
        self, source: AsyncGenerator[Payload | memoryview, None], manifest: Manifest, part: int
    ) -> AsyncGenerator[Payload | memoryview, None]:
        """Pass `source` through, buffering a small payload until all of it is verified."""
        held: list[Payload | memoryview] = []
        is_small = False
        async for piece in source:
            if isinstance(piece, Payload):
                await self.check_manifest(piece, manifest, part)
                is_small = piece.size_bytes <= WHOLE_BYTES_MAX
            held.append(piece)
            if not is_small:
                for each in held:
                    yield each
                held.clear()
        for each in held:
            yield each

    async def check_manifest(self, payload: Payload, manifest: Manifest, part: int) -> None:
        """Raise `ChecksumError` unless `payload` is the one that the manifest references."""
        matches = payload.id == (manifest.write_id, part) and payload.parts == manifest.parts
        if manifest.parts == 1:
            matches = matches and payload.digest == manifest.digest
        elif digests := await self._digests(manifest):
            matches = matches and block_digest(digests) == manifest.digest
            matches = matches and payload.digest == digests[part]
        if not matches:
            raise ChecksumError(
                f"payload does not match part {part} of manifest {manifest.write_id.hex()}",
                field="digest",
            )

    async def _digests(self, manifest: Manifest) -> Sequence[bytes]:
        """Return the digests of all parts, or nothing unless all are stored locally."""
        write_id, digests = self._cached_digests  # the parts of a block are usually read together
        if write_id == manifest.write_id:
            return digests
        ids = [PayloadId(manifest.write_id, number) for number in range(manifest.parts)]
        if any(self._store.find(payload_id) is None for payload_id in ids):
            return ()
        heads = await self._store.read_headers(ids)
        digests = [head.digest for head in heads if head is not None]
        if len(digests) < manifest.parts:
            return ()
        self._cached_digests = manifest.write_id, digests
        return digests


class StrongGet:
    """One `Get` call on a strong namespace, after its read barrier.

    `send` passes a frame to gRPC, which has copied the payload when it returns. `end` is a
    monotonic deadline. `staleness_ms` is None for a linearizable read.
    """

    def __init__(
        self,
        context: StrongContext,
        source: PayloadReader,
        entry: NamespaceEntry,
        send: Send,
        end: float,
        *,
        staleness_ms: int | None,
    ) -> None:
        self._context = context
        self._machine = context.group.machine
        self._reader = source
        self._entry = entry
        self._writer = GetWriter(send)
        self._end = end
        self._staleness_ms = staleness_ms or 0

    async def run(self, items: Sequence[cache_pb2.GetItem], owned: Sequence[bool]) -> None:
        """Send every item in order. `owned` says which slots the map assigns to this shard.

        All manifests are looked up before the first await, so the barrier covers them all.

        Raises:
            InvalidArgumentError: a frame range exceeds its part.
            KvorumError: no zone could provide a payload.
        """
        found = [
            self._find(item)
            if self._context.serves_reads(item.block.slot, is_mapped=ours)
            else Miss.STALE_EPOCH
            for item, ours in zip(items, owned, strict=True)
        ]
        for index, (item, manifest) in enumerate(zip(items, found, strict=True)):
            if isinstance(manifest, Miss):
                await self._send_miss(index, manifest)
            else:
                await self._send_item(index, item, manifest)
        await self._writer.flush()

    async def miss(self, items: int, miss: Miss) -> None:
        """Send the same miss for every item."""
        for index in range(items):
            await self._send_miss(index, miss)
        await self._writer.flush()

    def _find(self, item: cache_pb2.GetItem) -> Manifest | Miss:
        manifest = manifest_ops.find(self._machine, self._entry, item.block.key)
        if isinstance(manifest, Miss):
            return manifest
        if item.group not in (0, manifest.version):
            return Miss.INVALIDATED
        return manifest if item.part < manifest.parts else Miss.FINGERPRINT

    async def _send_item(self, index: int, item: cache_pb2.GetItem, manifest: Manifest) -> None:
        sender: _PartSender | None = None
        try:
            async with aclosing(self._reader.read(manifest, item.part, self._end)) as pieces:
                async for piece in pieces:
                    if isinstance(piece, Payload):
                        sender = _PartSender(index, item, piece)
                        sender.header.group = sender.header.version = manifest.version
                        sender.header.staleness_ms = self._staleness_ms
                    elif sender is not None:
                        data = sender.wanted(piece)
                        await self._writer.write(index, sender.header, data, sender.sent)
                        sender.sent += data.nbytes
        except ChecksumError:
            if sender is None or not sender.sent:
                await self._send_miss(index, Miss.CHECKSUM)
            else:
                aborted = cache_pb2.GetChunk(item=index, aborted=miss_value(Miss.CHECKSUM))
                await self._writer.write_empty(aborted)

    async def _send_miss(self, index: int, miss: Miss) -> None:
        header = cache_pb2.ItemHeader(miss=miss_value(miss), staleness_ms=self._staleness_ms)
        await self._writer.write_empty(cache_pb2.GetChunk(item=index, header=header))


class _PartSender:
    """Selects the requested frames from a part's byte stream."""

    def __init__(self, index: int, item: cache_pb2.GetItem, payload: Payload) -> None:
        frames = len(payload.frame_sizes)
        end = item.frame_end or frames
        check_frame_range(index, item, frames)
        self.sent = 0
        self.header = cache_pb2.ItemHeader(
            frame_sizes=payload.frame_sizes[item.frame_begin : end],
            frame_crc32c=payload.frame_crc32c[item.frame_begin : end],
            codec=payload.codec,
        )
        self._begin = sum(payload.frame_sizes[: item.frame_begin])
        self._end = self._begin + sum(self.header.frame_sizes)
        self._seen = 0

    def wanted(self, piece: memoryview) -> memoryview:
        """Return the requested bytes within the part's next chunk."""
        start, self._seen = self._seen, self._seen + piece.nbytes
        return piece[max(self._begin - start, 0) : max(self._end - start, 0)]
