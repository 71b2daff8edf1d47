"""Streams incoming payloads to the local store and to the other zones in parallel.

Each zone has its own short queue. A slow zone is waited for while the quorum needs it. Otherwise it
is dropped after `LAG_S` and fetches the payload later.

The payload of a bulk PUT does not pass through this process. The data process writes it to the
local files, from which the other zones pull it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import grpc.aio

from kvorum.core.errors import (
    ArenaFullError,
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    UnavailableError,
)
from kvorum.node.control.cluster.peer_calls import BULK, PeerCall
from kvorum.node.member.strong.context import StrongContext
from kvorum.node.member.strong.payload import Payload
from kvorum.node.member.strong.peer_client import PeerClient
from kvorum.node.member.strong.store.payload_store import CopiedPayloads, IncomingPayload
from kvorum.node.member.strong.store.segments import PayloadVerifier
from kvorum.node.runtime.process import ignore_exception
from kvorum.v1 import strong_pb2
from kvorum.v1.frames import Frame
from kvorum.v1.status import from_detail

QUEUE_FRAMES: Final = 1
"""Queued messages per zone, each of at most 1 MiB."""
INLINE_BYTES: Final = 64 << 10
"""Up to this size, verifying inline is faster than passing the chunk to a thread."""
LAG_S: Final = 0.5
"""How long a zone outside the quorum may delay the others."""


class PayloadChunk(NamedTuple):
    """A chunk of the payload with index `item`."""

    item: int
    offset: int
    data: memoryview


_Message: TypeAlias = "Frame[strong_pb2.StageRequest]"
_Messages: TypeAlias = "AsyncGenerator[_Message, None]"


class _OnDisk(NamedTuple):
    """Written payloads: the message that lets a peer pull them, and those that carry them."""

    locations: _Message
    stream: Callable[[], _Messages]
    size_bytes: int


class _Whole(NamedTuple):
    """The only message of a staging."""

    message: _Message


_Input: TypeAlias = "_Message | _Whole | _OnDisk | None"


class _Remote:
    """Stages payloads on one peer.

    Attributes:
        results: by payload index, None if durable or else the error; absent while pending.
        task: finishes when the call does.
    """

    def __init__(self, peer: PeerClient, payloads: int, deadline_s: float) -> None:
        self.peer = peer
        self.results: dict[int, KvorumError | None] = {}
        self._payloads = payloads
        self._deadline_s = deadline_s
        self._queue: asyncio.Queue[_Input] = asyncio.Queue(QUEUE_FRAMES)
        self.task = asyncio.ensure_future(self._run())

    async def push(self, message: _Message | None) -> None:
        """Queue a message; None ends the call. Returns immediately if the call has finished."""
        if self.task.done() or self.try_push(message):
            return
        waiting = asyncio.ensure_future(self._queue.put(message))
        try:
            await asyncio.wait((waiting, self.task), return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()

    def try_push(self, message: _Input) -> bool:
        """Queue a message without waiting; return whether there was room."""
        if self._queue.full():
            return False
        self._queue.put_nowait(message)
        return True

    async def _run(self) -> None:
        try:
            async with asyncio.timeout(self._deadline_s):
                first = await self._queue.get()
                if isinstance(first, _OnDisk):
                    await self._stage_from_disk(first)
                elif isinstance(first, _Whole):
                    await self._stage_whole(first.message)
                else:
                    await self._stage(self._queued(first))
        except (KvorumError, TimeoutError) as error:
            failure = (
                error if isinstance(error, KvorumError) else _timeout_error(self.peer.member.name)
            )
            for index in range(self._payloads):
                self.results.setdefault(index, failure)

    async def _queued(self, message: _Input) -> _Messages:
        while isinstance(message, Frame):
            yield message
            message = await self._queue.get()

    async def _stage_whole(self, message: _Message) -> None:
        response = await self.peer.stage_in_batch(message, self._deadline_s)
        if response is None:
            await self._stage(_only(message))
        else:
            self._take_results(response)

    async def _stage_from_disk(self, written: _OnDisk) -> None:
        if self.peer.pulls:
            await self._stage(_only(written.locations))
            if not any(self.results.values()):
                self.peer.traffic[BULK] += written.size_bytes
                return
        await self._stage(written.stream())

    async def _stage(self, messages: _Messages) -> None:
        call, is_over = self.peer.stage(), False
        try:
            async with aclosing(messages):
                is_over = await self._exchange(call, messages)
        finally:
            if is_over:
                self.peer.release(call)
            else:
                call.cancel()

    async def _exchange(self, call: PeerCall, messages: _Messages) -> bool:
        """Stage the payloads and return whether the stream can be reused."""
        pending_response = asyncio.ensure_future(call.read())
        pending_response.add_done_callback(
            ignore_exception
        )  # gRPC raises the call's error even if cancelled
        try:
            with self.peer.call_errors():
                ends = await self._send(call, messages, pending_response)
                response: Any = await pending_response
        finally:
            pending_response.cancel()
        self._take_results(strong_pb2.StageResponse() if response is grpc.aio.EOF else response)
        return ends == self._payloads and not any(self.results.values())

    def _take_results(self, response: strong_pb2.StageResponse) -> None:
        name = self.peer.member.name
        if len(response.results) != self._payloads:
            raise UnavailableError(
                f"invalid stage response from {name}: expected {self._payloads} results",
                field="results",
            )
        if response.answerer.node != name:  # its copy must not count for this peer's zone
            raise UnavailableError(
                f"{response.answerer.node} responded at the address of {name}", field="address"
            )
        self.peer.pulls = response.pulls
        for index, result in enumerate(response.results):
            self.results[index] = None if result.durable else _rejection(name, result)

    async def _send(
        self, call: PeerCall, messages: _Messages, pending_response: asyncio.Future[Any]
    ) -> int:
        """Send until the messages end or a response arrives; return the completed payloads."""
        ends = 0
        try:
            async for message in messages:
                if pending_response.done():
                    break
                total = ends + len(message.head.ends) + len(message.head.open.locations)
                await call.write(message, last=total == self._payloads)
                ends = total
            if ends < self._payloads:  # the peer is still expecting payload
                await call.done_writing()
        except (asyncio.InvalidStateError, grpc.aio.AioRpcError, grpc.aio.InternalError):
            pass  # the pending read reports the error
        return ends


async def _only(message: _Message) -> _Messages:
    yield message


def _timeout_error(name: str) -> KvorumError:
    return DeadlineError(f"staging the payload on {name} timed out", field="payload")


def _rejection(name: str, result: strong_pb2.StageResult) -> KvorumError:
    if result.HasField("error"):
        return from_detail(result.error)
    return UnavailableError(f"{name} rejected the payload without a reason", field="results")


class _Item:
    """The local staging state of one payload."""

    def __init__(self, payload: Payload) -> None:
        self.payload = payload
        self.verifier = PayloadVerifier(payload)
        self.written = 0
        self.incoming: IncomingPayload | None = None
        self.local: asyncio.Future[KvorumError | None] = asyncio.get_running_loop().create_future()
        self.digest = b""


class Fanout:
    """Stages payloads on this node and its peers before the monotonic deadline `end`.

    Attributes:
        digests: SHA-256 of each complete payload, by index.
    """

    def __init__(self, context: StrongContext, payloads: Sequence[Payload], end: float) -> None:
        self.digests: dict[int, bytes] = {}
        self._context = context
        self._store = context.store
        self._needed = context.zones_min
        self._items = [_Item(payload) for payload in payloads]
        self._end = end
        left_s = max(end - time.monotonic(), 0.001)
        peers = context.peers if payloads else ()
        self._remotes = [_Remote(peer, len(payloads), left_s) for peer in peers]
        self._finishing: set[asyncio.Task[None]] = set()
        self._ends: list[strong_pb2.StageEnd] = []
        self._is_open = self._is_sent = False

    async def write(self, chunks: Sequence[PayloadChunk]) -> dict[int, KvorumError]:
        """Stage up to 1 MiB of chunks, which must not be modified afterwards.

        Returns:
            The errors of payloads that failed verification, by index.

        Raises:
            DeadlineError: too few zones accepted the chunks in time.
        """
        head = strong_pb2.StageRequest()
        for chunk in chunks:
            head.chunks.add(item=chunk.item, offset=chunk.offset, length=chunk.data.nbytes)
        pieces = [chunk.data for chunk in chunks]
        if self._is_last(chunks):  # send the digests in the same message
            bad = await self._write_all(chunks)
            head.ends.extend(self._ends)
            self._ends.clear()
            is_whole = not self._is_open and len(head.ends) == len(self._items)
            message = self._message(head, pieces)
            if message is not None and is_whole:
                self._send_all(_Whole(message))
            else:
                await self._push(message)
            return bad
        pushing = asyncio.ensure_future(self._push(self._message(head, pieces)))
        try:
            bad = await self._write_all(chunks)
            await pushing
        finally:
            pushing.cancel()
        return bad

    async def receive(self, number: int, starts: Sequence[int]) -> None:
        """Instead of `write`, stage the payloads at `starts` of a `ForwardedPut`.

        Raises:
            KvorumError: this node could not write them, and no zone has any.
        """
        payloads = [item.payload for item in self._items]
        copied = await self._store.copy_in(number, payloads, [(0, start) for start in starts])
        self.digests.update(enumerate([payload.digest for payload in copied.payloads]))
        self._finishing.add(asyncio.ensure_future(self._await_sync(copied)))
        if not self._remotes:
            return
        head = strong_pb2.StageRequest()
        self._declare(head, copied.payloads)
        for segment, offset, _ in copied.ranges:
            head.open.locations.add(segment=segment, offset=offset)
        size = sum([one.size for one in copied.ranges])
        self._send_all(_OnDisk(Frame(head), partial(self._read_back, copied), size))

    def _send_all(self, staging: _Whole | _OnDisk) -> None:
        """Give every zone its whole input. The queues are still empty."""
        self._is_sent = True
        for remote in self._remotes:
            remote.try_push(staging)

    async def _await_sync(self, copied: CopiedPayloads) -> None:
        for item, error in zip(self._items, await copied.durable, strict=True):
            item.local.set_result(error)

    async def _read_back(self, copied: CopiedPayloads) -> _Messages:
        """Yield the messages for a peer that cannot pull."""
        await asyncio.wait((copied.durable,))
        head = strong_pb2.StageRequest()
        self._declare(head, [item.payload for item in self._items])
        for index, payload in enumerate(copied.payloads):
            offset = 0
            async for data in self._store.read_chunks(payload.id):
                head.chunks.add(item=index, offset=offset, length=data.nbytes)
                yield Frame(head, pieces=[data])
                head, offset = strong_pb2.StageRequest(), offset + data.nbytes
            head.ends.add(item=index, digest=payload.digest)
        yield Frame(head)

    def _message(
        self, head: strong_pb2.StageRequest, pieces: Sequence[memoryview] = ()
    ) -> _Message | None:
        """Return a message for all zones. The first one also declares the payloads."""
        if not self._remotes:
            return None
        if not self._is_open:
            self._is_open = True
            self._declare(head, [item.payload for item in self._items])
        return Frame(head, pieces=pieces)

    def _declare(self, head: strong_pb2.StageRequest, payloads: Iterable[Payload]) -> None:
        head.open.context.CopyFrom(self._remotes[0].peer.request_context)
        head.open.sender = self._context.members[self._context.own].name
        head.open.payloads.extend(payload.to_message() for payload in payloads)

    def _is_last(self, chunks: Sequence[PayloadChunk]) -> bool:
        """Whether these chunks complete all payloads."""
        missing = sum(item.payload.size_bytes - item.written for item in self._items)
        return sum(chunk.data.nbytes for chunk in chunks) >= missing

    async def _write_all(self, chunks: Sequence[PayloadChunk]) -> dict[int, KvorumError]:
        bad: dict[int, KvorumError] = {}
        for chunk in chunks:
            if chunk.item not in bad:
                try:
                    await self._write(chunk)
                except KvorumError as error:
                    bad[chunk.item] = error
        return bad

    async def _write(self, chunk: PayloadChunk) -> None:
        """Verify a chunk and write it to the local store.

        Raises:
            InvalidArgumentError: it is out of order.
            ChecksumError: verification failed.
        """
        item, data = self._items[chunk.item], chunk.data
        size = item.payload.size_bytes
        if chunk.offset != item.written or chunk.offset + data.nbytes > size:
            raise InvalidArgumentError(
                f"invalid chunk of {data.nbytes} bytes at offset {chunk.offset}: received "
                f"{item.written} of {size} so far",
                field="chunks.offset",
                hint="send chunks in order, without gaps and within the declared size",
            )
        item.written += data.nbytes
        self._open(item)
        if self._store.failure is not None:  # it would reject the chunk without verifying it
            self._abort_local(item, self._store.failure)
        try:
            if item.incoming is None or item.local.done():
                await self._store.run_in_thread(lambda: item.verifier.feed(data))
            else:
                feed, inline = partial(item.verifier.feed, data), data.nbytes <= INLINE_BYTES
                await self._store.write(item.incoming, data, feed, inline=inline)
        except (ArenaFullError, UnavailableError) as error:
            self._abort_local(item, error)  # other zones may still accept it
        except KvorumError as error:
            self._abort_local(item, error)
            raise
        if item.written == size:
            self._complete(chunk.item, item)

    def _open(self, item: _Item) -> None:
        if item.incoming is None and not item.local.done():
            try:
                item.incoming = self._store.begin(item.payload)
            except (ArenaFullError, UnavailableError) as error:
                item.local.set_result(error)

    def _complete(self, index: int, item: _Item) -> None:
        digest = item.digest = self.digests[index] = item.verifier.finish()
        self._ends.append(strong_pb2.StageEnd(item=index, digest=digest))
        task = asyncio.ensure_future(self._finish(item))
        self._finishing.add(task)
        task.add_done_callback(self._finishing.discard)

    def _abort_local(self, item: _Item, error: KvorumError) -> None:
        if item.incoming is not None:
            self._store.abort(item.incoming)
        if not item.local.done():
            item.local.set_result(error)

    async def _finish(self, item: _Item) -> None:
        if item.local.done() or item.incoming is None:
            return
        try:
            await self._store.finish(item.incoming, item.digest)
        except KvorumError as error:
            self._abort_local(item, error)
        else:
            item.local.set_result(None)

    async def _push(self, message: _Message | None) -> None:
        """Queue a message for every zone, waiting for slow ones only if the quorum needs them."""
        if self._is_sent:
            return
        full = [r for r in self._remotes if not (r.task.done() or r.try_push(message))]
        pushes = {asyncio.ensure_future(r.push(message)): r for r in full}
        if not pushes:
            return
        _, slow = await asyncio.wait(pushes, timeout=LAG_S)
        while slow:
            spare = len(self._remotes) - len(slow) + 1 >= self._needed
            left_s = self._end - time.monotonic()
            if spare or left_s <= 0:
                for task in slow:
                    task.cancel()
                    pushes[task].task.cancel()
                if not spare:
                    raise DeadlineError(
                        "too few zones accepted the payload in time", field="payload"
                    )
                return
            _, slow = await asyncio.wait(slow, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    async def wait_quorum(self) -> None:
        """End the input and wait until a quorum has every payload, or can no longer get it."""
        if self._ends:
            await self._push(self._message(strong_pb2.StageRequest(ends=self._ends)))
            self._ends.clear()
        await self._push(None)
        waited: set[asyncio.Future[Any]] = {r.task for r in self._remotes} | set(self._finishing)
        while not self._has_quorum():
            waited = {future for future in waited if not future.done()}
            left_s = self._end - time.monotonic()
            if not waited or left_s <= 0:
                return
            await asyncio.wait(waited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    def _has_quorum(self) -> bool:
        return all(
            self.zones(index).bit_count() >= self._needed or index not in self.digests
            for index in range(len(self._items))
        )

    def zones(self, index: int) -> int:
        """Return the bits of the zones in which a payload is durable."""
        bits, local = 0, self._items[index].local
        if local.done() and not local.cancelled() and local.result() is None:
            bits |= self._context.own_bit
        for remote in self._remotes:
            if index in remote.results and remote.results[index] is None:
                bits |= 1 << remote.peer.bit
        return bits

    def error(self, index: int) -> KvorumError:
        """Return the reason why a payload missed its quorum."""
        local = self._items[index].local
        found = [local.result()] if local.done() and not local.cancelled() else []
        found += [remote.results.get(index) for remote in self._remotes]
        failure = next((error for error in found if error is not None), None)
        return failure or DeadlineError(
            "the payload did not become durable in enough zones in time", field="payload"
        )

    @property
    def is_settled(self) -> bool:
        """Whether every zone has its result."""
        return all(task.done() for task in (*self._finishing, *[r.task for r in self._remotes]))

    async def wait_all(self, wait_s: float = float("inf")) -> None:
        """Wait for the result from every zone, up to `wait_s` or the deadline."""
        waited = [*(r.task for r in self._remotes), *self._finishing]
        pending = [future for future in waited if not future.done()]
        left_s = max(min(self._end - time.monotonic(), wait_s), 0)
        if pending:
            await asyncio.wait(pending, timeout=left_s)

    def close(self) -> None:
        """Cancel the remote calls and abort incomplete local writes."""
        for remote in self._remotes:
            remote.task.cancel()
        for item in self._items:
            if item.incoming is not None and not item.incoming.is_closed:
                self._store.abort(item.incoming)
