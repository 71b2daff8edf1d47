"""Source: the payload of a manifest, from this node's store, else from a zone that holds it.

No byte counts before it was compared with its checksums. What fits into a few MiB is verified whole
before the first byte is handed out, and another zone is asked where it is damaged. Of what is
larger, each frame is verified before its last byte is handed out, and all is void if one is not.

StrongGet: sends parts of blocks of a strong namespace as frames.

The client's own checks are the same as on the eventual tier: every layer frame has its checksum.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, TypeAlias

from kvorum.consensus.machines import NamespaceEntry
from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.engine.events import Miss
from kvorum.node.frame_packer import FRAME_HEAD_BYTES, FramePacker
from kvorum.node.service.proto_conversion import miss_value
from kvorum.node.strong import manifest_ops
from kvorum.node.strong.context import StrongContext
from kvorum.node.strong.payload import Payload, PayloadId, block_digest
from kvorum.node.strong.peer_client import PeerClient
from kvorum.node.strong.store.segments import PayloadVerifier
from kvorum.v1 import cache_pb2
from kvorum.v1.frames import Frame

WHOLE_BYTES_MAX: Final = 4 << 20
"""The largest payload that is verified whole before any of it is handed out."""
Send: TypeAlias = "Callable[[Frame[cache_pb2.GetResponse]], Awaitable[None]]"

_NOTHING: Final = memoryview(b"")


class PayloadReader:
    """Reads payloads.

    Attributes:
        remote_bytes: bytes that came from other zones.

    Args:
        ground: what the tier stands on.
        lost: is told of a payload that turned out to be damaged here.
    """

    def __init__(self, ground: StrongContext, lost: Callable[[PayloadId], None]) -> None:
        self.remote_bytes = 0
        self._ground = ground
        self._store = ground.store
        self._lost = lost
        self._known: tuple[bytes, Sequence[bytes]] = b"", ()  # a write id, its parts' digests

    async def read(
        self, manifest: Manifest, part: int, end: float
    ) -> AsyncGenerator[Payload | memoryview, None]:
        """Yield what a part is, then its bytes.

        Args:
            manifest: which block.
            part: which of its parts.
            end: when to stop, in seconds of the monotonic clock.

        Raises:
            ChecksumError: what was yielded is void.
            KvorumError: no zone that holds the payload could hand it out.
        """
        payload_id = PayloadId(manifest.write_id, part)
        error: KvorumError | None = None
        for ways in self._ways(manifest, payload_id, end):
            begun = False
            try:
                async with aclosing(ways), aclosing(self._verified(ways, manifest, part)) as pieces:
                    async for piece in pieces:
                        yield piece
                        begun = True
            except KvorumError as failed:
                if begun:
                    raise
                error = error or failed
            else:
                return
        raise error or UnavailableError("no zone that holds the payload can be asked")

    def _ways(
        self, manifest: Manifest, payload_id: PayloadId, end: float
    ) -> list[AsyncGenerator[Payload | memoryview, None]]:
        found = []
        if self._store.find(payload_id) is not None:
            found.append(self._own(payload_id))
        holders = [peer for peer in self._ground.peers if manifest.zones >> peer.bit & 1]
        others = [peer for peer in self._ground.peers if peer not in holders]
        far = self._ground.former(manifest.slot)  # a slot that came just now has payloads there
        found += [self._from_peer(peer, payload_id, end) for peer in (*holders, *far, *others)]
        return found

    async def _own(self, payload_id: PayloadId) -> AsyncGenerator[Payload | memoryview, None]:
        try:
            place = self._store.find(payload_id)
            if place is not None and place.extent.room_bytes <= WHOLE_BYTES_MAX:
                payload, data = await self._store.load(payload_id)
                yield payload
                yield memoryview(data)
                return
            yield await self._store.head(payload_id)
            async for piece in self._store.pieces(payload_id):
                yield piece
        except ChecksumError:
            if self._store.find(payload_id) is not None:
                await self._store.spoiled(payload_id)
                self._lost(payload_id)
            raise

    async def _from_peer(
        self, peer: PeerClient, payload_id: PayloadId, end: float
    ) -> AsyncGenerator[Payload | memoryview, None]:
        check: PayloadVerifier | None = None
        left_s = max(end - time.monotonic(), 0.001)
        async with aclosing(peer.fetch(payload_id, left_s)) as pieces:
            async for piece in pieces:
                if isinstance(piece, Payload):
                    check = PayloadVerifier(piece)
                elif check is not None:
                    await self._store.work(partial(check.feed, piece))
                    self.remote_bytes += piece.nbytes
                yield piece
        if check is not None:
            check.finish()

    async def _verified(
        self, way: AsyncGenerator[Payload | memoryview, None], manifest: Manifest, part: int
    ) -> AsyncGenerator[Payload | memoryview, None]:
        """Yield what comes; what is small only once all of it was verified."""
        held: list[Payload | memoryview] = []
        is_small = False
        async for piece in way:
            if isinstance(piece, Payload):
                await self._check_named(piece, manifest, part)
                is_small = piece.size_bytes <= WHOLE_BYTES_MAX
            held.append(piece)
            if not is_small:
                for each in held:
                    yield each
                held.clear()
        for each in held:
            yield each

    async def _check_named(self, payload: Payload, manifest: Manifest, part: int) -> None:
        """Check that a payload is the one that a manifest names.

        Raises:
            ChecksumError: it is another one.
        """
        is_it = payload.id == (manifest.write_id, part) and payload.parts == manifest.parts
        if manifest.parts == 1:
            is_it = is_it and payload.digest == manifest.digest
        elif digests := await self._digests(manifest):
            is_it = is_it and block_digest(digests) == manifest.digest
            is_it = is_it and payload.digest == digests[part]
        if not is_it:
            raise ChecksumError("the payload is not the one of the manifest", field="digest")

    async def _digests(self, manifest: Manifest) -> Sequence[bytes]:
        """Return the digests of all parts, if all of them are here; else nothing."""
        write_id, digests = self._known  # whoever reads one part mostly reads the others, too
        if write_id == manifest.write_id:
            return digests
        ids = [PayloadId(manifest.write_id, number) for number in range(manifest.parts)]
        if any(self._store.find(payload_id) is None for payload_id in ids):
            return ()
        heads = await self._store.heads(ids)
        digests = [head.digest for head in heads if head is not None]
        if len(digests) < manifest.parts:
            return ()
        self._known = manifest.write_id, digests
        return digests


class StrongGet:
    """One `Get`, behind its read barrier.

    Args:
        ground: what the tier stands on.
        source: reads payloads.
        entry: the namespace.
        send: hands a frame to gRPC, which has copied the bytes when it returns.
        end: when the call ends, in seconds of the monotonic clock.
        staleness_ms: how old what is read may be; None if it is not.
    """

    def __init__(
        self,
        ground: StrongContext,
        source: PayloadReader,
        entry: NamespaceEntry,
        send: Send,
        end: float,
        *,
        staleness_ms: int | None,
    ) -> None:
        self._ground = ground
        self._machine = ground.group.machine
        self._source = source
        self._entry = entry
        self._send = send
        self._end = end
        self._staleness_ms = staleness_ms
        self._frame = FramePacker(cache_pb2.GetResponse())

    async def run(self, items: Sequence[cache_pb2.GetItem], owned: Sequence[bool]) -> None:
        """Send every item, in order; `owned` says which slots are this shard's by the map.

        All manifests are looked at before the first byte leaves, in one go behind the barrier.

        Raises:
            InvalidArgumentError: a range of layers that the part does not have.
            KvorumError: no zone could hand a payload out.
        """
        found = [
            self._find(item)
            if self._ground.reads(item.block.slot, is_mapped=ours)
            else Miss.STALE_EPOCH
            for item, ours in zip(items, owned, strict=True)
        ]
        for index, (item, manifest) in enumerate(zip(items, found, strict=True)):
            if isinstance(manifest, Miss):
                await self._send_miss(index, manifest)
            else:
                await self._send_item(index, item, manifest)
        await self._flush()

    async def miss(self, items: int, miss: Miss) -> None:
        """Send the same miss for every item."""
        for index in range(items):
            await self._send_miss(index, miss)
        await self._flush()

    def _find(self, item: cache_pb2.GetItem) -> Manifest | Miss:
        manifest = manifest_ops.find(self._machine, self._entry, item.block.key)
        if isinstance(manifest, Miss):
            return manifest
        if item.group not in (0, manifest.version):
            return Miss.INVALIDATED
        return manifest if item.part < manifest.parts else Miss.FINGERPRINT

    async def _send_item(self, index: int, item: cache_pb2.GetItem, manifest: Manifest) -> None:
        sending: _PartSender | None = None
        try:
            async with aclosing(self._source.read(manifest, item.part, self._end)) as pieces:
                async for piece in pieces:
                    if isinstance(piece, Payload):
                        sending = _PartSender(index, item, piece)
                    elif sending is not None:
                        await self._send_piece(index, sending, manifest, piece)
        except ChecksumError:
            if sending is None or not sending.sent:
                await self._send_miss(index, Miss.CHECKSUM)
            else:
                frame = await self._open_frame()
                frame.head.chunks.add(item=index, aborted=miss_value(Miss.CHECKSUM))
                frame.add(_NOTHING)

    async def _send_piece(
        self, index: int, sending: _PartSender, manifest: Manifest, piece: memoryview
    ) -> None:
        data = sending.wanted(piece)
        while data.nbytes:
            frame = await self._open_frame()
            run = data[: frame.room]
            chunk = frame.head.chunks.add(item=index, offset=sending.sent, length=run.nbytes)
            frame.add(run)
            if not sending.sent:
                header = chunk.header
                header.frame_sizes.extend(sending.frame_sizes)
                header.frame_crc32c.extend(sending.frame_crc32c)
                header.codec = sending.codec
                header.group = header.version = manifest.version
                header.staleness_ms = self._staleness_ms or 0
                frame.add(_NOTHING, FRAME_HEAD_BYTES * len(sending.frame_sizes))
            sending.sent += run.nbytes
            data = data[run.nbytes :]

    async def _send_miss(self, index: int, miss: Miss) -> None:
        frame = await self._open_frame()
        header = frame.head.chunks.add(item=index).header
        header.miss = miss_value(miss)
        header.staleness_ms = self._staleness_ms or 0
        frame.add(_NOTHING)

    async def _open_frame(self) -> FramePacker[cache_pb2.GetResponse]:
        if self._frame.full:
            await self._flush()
        return self._frame

    async def _flush(self) -> None:
        frame, self._frame = self._frame, FramePacker(cache_pb2.GetResponse())
        if not frame.empty:
            await self._send(frame.frame())


class _PartSender:
    """The frames of a part that were asked for, as its bytes pass by.

    Attributes:
        sent: bytes that were sent.
    """

    def __init__(self, index: int, item: cache_pb2.GetItem, payload: Payload) -> None:
        frames = len(payload.frame_sizes)
        end = item.frame_end or frames
        for name in ("frame_begin", "frame_end"):
            if getattr(item, name) > frames - (name == "frame_begin"):
                raise InvalidArgumentError(
                    f"{name} is {getattr(item, name)}",
                    field=f"items[{index}].{name}",
                    limit=f"the part has {frames} frames",
                )
        self.sent = 0
        self.codec = payload.codec
        self.frame_sizes = payload.frame_sizes[item.frame_begin : end]
        self.frame_crc32c = payload.frame_crc32c[item.frame_begin : end]
        self._begin = sum(payload.frame_sizes[: item.frame_begin])
        self._end = self._begin + sum(self.frame_sizes)
        self._seen = 0

    def wanted(self, piece: memoryview) -> memoryview:
        """Return what was asked for of the next bytes of the part."""
        start, self._seen = self._seen, self._seen + piece.nbytes
        return piece[max(self._begin - start, 0) : max(self._end - start, 0)]
