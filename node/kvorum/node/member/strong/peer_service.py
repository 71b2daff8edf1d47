"""`StrongService`: receives payloads from other members and serves payloads to them."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from kvorum.consensus.machines.shard.manifests import DIGEST_BYTES, WRITE_ID_BYTES
from kvorum.core import limits
from kvorum.core.errors import ChecksumError, InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.validation import check_count, check_range
from kvorum.node.control.rpc.interceptor import ConcurrencyLimit, Context
from kvorum.node.control.rpc.proto_conversion import check_payload, not_opened
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.strong.garbage_collection import PayloadCollector
from kvorum.node.member.strong.payload import Payload, PayloadId, head_bytes
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.store.payload_store import IncomingPayload, PayloadStore
from kvorum.node.member.strong.store.segments import PayloadVerifier
from kvorum.v1 import status, strong_pb2, strong_pb2_grpc
from kvorum.v1.batching import CALL_SHARE, PAYLOAD_BYTES_MAX
from kvorum.v1.frames import Frame

STAGES_MAX: Final = 64
"""Concurrent stagings; each uses up to 3 MB of memory, and a small one counts as a fraction."""
FETCHES_MAX: Final = 32
"""Concurrent fetches; each uses up to 3 MB of memory."""
SILENCE_S_MAX: Final = 10.0
"""Timeout between the messages of one staging."""
IDLE_S_MAX: Final = 60.0
"""Timeout for an idle stream. The client stops using it earlier."""


class StrongService(strong_pb2_grpc.StrongServiceServicer):
    """Handlers of `StrongService`. `store` raises `UnavailableError` until the store is open.

    `peers` returns the other members of the shard, and `collector` this node's.
    """

    def __init__(
        self,
        node: ServiceContext,
        store: Callable[[], PayloadStore],
        peers: Callable[[], Sequence[PeerClient]] = tuple,
        collector: Callable[[], PayloadCollector] | None = None,
    ) -> None:
        self._collector = collector
        self._peers = peers
        self._node = node
        self._open_store = store
        self._stages = ConcurrencyLimit("strong stages", STAGES_MAX)
        self._fetches = ConcurrencyLimit("strong fetches", FETCHES_MAX)
        self._idle: set[asyncio.Timeout] = set()
        self._ended = False

    def end(self) -> None:
        """Close the idle stage streams."""
        self._ended = True
        for waiting in self._idle:
            waiting.reschedule(0)

    async def Stage(  # type: ignore[override]  # frames, not messages
        self, requests: AsyncIterator[Frame[strong_pb2.StageRequest]], context: Context
    ) -> None:
        """Serve a sequence of stagings on one stream."""
        while (first := await self._first(requests)) is not None:
            response = await self.stage(first, requests, context)
            await context.write(response)
            if not all(result.durable for result in response.results):
                # Leftover messages cannot be distinguished from the next staging, so drain the
                # stream. The client must close it: gRPC may drop the response if we do.
                while await _next(requests) is not None:
                    pass
                return

    async def _first(
        self, requests: AsyncIterator[Frame[strong_pb2.StageRequest]]
    ) -> Frame[strong_pb2.StageRequest] | None:
        """Return the first message of the next staging, or None if the stream is over."""
        waiting = asyncio.timeout(0 if self._ended else IDLE_S_MAX)
        try:
            async with waiting:
                self._idle.add(waiting)
                return await anext(requests, None)
        except TimeoutError:
            return None
        finally:
            self._idle.discard(waiting)

    async def stage(
        self,
        first: Frame[strong_pb2.StageRequest],
        requests: AsyncIterator[Frame[strong_pb2.StageRequest]],
        context: Context,
    ) -> strong_pb2.StageResponse:
        """Receive one staging and return each payload's result.

        Raises:
            KvorumError: it is malformed, or the caller is not a member.
        """
        is_whole = len(first.head.ends) == len(first.head.open.payloads)
        is_small = is_whole and first.payload.nbytes <= PAYLOAD_BYTES_MAX
        with self._stages.enter(CALL_SHARE if is_small else 1):
            if not first.head.HasField("open"):
                raise not_opened("a staging")
            opening = first.head.open
            self._node.authorizer.peer(opening.context, context)
            check_count(opening.payloads, limits.BATCH_ITEMS_MAX, "open.payloads")
            payloads = [
                Payload.from_message(message, f"open.payloads[{index}]")
                for index, message in enumerate(opening.payloads)
            ]
            sender = next((p for p in self._peers() if p.member.name == opening.sender), None)
            if opening.locations:
                results = await self._pull(sender, payloads, opening.locations)
            else:
                results = await _StageReceiver(self._open_store(), payloads).run(first, requests)
        return strong_pb2.StageResponse(
            pulls=sender is not None and sender.pull_source() is not None,
            answerer=self._node.lifecycle.answerer(),
            results=[
                strong_pb2.StageResult(durable=True)
                if error is None
                else strong_pb2.StageResult(error=status.to_detail(error))
                for error in results
            ],
        )

    async def _pull(
        self,
        sender: PeerClient | None,
        payloads: Sequence[Payload],
        locations: Sequence[strong_pb2.PayloadLocation],
    ) -> list[KvorumError | None]:
        if sender is None or len(locations) != len(payloads) or not all(p.digest for p in payloads):
            raise InvalidArgumentError(
                "expected a member of this shard, and a location and digest for each payload",
                field="open.locations",
            )
        return await sender.pull(self._open_store(), payloads, locations, hashed=False)

    async def Discard(
        self, request: strong_pb2.DiscardRequest, context: Context
    ) -> strong_pb2.DiscardResponse:
        """Remove the payloads of refused writes."""
        self._node.authorizer.peer(request.context, context)
        check_count(request.write_ids, limits.BATCH_ITEMS_MAX, "write_ids")
        ids = list(map(_payload_id, request.write_ids, request.parts))
        if self._collector is not None:
            await self._collector().discard(ids)
        return strong_pb2.DiscardResponse()

    async def Fetch(  # type: ignore[override]  # frames, not messages
        self, request: strong_pb2.FetchRequest, context: Context
    ) -> None:
        """Stream one payload. A corrupt copy is removed and reported to the caller."""
        with self._fetches.enter():
            self._node.authorizer.peer(request.context, context)
            payload_id = _payload_id(request.write_id, request.part)
            store = self._open_store()
            if (entry := store.find(payload_id)) is None:
                raise ChecksumError("payload not found", field="write_id")
            try:
                head = await store.read_header(payload_id)
                frame = Frame(strong_pb2.FetchResponse(head=head.to_message()))
                if request.locate:
                    frame.head.location.segment = entry.extent.segment
                    frame.head.location.offset = entry.extent.offset + head_bytes(head)
                await context.write(frame)
                if request.locate:
                    return
                async for piece in store.read_chunks(payload_id):
                    await context.write(Frame(strong_pb2.FetchResponse(), pieces=[piece]))
            except ChecksumError:
                if store.find(payload_id) is not None:
                    await store.remove_corrupt(payload_id)
                raise


class _StageReceiver:
    """Writes the payloads of one staging to the store as they arrive."""

    def __init__(self, store: PayloadStore, payloads: Sequence[Payload]) -> None:
        self._store = store
        self._payloads = payloads
        self._incoming: dict[int, tuple[IncomingPayload, PayloadVerifier]] = {}
        self._results: dict[int, KvorumError | None] = {}
        self._finishing: dict[int, asyncio.Task[object]] = {}

    @property
    def is_complete(self) -> bool:
        """Whether every payload has been completed or rejected."""
        return len(self._finishing.keys() | self._results.keys()) == len(self._payloads)

    async def run(
        self,
        frame: Frame[strong_pb2.StageRequest] | None,
        requests: AsyncIterator[Frame[strong_pb2.StageRequest]],
    ) -> list[KvorumError | None]:
        """Process the first message and those after it; see `results_when_durable`."""
        try:
            while frame is not None:
                await self.receive(frame)
                frame = None if self.is_complete else await _next(requests)
            return await self.results_when_durable()
        finally:
            self.close()

    async def receive(self, frame: Frame[strong_pb2.StageRequest]) -> None:
        """Process one message.

        Raises:
            InvalidArgumentError: it is malformed.
            TooLargeError: it has more than 1 MiB of payload.
        """
        check_payload(frame.payload.nbytes, [chunk.length for chunk in frame.head.chunks])
        last = len(self._payloads) - 1
        start = 0
        for chunk in frame.head.chunks:
            check_range(chunk.item, 0, last, "chunks.item")
            data = frame.payload[start : start + chunk.length]
            start += chunk.length
            if chunk.item not in self._results:
                try:
                    await self._write(chunk.item, chunk.offset, data)
                except KvorumError as error:
                    self._reject(chunk.item, error)
        for end in frame.head.ends:
            check_range(end.item, 0, last, "ends.item")
            check_range(len(end.digest), DIGEST_BYTES, DIGEST_BYTES, "ends.digest")
            self._end(end.item, end.digest)

    async def _write(self, index: int, offset: int, data: memoryview) -> None:
        if index not in self._incoming:
            payload = self._payloads[index]
            self._incoming[index] = (
                self._store.begin(payload),
                PayloadVerifier(payload, hashed=False),
            )
        incoming, verifier = self._incoming[index]
        if offset != incoming.written:
            raise InvalidArgumentError(
                f"chunk out of order: expected offset {incoming.written}, got {offset}",
                field="chunks.offset",
                hint="send chunks in order and without gaps",
            )
        await self._store.write(incoming, data, lambda: verifier.feed(data), inline=True)

    def _end(self, index: int, digest: bytes) -> None:
        if index in self._incoming and index not in self._results:
            finish = self._store.finish(self._incoming[index][0], digest)
            self._finishing.setdefault(index, asyncio.ensure_future(finish))

    def _reject(self, index: int, error: KvorumError) -> None:
        self._results[index] = error
        if index in self._incoming:
            self._store.abort(self._incoming[index][0])

    async def results_when_durable(self) -> list[KvorumError | None]:
        """Wait for the syncs and return each payload's error, or None if it is durable."""
        for index, task in self._finishing.items():
            try:
                await task
            except KvorumError as error:
                self._reject(index, error)
            else:
                self._results[index] = None
        incomplete = UnavailableError("the payload is incomplete", field="chunks")
        return [self._results.get(index, incomplete) for index in range(len(self._payloads))]

    def close(self) -> None:
        """Abort the payloads that are not being committed."""
        for index, (incoming, _) in self._incoming.items():
            if index not in self._finishing:
                self._store.abort(incoming)


def _payload_id(write_id: bytes, part: int) -> PayloadId:
    check_range(len(write_id), WRITE_ID_BYTES, WRITE_ID_BYTES, "write_id")
    check_range(part, 0, limits.PARTS_MAX - 1, "part")
    return PayloadId(write_id, part)


async def _next(
    requests: AsyncIterator[Frame[strong_pb2.StageRequest]],
) -> Frame[strong_pb2.StageRequest] | None:
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            return await anext(requests, None)
    except TimeoutError as error:
        raise UnavailableError(
            f"no stage message received for {SILENCE_S_MAX:g} s",
            field="chunks",
            limit=f"{SILENCE_S_MAX:g} s",
        ) from error
