"""Fetches the deletes and overwrites that a member has missed from the others of its shard.

The drives are restored only after that. From then on, the replication streams deliver the changes,
and a poll only advances each peer's cursor. The peer's logs are read again if it has restarted or
dropped entries from its queue.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events.base import Event
from kvorum.node.ipc.change_messages import (
    ApplyChanges,
    BeginCatchUp,
    BeginRestore,
    ChangeKind,
    SetCursor,
    SetIsolated,
)
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication.comparison import CALL_S, CURRENT_LAG_MS_MAX
from kvorum.node.member.replication.refill import STALL_S, is_lost
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.topology import Member
from kvorum.system import periodic
from kvorum.v1 import node_health_pb2

ReplyT = TypeVar("ReplyT")
_LOG: Final = logging.getLogger(__name__)

POLL_S: Final = 2.0
_RETRY_S: Final = 0.1
_MARGIN_MS: Final = 2_000
"""How long a change may take from a peer's log to its replication queue."""


@dataclass(slots=True)
class _Source:
    """What this run knows of one peer.

    Attributes:
        read_at: its status when its logs were last read; None until then.
        applied_ms: its cursor, on this node's clock.
        connected: the members that it reaches; None while it does not respond.
    """

    read_at: node_health_pb2.ListChangesResponse | None = None
    applied_ms: int = 0
    connected: Sequence[str] | None = None


