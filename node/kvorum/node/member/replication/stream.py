"""The sending side of replication: one reconnecting stream per peer.

The replication queue decides what to send and keeps entries until they are acknowledged. A
connection is dropped when the peer stalls, and the next one resumes at the first unacknowledged
entry. `ReplicationEncoder` turns the entries into messages.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvorum.core.errors import IncarnationError, KvorumError, UnavailableError
from kvorum.core.pacing.backoff import Backoff
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.peer import rpc_errors
from kvorum.node.control.cluster.peer_calls import BULK, PeerCall, PeerMethod
from kvorum.node.control.copies.encoder import ReplicationEncoder, TrafficStats, read_batches
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import Replicate
from kvorum.node.engine.replication_queue import Queued, ReplicationQueue
from kvorum.node.member.cluster.membership import Membership, MemberState
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import replication_pb2
from kvorum.v1.frames import Frame, replicate_frames
from kvorum.wire.frames.calls import Method

_LOG: Final = logging.getLogger(__name__)

KEEPALIVE_S: Final = 4.0
"""Keepalive interval. The peer answers each one, so `PEER_TIMEOUT_S` detects a stall.

It can be long, because a failed heartbeat leads to `probe`.
"""

PEER_TIMEOUT_S: Final = 10.0
"""Timeout for the peer to respond or to accept a write."""

_PULL_WINDOWS: Final = 4
"""By default, this gives each of eight stripes a block of 16 MiB."""
_LINGER_S: Final = 0.05
"""How long new blocks may wait for a full batch: much of the work is per batch."""

BACKOFF_S_MIN: Final = 0.1
BACKOFF_S_MAX: Final = 2.0
GRPC_S_MIN: Final = 2.0
"""Age at which a gRPC stream is replaced if the bulk plane has become available."""


_FILL_MAX: Final = 0.5
_BACKLOG_BYTES_MAX: Final = 128 << 20
"""Slow compression is bypassed above either this backlog or that fill ratio."""
_POLL_S: Final = 0.01


class ReplicationStream:
    """The replication stream to one peer, on a dedicated channel.

    `follows` says whether this node receives all deletes of a slot that the peer does.
    `on_disconnect`, if given, is called when `connected` has become false.

    Attributes:
        queue: entries that the peer has not acknowledged.
        connected: whether the peer has responded on the current connection.
    """

    def __init__(  # noqa: PLR0913  # its collaborators
        self,
        peer: Member,
        queue: ReplicationQueue,
        channels: PeerChannels,
        driver: EngineClient,
        lifecycle: Lifecycle,
        membership: Membership,
        *,
        follows: Callable[[int], bool],
        on_disconnect: Callable[[ReplicationStream], None] | None = None,
    ) -> None:
        self.peer = peer
        self.queue = queue
        self.connected = False
        self._logged_failure = ""
        self.traffic = TrafficStats()
        self._replicate = replicate_frames(channels.open(peer))
        self._method = PeerMethod(
            Method.REPLICATE,
            channels.bulk(peer),
            lambda data: replication_pb2.ReplicateResponse.FromString(bytes(data)),
            channels.traffic,
        )
        self._channels = channels
        self._metadata = channels.metadata
        own = lifecycle.identity.member
        self._follows = follows
        self._on_disconnect = on_disconnect
        self._compressor = (
            channels.compressor if channels.compressor.applies_to(own, peer) else None
        )
        self._responded = asyncio.Event()
        self._peer_pulls = False
        self._driver = driver
        self._lifecycle = lifecycle
        self._membership = membership
        self._wake = asyncio.Event()
        self._needs_probe = False
        self._batch_ready = asyncio.Event()
        self._reconnect = asyncio.Event()
        self._in_flight: deque[tuple[int, bool]] = deque()

    @property
    def is_up(self) -> bool:
        """Whether the peer responds to heartbeats."""
        return self._membership.state(self.peer.name) in (MemberState.UP, MemberState.DRAINING)

    @property
    def is_draining(self) -> bool:
        """Whether the peer is about to stop."""
        return self._membership.state(self.peer.name) is MemberState.DRAINING

    @property
    def peer_incarnation(self) -> int:
        """The peer's latest known incarnation; 0 if unknown."""
        return self._membership.incarnation(self.peer.name)

    def offer(self, effect: Queued) -> None:
        """Queue a block, a tombstone or an invalidation."""
        self.queue.push(effect, self._driver.clock.now_ms())
        self._wake.set()
        if self.queue.has_batch or not isinstance(effect, Replicate):
            self.flush()

    def flush(self) -> None:
        """Send the queued entries without waiting for more."""
        self._batch_ready.set()

    async def wait_acknowledged(self) -> None:
        """Wait for the entries queued so far; raises `UnavailableError` if the stream is broken."""
        last = self.queue.last
        self.flush()
        while len(self.queue) and self.queue.acknowledged < last:
            self.require_connected()
            await asyncio.sleep(_POLL_S)

    def require_connected(self) -> None:
        """Raise `UnavailableError` unless the peer has responded on the current connection."""
        if not self.connected:
            raise UnavailableError(f"no replication stream to {self.peer.name}", field="pipe")

    async def run(self) -> None:
        """Replicate, reconnecting as needed, until cancelled."""
        backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        delay_s = backoff.next_s()
        while True:
            if self.is_up:
                if await self._run_connection():
                    if self._on_disconnect is not None:
                        self._on_disconnect(self)
                    backoff.reset()
                delay_s = backoff.next_s()
            self._reconnect.clear()
            await wait_for_event(self._reconnect, delay_s)

    def reconnect_now(self) -> None:
        """End the backoff, because the peer is known to be back."""
        self._reconnect.set()

    def probe(self) -> None:
        """Send a keepalive now. An idle stream notices a broken connection only when it writes."""
        self._needs_probe = True
        self._wake.set()

    async def _run_connection(self) -> bool:
        """Replicate until the connection breaks; return whether the peer ever responded."""
        self.queue.reconnect()
        self._in_flight.clear()
        self._responded.clear()
        self._peer_pulls = False
        if self._method.bulk is not None:
            await self._method.bulk.renew()
        call = PeerCall(self._method, lambda: self._replicate(metadata=self._metadata))
        writer = ReplicationEncoder(
            self._driver,
            lambda frame: _write(call, frame),
            self._on_lost,
            self.traffic,
            current_ms=self._lifecycle.current_ms,
            follows=self._follows,
        )
        try:
            async with asyncio.TaskGroup() as group:
                halves = [
                    group.create_task(
                        self._run_direction(half), name=f"replication to {self.peer.name}"
                    )
                    for half in (self._send(call, writer), self._receive(call))
                ]
                await asyncio.wait(halves, return_when=asyncio.FIRST_COMPLETED)
                for half in halves:
                    half.cancel()
        finally:
            worked, self.connected = self.connected, False
            call.cancel()
            writer.close()
        return worked

    async def _run_direction(self, half: Coroutine[Any, Any, None]) -> None:
        """Run one direction of the stream and log why it fails."""
        try:
            with rpc_errors(self.peer.name):
                await half
        except KvorumError as reason:
            self._log_failure(str(reason))
            if isinstance(reason, IncarnationError):  # another node may have the peer's IP address
                self._channels.reopen(self.peer.name)
        except (asyncio.InvalidStateError, TimeoutError) as error:
            # InvalidStateError: a write on a call that has just ended.
            self._log_failure(f"{type(error).__name__} {error}")

    def _log_failure(self, reason: str) -> None:
        """Both directions fail at each attempt to reconnect, usually for the same reason."""
        if reason != self._logged_failure:
            _LOG.warning("replication stream failed: peer=%s: %s", self.peer.name, reason)
        self._logged_failure = reason

    async def _send(self, call: PeerCall, writer: ReplicationEncoder) -> None:
        await _write(call, Frame(self._opening()))
        await _wait_acknowledged(call)  # so that a fallback to gRPC has no payload to repeat
        # The first response says whether the peer pulls.
        await _write(call, Frame(replication_pb2.ReplicateRequest()))
        await _wait_acknowledged(call)
        await self._responded.wait()
        writer.may_invalidate = True
        replace_at_s = time.monotonic() + GRPC_S_MIN
        while not self._should_replace(call, replace_at_s):
            self._batch_ready.clear()
            entries = self.queue.take(_PULL_WINDOWS if self._peer_pulls else 1)
            writer.may_pull = self._peer_pulls and self._method.bulk is not None
            is_pulled = writer.may_pull and not (self._compressor and self._should_compress())
            for run in read_batches(entries, is_pulled=is_pulled):
                compresses = not is_pulled and self._should_compress()
                writer.compressor = self._compressor if compresses else None
                await writer.open(run)
                for entry in run:
                    sent = await writer.send(entry)
                    self._in_flight.append((entry.sequence, sent))
                    if not sent:
                        self._acknowledge(self.queue.acknowledged)
            await writer.flush()
            if writer.pulled_bytes:
                # The peer stripes one message at a time, so let the next one grow meanwhile.
                self._method.traffic[BULK] += writer.pulled_bytes
                writer.pulled_bytes, started_s = 0, time.monotonic()
                await _wait_acknowledged(call)
                self.traffic.writing_s += time.monotonic() - started_s
                await asyncio.sleep(0)  # `_receive` frees the window
                if not self.queue.has_batch:
                    await wait_for_event(self._batch_ready, _LINGER_S)
            elif entries and self._in_flight and not self.queue.has_batch:
                # Small blocks too cost most per message, so collect them until the peer responds.
                self._responded.clear()
                await wait_for_event(self._responded, _LINGER_S)
            if not entries:
                await self._wait_idle(call)

    def _should_replace(self, call: PeerCall, replace_at_s: float) -> bool:
        """Return whether to reconnect: for new TLS keys, or to move from gRPC to the bulk plane.

        This also keeps the session alive.
        """
        if call.needs_new_keys:
            return True
        is_ready = self._method.bulk is not None and self._method.bulk.is_ready()
        return is_ready and call.grpc_call is not None and time.monotonic() >= replace_at_s

    def _should_compress(self) -> bool:
        """Return whether to compress the next blocks.

        Not while compression is the bottleneck of a filling queue: bandwidth is cheaper than lost
        replicas. Times are compared per byte, because not all payload is compressed.
        """
        traffic = self.traffic
        compressing_s = traffic.compressing_s / max(traffic.offered_bytes, 1)
        is_bottleneck = compressing_s > traffic.writing_s / max(traffic.payload_bytes, 1)
        is_behind = self.queue.fill > _FILL_MAX or self.queue.lag(0).bytes > _BACKLOG_BYTES_MAX
        return not (is_bottleneck and is_behind)

    def _on_lost(self) -> None:
        self.queue.overflowed += 1

    async def _wait_idle(self, call: PeerCall) -> None:
        """Wait for new entries, or send a keepalive for `probe` or at a tick of `KEEPALIVE_S`."""
        self._wake.clear()
        await _wait_acknowledged(call)
        is_woken = self._needs_probe or await periodic.wait(self._wake, KEEPALIVE_S)
        if self._needs_probe or not is_woken:
            self._needs_probe = False
            await _write(call, Frame(replication_pb2.ReplicateRequest()))

    async def _receive(self, call: PeerCall) -> None:
        while True:
            async with asyncio.timeout(PEER_TIMEOUT_S):
                response = await call.read()
            if not isinstance(response, replication_pb2.ReplicateResponse):
                raise UnavailableError(f"{self.peer.name} closed the replication stream")
            if not self.connected:
                self.connected = True
                self._logged_failure = ""
                _LOG.info("replication stream connected: peer=%s", self.peer.name)
            self._peer_pulls = response.pulls
            self._responded.set()
            self._acknowledge(response.acknowledged_sequence, set(response.refused_sequences))

    def _acknowledge(self, sequence: int, refused: frozenset[int] | set[int] = frozenset()) -> None:
        """Acknowledge up to `sequence` and any skipped entries that directly follow it."""
        while self._in_flight:
            position, sent = self._in_flight[0]
            if sent and position > sequence:
                break
            sequence = max(sequence, position)
            self._in_flight.popleft()
        if sequence > self.queue.acknowledged:
            self.queue.acknowledge(sequence, refused)
            self._wake.set()

    def _opening(self) -> replication_pb2.ReplicateRequest:
        return replication_pb2.ReplicateRequest(
            open=replication_pb2.ReplicateOpen(
                context=request_context(self._lifecycle.identity.map_digest, self.peer_incarnation),
                sender=self._lifecycle.answerer(),
            )
        )


async def _write(call: PeerCall, frame: Frame[replication_pb2.ReplicateRequest]) -> None:
    async with asyncio.timeout(PEER_TIMEOUT_S):
        await call.write(frame)


async def _wait_acknowledged(call: PeerCall) -> None:
    async with asyncio.timeout(PEER_TIMEOUT_S):
        await call.wait_acknowledged()
