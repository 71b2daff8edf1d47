"""Fanout: payloads on their way into several zones at once, as their bytes arrive.

Each zone takes the bytes from a short queue of its own. One that is slow is waited for as long as
it is needed for a quorum; beyond that it is given up after a moment, and fetches later.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import grpc.aio

from kvorum.core.errors import (
    ArenaFullError,
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    UnavailableError,
)
from kvorum.node.runtime import looked_at
from kvorum.node.strong.context import StrongContext
from kvorum.node.strong.payload import Payload
from kvorum.node.strong.peer_client import PeerClient, Staging, closed
from kvorum.node.strong.store.payload_store import IncomingPayload
from kvorum.node.strong.store.segments import PayloadVerifier
from kvorum.v1 import strong_pb2
from kvorum.v1.frames import Frame, encode
from kvorum.v1.status import from_detail, from_rpc_error

QUEUE_FRAMES: Final = 1
"""Messages of at most 1 MiB that wait for one zone."""
BRIEF_BYTES: Final = 64 << 10
"""Bytes that are checked sooner than another thread has begun to."""
LAG_S: Final = 0.5
"""Seconds for which a zone that is not needed for a quorum may hold the others up."""


class PayloadChunk(NamedTuple):
    """Bytes of one payload: its index, their offset, and they themselves."""

    item: int
    offset: int
    data: memoryview


class _Message(NamedTuple):
    """What is sent to every zone alike: the wire bytes, and how many payloads end with them."""

    wire: bytes
    ends: int


class _Remote:
    """One staging at a peer.

    Attributes:
        results: what became of each payload; None while that is open.
        over: ends with the call.
    """

    def __init__(self, peer: PeerClient, payloads: int, deadline_s: float) -> None:
        self.peer = peer
        self.results: dict[int, KvorumError | None] = {}
        self._payloads = payloads
        self._deadline_s = deadline_s
        self._queue: asyncio.Queue[_Message | None] = asyncio.Queue(QUEUE_FRAMES)
        self.over = asyncio.ensure_future(self._run())

    async def push(self, message: _Message | None) -> None:
        """Queue a message; None ends the call. A call that is over takes everything at once."""
        if self.over.done() or self.try_push(message):
            return
        waiting = asyncio.ensure_future(self._queue.put(message))
        try:
            await asyncio.wait((waiting, self.over), return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()

    def try_push(self, message: _Message | None) -> bool:
        """Queue a message if there is room at once; return whether there was."""
        if self._queue.full():
            return False
        self._queue.put_nowait(message)
        return True

    async def _run(self) -> None:
        call, is_over = self.peer.stage(), False
        try:
            async with asyncio.timeout(self._deadline_s):
                is_over = await self._talk(call)
        except (KvorumError, TimeoutError) as error:
            told = error if isinstance(error, KvorumError) else _late(self.peer.member.name)
            for index in range(self._payloads):
                self.results.setdefault(index, told)
        finally:
            if is_over:
                self.peer.keep(call)
            else:
                call.cancel()

    async def _talk(self, call: Staging) -> bool:
        """Stage the payloads; return whether the call may be used again."""
        name = self.peer.member.name
        answering = asyncio.ensure_future(call.read())
        answering.add_done_callback(looked_at)  # gRPC raises what ended the call, even if cancelled
        try:
            ends = await self._send(call, answering)
            answer: Any = await answering
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, name) from error
        except asyncio.CancelledError as error:
            raise closed(name, error) from error
        finally:
            answering.cancel()
        if answer is grpc.aio.EOF or len(answer.results) != self._payloads:
            raise UnavailableError(f"{name} answered what is no answer", field="results")
        for index, result in enumerate(answer.results):
            self.results[index] = None if result.durable else _refusal(name, result)
        return ends == self._payloads and not any(self.results.values())

    async def _send(self, call: Staging, answering: asyncio.Future[Any]) -> int:
        """Send what is queued until all of it was, or an answer came; return how many ended."""
        ends = 0
        try:
            while (message := await self._queue.get()) is not None and not answering.done():
                await call.write(message.wire)
                ends += message.ends
            if ends < self._payloads:  # the peer has to be told that no more comes
                await call.done_writing()
        except (asyncio.InvalidStateError, grpc.aio.AioRpcError, grpc.aio.InternalError):
            pass  # the call is over; its result says why
        return ends


def _late(name: str) -> KvorumError:
    return DeadlineError(f"{name} did not take the payload in time", field="payload")


def _refusal(name: str, result: strong_pb2.StageResult) -> KvorumError:
    if result.HasField("error"):
        return from_detail(result.error)
    return UnavailableError(f"{name} did not say why it refused", field="results")


class _Item:
    """One payload as this node stages it."""

    def __init__(self, payload: Payload) -> None:
        self.payload = payload
        self.check = PayloadVerifier(payload)
        self.written = 0
        self.incoming: IncomingPayload | None = None
        self.local: asyncio.Future[KvorumError | None] = asyncio.get_running_loop().create_future()
        self.digest = b""


class Fanout:
    """Stages payloads at this node and at its peers.

    Attributes:
        digests: SHA-256 of each payload that is complete, by index.

    Args:
        ground: what the tier stands on.
        payloads: what is staged.
        end: when to stop, in seconds of the monotonic clock.
    """

    def __init__(self, ground: StrongContext, payloads: Sequence[Payload], end: float) -> None:
        self.digests: dict[int, bytes] = {}
        self._ground = ground
        self._store = ground.store
        self._needed = ground.zones_min
        self._items = [_Item(payload) for payload in payloads]
        self._end = end
        left_s = max(end - time.monotonic(), 0.001)
        peers = ground.peers if payloads else ()
        self._remotes = [_Remote(peer, len(payloads), left_s) for peer in peers]
        self._finishing: set[asyncio.Task[None]] = set()
        self._ends: list[strong_pb2.StageEnd] = []
        self._is_open = False

    async def take(self, runs: Sequence[PayloadChunk]) -> dict[int, KvorumError]:
        """Take bytes, at most 1 MiB; nobody may change them any more.

        Returns:
            Payloads that turned out not to be what was announced, with their errors.

        Raises:
            DeadlineError: too few zones took them in time.
        """
        head = strong_pb2.StageRequest()
        for run in runs:
            head.chunks.add(item=run.item, offset=run.offset, length=run.data.nbytes)
        pieces = [run.data for run in runs]
        if self._is_last(runs):  # digests go along with the bytes
            bad = await self._write_all(runs)
            head.ends.extend(self._ends)
            self._ends.clear()
            await self._push(self._message(head, pieces))
            return bad
        pushing = asyncio.ensure_future(self._push(self._message(head, pieces)))
        try:
            bad = await self._write_all(runs)
            await pushing
        finally:
            pushing.cancel()
        return bad

    def _message(
        self, head: strong_pb2.StageRequest, pieces: Sequence[memoryview] = ()
    ) -> _Message | None:
        """Return a message as it is sent; the first one says what is staged."""
        if not self._remotes:
            return None
        if not self._is_open:
            self._is_open = True
            head.open.context.CopyFrom(self._remotes[0].peer.context())
            head.open.payloads.extend(item.payload.to_message() for item in self._items)
        return _Message(encode(Frame(head, pieces=pieces)), len(head.ends))

    def _is_last(self, runs: Sequence[PayloadChunk]) -> bool:
        """Whether these bytes are all that was still missing."""
        missing = sum(item.payload.size_bytes - item.written for item in self._items)
        return sum(run.data.nbytes for run in runs) >= missing

    async def _write_all(self, runs: Sequence[PayloadChunk]) -> dict[int, KvorumError]:
        bad: dict[int, KvorumError] = {}
        for run in runs:
            if run.item not in bad:
                try:
                    await self._write(run)
                except KvorumError as error:
                    bad[run.item] = error
        return bad

    async def _write(self, run: PayloadChunk) -> None:
        """Check bytes and write them here.

        Raises:
            InvalidArgumentError: they are not the next ones.
            ChecksumError: they are not what was announced.
        """
        item, data = self._items[run.item], run.data
        size = item.payload.size_bytes
        if run.offset != item.written or run.offset + data.nbytes > size:
            raise InvalidArgumentError(
                f"bytes of offset {run.offset} came after {item.written} of {size}",
                field="chunks.offset",
                limit="in order, without a gap, and no more than announced",
            )
        item.written += data.nbytes
        self._open(item)
        if self._store.broken is not None:  # it would refuse the bytes before they are checked
            self._give_up(item, self._store.broken)
        try:
            if item.incoming is None or item.local.done():
                await self._store.work(lambda: item.check.feed(data))
            else:
                feed, is_brief = partial(item.check.feed, data), data.nbytes <= BRIEF_BYTES
                await self._store.write(item.incoming, data, feed, is_brief=is_brief)
        except (ArenaFullError, UnavailableError) as error:
            self._give_up(item, error)  # other zones may still take it
        except KvorumError as error:
            self._give_up(item, error)
            raise
        if item.written == size:
            self._complete(run.item, item)

    def _open(self, item: _Item) -> None:
        if item.incoming is None and not item.local.done():
            try:
                item.incoming = self._store.begin(item.payload)
            except (ArenaFullError, UnavailableError) as error:
                item.local.set_result(error)

    def _complete(self, index: int, item: _Item) -> None:
        digest = item.digest = self.digests[index] = item.check.finish()
        self._ends.append(strong_pb2.StageEnd(item=index, digest=digest))
        task = asyncio.ensure_future(self._finish(item))
        self._finishing.add(task)
        task.add_done_callback(self._finishing.discard)

    def _give_up(self, item: _Item, error: KvorumError) -> None:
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
            self._give_up(item, error)
        else:
            item.local.set_result(None)

    async def _push(self, message: _Message | None) -> None:
        """Hand a message to every zone; wait for those that are slow no longer than need be."""
        full = [r for r in self._remotes if not (r.over.done() or r.try_push(message))]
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
                    pushes[task].over.cancel()
                if not spare:
                    raise DeadlineError("too few zones took the payload in time", field="payload")
                return
            _, slow = await asyncio.wait(slow, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    async def settle(self) -> None:
        """No more bytes come: wait until enough zones have every payload, or cannot get it."""
        if self._ends:
            await self._push(self._message(strong_pb2.StageRequest(ends=self._ends)))
            self._ends.clear()
        await self._push(None)
        waited: set[asyncio.Future[Any]] = {r.over for r in self._remotes} | set(self._finishing)
        while not self._is_settled():
            waited = {future for future in waited if not future.done()}
            left_s = self._end - time.monotonic()
            if not waited or left_s <= 0:
                return
            await asyncio.wait(waited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    def _is_settled(self) -> bool:
        return all(
            self.zones(index).bit_count() >= self._needed or index not in self.digests
            for index in range(len(self._items))
        )

    def zones(self, index: int) -> int:
        """Return the bits of the zones in which a payload is durable."""
        bits, local = 0, self._items[index].local
        if local.done() and not local.cancelled() and local.result() is None:
            bits |= self._ground.own_bit
        for remote in self._remotes:
            if index in remote.results and remote.results[index] is None:
                bits |= 1 << remote.peer.bit
        return bits

    def error(self, index: int) -> KvorumError:
        """Return why too few zones hold a payload."""
        local = self._items[index].local
        found = [local.result()] if local.done() and not local.cancelled() else []
        found += [remote.results.get(index) for remote in self._remotes]
        told = next((error for error in found if error is not None), None)
        return told or DeadlineError("too few zones were durable in time", field="payload")

    async def rest(self, wait_s: float = float("inf")) -> None:
        """Wait until every zone has said what became of the payloads, or the time is over."""
        waited = [*(r.over for r in self._remotes), *self._finishing]
        pending = [future for future in waited if not future.done()]
        left_s = max(min(self._end - time.monotonic(), wait_s), 0)
        if pending:
            await asyncio.wait(pending, timeout=left_s)

    def close(self) -> None:
        """End what is under way; what is not durable is given up."""
        for remote in self._remotes:
            remote.over.cancel()
        for item in self._items:
            if item.incoming is not None and not item.incoming.is_over:
                self._store.abort(item.incoming)
