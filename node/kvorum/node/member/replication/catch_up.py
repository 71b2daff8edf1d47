"""Fetches the deletes and overwrites that a node with a disk has missed from its shard's members.

The drives are restored only after that. From then on, the replication streams deliver the changes,
and a poll only advances each peer's cursor. The peer's logs are read again if it has restarted or
dropped entries from its queue.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final, TypeVar

from kvorum.core.errors import KvorumError, ProtocolVersionError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.node.engine.events import Event
from kvorum.node.ipc.change_messages import (
    ApplyChanges,
    BeginCatchUp,
    BeginRestore,
    ChangeKind,
    SetCursor,
)
from kvorum.node.member.cluster.membership import Membership
from kvorum.node.member.replication.comparison import CALL_S
from kvorum.node.member.replication.refill import STALL_S, is_lost
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement import Member
from kvorum.v1 import node_health_pb2

ReplyT = TypeVar("ReplyT")
_LOG: Final = logging.getLogger(__name__)

POLL_S: Final = 2.0
_RETRY_S: Final = 0.1
_MARGIN_MS: Final = 2_000
"""How long a change may take from a peer's log to its replication queue."""
_EARLIER_RELEASE_S: Final = 3.0
"""Time for a peer without `ListChanges` to reconnect and send its queue."""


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
        # By peer whose logs were read: its incarnation and dropped entries at that time.
        self._read_at: dict[str, tuple[int, int]] = {}
        self._progress_ms = 0
        self._is_starting = True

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
        return [peer.name for peer in self._peers if peer.name not in self._read_at]

    def _may_restore(self) -> bool:
        """Every member that is up logs a change, so half of them can stand in for the others."""
        if len(self._read_at) < len(self._peers) // 2:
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
        while True:
            try:
                time_ms = await self._poll(peer) - _MARGIN_MS
                if time_ms > 0:
                    self._cursors[peer.name] = time_ms
                    await self._driver.apply(SetCursor(peer.name, time_ms))
            except KvorumError as error:
                _LOG.debug("request for changes failed: peer=%s: %s", peer.name, error)
            is_awaited = self._is_starting and peer.name not in self._read_at
            await asyncio.sleep(_RETRY_S if is_awaited else POLL_S)

    async def _poll(self, peer: Member) -> int:
        """Return the time up to which this node has a peer's changes; 0 if that is unknown."""
        try:
            status = await self.delivery_status(peer, CALL_S)
        except ProtocolVersionError:
            await asyncio.sleep(_EARLIER_RELEASE_S)
            self._read_at[peer.name] = (0, 0)
            return self._driver.clock.now_ms()
        version = (status.incarnation, status.dropped_entries)
        if self._read_at.get(peer.name) == version:
            return status.delivered_ms
        since_ms = self._cursors.get(peer.name, 0)
        if since_ms > status.now_ms:  # its clock was set back
            since_ms = 0
        for kind in ChangeKind:
            await self._read(peer, kind, since_ms)
        self._read_at[peer.name] = version
        return status.now_ms

    async def _read(self, peer: Member, kind: ChangeKind, since_ms: int) -> None:
        request = node_health_pb2.ListChangesRequest(
            kind=node_health_pb2.ChangeKind.ValueType(kind), since_ms=since_ms
        )
        while True:
            page = await self._call(peer, request, CALL_S)
            await self._driver.apply(ApplyChanges(kind, page.records))
            if not page.following:
                return
            request.position = page.following
            self._progress_ms = self._driver.clock.running_ms()

    async def _call(
        self, peer: Member, request: node_health_pb2.ListChangesRequest, timeout_s: float
    ) -> node_health_pb2.ListChangesResponse:
        request.context.CopyFrom(request_context(self._lifecycle.identity.map_digest))
        request.caller.CopyFrom(self._lifecycle.answerer())
        source = self._channels.peer(peer)
        return await source.call(source.health.ListChanges, request, timeout_s)