class CatchUp:
    """Starts the restore of the drives, and then keeps the cursors of `peers` current."""

    def __init__(
        self,
        peers: Sequence[Member],
        driver: EngineClient,
        channels: PeerChannels,
        lifecycle: Lifecycle,
        membership: Membership,
    ) -> None:
        self._peers = peers
        self._driver = driver
        self._channels = channels
        self._lifecycle = lifecycle
        self._membership = membership
        self._cursors: dict[str, int] = {}
        self._sources = {peer.name: _Source() for peer in peers}
        self._current_ms = 0
        self._progress_ms = 0
        self._is_starting = True

    def current_ms(self) -> int:
        """Return the time up to which this node has applied all deletes; 0 if that is unknown."""
        return self._current_ms if self._peers else self._driver.clock.now_ms()

    async def run(self) -> None:
        """Run until cancelled. Call it when the namespaces are current."""
        self._cursors = await self._apply(BeginCatchUp())
        self._progress_ms = self._driver.clock.running_ms()
        async with asyncio.TaskGroup() as group:
            for peer in self._peers:
                group.create_task(self._follow(peer), name=f"changes of {peer.name}")
            while not self._may_restore():  # noqa: ASYNC110  # it also depends on the time
                await asyncio.sleep(_RETRY_S)
            self._is_starting = False
            for name in self._unread():
                _LOG.warning("restoring the disk without a member's changes: peer=%s", name)
            await self._apply(BeginRestore())

    async def delivery_status(
        self, peer: Member, timeout_s: float
    ) -> node_health_pb2.ListChangesResponse:
        """Request how far a peer's stream has delivered its changes; may raise `KvorumError`."""
        return await self._call(peer, node_health_pb2.ListChangesRequest(), timeout_s)

    def _unread(self) -> list[str]:
        return [name for name, source in self._sources.items() if source.read_at is None]

    def _may_restore(self) -> bool:
        """Every member that is up logs a change, so half of them can stand in for the others."""
        if len(self._peers) - len(self._unread()) < len(self._peers) // 2:
            return False
        if self._driver.clock.running_ms() - self._progress_ms > STALL_S * 1000:
            return True
        return all(is_lost(self._membership, name) for name in self._unread())

    async def _apply(self, event: Event[ReplyT]) -> ReplyT:
        """Retry while the data process is overloaded; the node stops if it has failed."""
        while True:
            try:
                return await self._driver.apply(event)
            except KvorumError as error:
                _LOG.warning("cannot catch up: %s", error)
            await asyncio.sleep(POLL_S)

    async def _follow(self, peer: Member) -> None:
        source = self._sources[peer.name]
        while True:
            try:
                await self._poll(peer, source)
            except KvorumError as error:
                _LOG.debug("request for changes failed: peer=%s: %s", peer.name, error)
                source.connected = None
            await self._update_current()
            if self._is_starting and source.read_at is None:
                await asyncio.sleep(_RETRY_S)
            else:
                await periodic.tick(POLL_S)

    async def _update_current(self) -> None:
        """A peer that no member reaches does not count: it accepts only what its log can hold."""
        responding = {name: x for name, x in self._sources.items() if x.connected is not None}
        has_majority = 2 * len(responding) >= len(self._sources)
        if has_majority:
            active = set(responding).union(*(one.connected or () for one in responding.values()))
            times_ms = [one.applied_ms for name, one in self._sources.items() if name in active]
            self._current_ms = max(self._current_ms, min(times_ms))
        if len(self._sources) > 1:  # a shard of two must work without its other member
            await self._apply(SetIsolated(not has_majority))

    async def _poll(self, peer: Member, source: _Source) -> None:
        """Apply what a peer's stream has not delivered, and advance its cursor."""
        sent_ms = self._driver.clock.now_ms()
        status = await self.delivery_status(peer, CALL_S)
        time_ms = status.delivered_ms
        if source.read_at is None or _version(source.read_at) != _version(status):
            await self._read_logs(peer, source, status)
            source.read_at, time_ms = status, status.now_ms
        source.connected = status.connected
        if time_ms > _MARGIN_MS:
            self._cursors[peer.name] = cursor_ms = time_ms - _MARGIN_MS
            await self._driver.apply(SetCursor(peer.name, cursor_ms))
            source.applied_ms = sent_ms - (status.now_ms - cursor_ms)

    async def _read_logs(
        self, peer: Member, source: _Source, status: node_health_pb2.ListChangesResponse
    ) -> None:
        started_ms = self._lifecycle.started_ms
        since_ms = self._cursors.get(peer.name, 0)
        if since_ms > status.now_ms:  # its clock was set back
            since_ms = 0
        has_missed = self._has_missed(source, status)
        current_ms = max(self._current_ms, source.applied_ms)
        if has_missed:  # the restore filter has covered the time before the start
            current_ms = max(current_ms, started_ms)
        for kind in ChangeKind:
            async for records in self._pages(peer, kind, since_ms):
                lag_ms = self._driver.clock.now_ms() - current_ms if current_ms else None
                await self._driver.apply(ApplyChanges(kind, records, lag_ms, has_missed))

    def _has_missed(self, source: _Source, status: node_health_pb2.ListChangesResponse) -> bool:
        """Return whether a peer's watermarks may stand for changes that this node has not had.

        They are no proof by themselves: a peer that was away logs this node's own changes.
        """
        if source.read_at is not None and source.read_at.incarnation == status.incarnation:
            return status.dropped_changes > source.read_at.dropped_changes
        current_ms = max(self._current_ms, self._lifecycle.started_ms)
        was_cut_off = self._driver.clock.now_ms() - current_ms > CURRENT_LAG_MS_MAX
        return was_cut_off and len(self._sources) > 1

    async def _pages(self, peer: Member, kind: ChangeKind, since_ms: int) -> AsyncIterator[bytes]:
        request = node_health_pb2.ListChangesRequest(
            kind=node_health_pb2.ChangeKind.ValueType(kind), since_ms=since_ms
        )
        while True:
            page = await self._call(peer, request, CALL_S)
            yield page.records
            if not page.following:
                return
            request.position = page.following
            self._progress_ms = self._driver.clock.running_ms()

    async def _call(
        self, peer: Member, request: node_health_pb2.ListChangesRequest, timeout_s: float
    ) -> node_health_pb2.ListChangesResponse:
        request.context.CopyFrom(request_context(self._lifecycle.identity.map_digest))
        request.caller.CopyFrom(self._lifecycle.answerer())
        # A request for the status alone shares a message with the heartbeat.
        source = self._channels.peer(peer) if request.kind else self._channels.heartbeats(peer)
        return await source.call(source.health.ListChanges, request, timeout_s)


def _version(status: node_health_pb2.ListChangesResponse) -> tuple[int, int]:
    return status.incarnation, status.dropped_entries
