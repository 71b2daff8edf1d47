"""Source: the payload of a manifest, from this node's store, else from a zone that holds it.

No byte counts before it was compared with its checksums. What fits into a few MiB is verified whole
before the first byte is handed out, and another zone is asked where it is damaged. Of what is
larger, each frame is verified before its last byte is handed out, and all is void if one is not.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

from kvorum.consensus.machines.shard.manifests import Manifest
from kvorum.core.errors import ChecksumError, KvorumError, UnavailableError
from kvorum.node.strong.context import StrongContext
from kvorum.node.strong.payload import Payload, PayloadId, block_digest
from kvorum.node.strong.peer_client import PeerClient
from kvorum.node.strong.store.segments import PayloadVerifier

WHOLE_BYTES_MAX: Final = 4 << 20
"""The largest payload that is verified whole before any of it is handed out."""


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
