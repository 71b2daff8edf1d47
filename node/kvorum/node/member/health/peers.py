"""The health of the other members of the shard, and the health monitor's calls to them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from kvorum.core.errors import DeadlineError, KvorumError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.health.checks import STARTING
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.placement.topology import Member
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

POLL_TIMEOUT_S: Final = 0.8
"""Timeout for a peer's readiness; below the default timeout of a Kubernetes probe."""
_REJOIN_TIMEOUT_S: Final = 3.0


class ShardPeers:
    """Tracks the peers' readiness, and sends them this node's readmission requests.

    A peer reports its health in heartbeat responses, and is polled only if it does not.

    Attributes:
        not_ready: why each peer was last not ready; "" if it was ready.
        started: the peers that have responded with their stores open at least once.
        reports: the latest report of each peer that responds.
    """

    def __init__(
        self, members: Sequence[Member], channels: PeerChannels, lifecycle: Lifecycle
    ) -> None:
        self.not_ready = {member.name: "it has not responded yet" for member in members}
        self.started: set[str] = set()
        self.reports: dict[str, node_health_pb2.GetHealthResponse] = {}
        self._lifecycle = lifecycle
        self._peers = {member.name: channels.peer(member) for member in members}
        self._reported: set[str] = set()  # by a heartbeat, since `poll_unreported`

    def record_heartbeat(
        self, name: str, outcome: node_health_pb2.GetHealthResponse | KvorumError
    ) -> None:
        """Record the health in a peer's heartbeat response, or why there was no response."""
        if name not in self._peers:
            return
        if not isinstance(outcome, KvorumError):
            self._reported.add(name)
            self._record(name, outcome)
            return
        self._reported.discard(name)
        # A peer that rejects this node's heartbeats may still be ready.
        if isinstance(outcome, DeadlineError | UnavailableError):
            self._record(name, outcome)

    async def poll(self) -> int:
        """Poll all peers, and return the number of ready ones."""
        await asyncio.gather(*map(self._poll, self._peers))
        return sum(not reason for reason in self.not_ready.values())

    async def poll_unreported(self) -> None:
        """Poll the peers whose heartbeats have reported no health since the last call."""
        unreported = self._peers.keys() - self._reported
        self._reported.clear()
        if unreported:
            await asyncio.gather(*map(self._poll, unreported))

    async def _poll(self, name: str) -> None:
        peer = self._peers[name]
        request = node_health_pb2.GetHealthRequest(
            context=request_context(self._lifecycle.identity.map_digest)
        )
        try:
            self._record(name, await peer.call(peer.health.GetHealth, request, POLL_TIMEOUT_S))
        except KvorumError as error:
            self._record(name, error)

    def _record(self, name: str, outcome: node_health_pb2.GetHealthResponse | KvorumError) -> None:
        if isinstance(outcome, KvorumError):
            self.reports.pop(name, None)
            self.not_ready[name] = f"it does not respond ({outcome.code.name})"
            return
        self.reports[name] = outcome
        self.not_ready[name] = "; ".join(outcome.not_ready)
        if STARTING not in outcome.not_ready:
            self.started.add(name)

    async def request_readmission(self, group: str, disk_incarnation: int) -> None:
        """Send the request to each peer, because a rejected replica does not know the leader."""
        request = node_health_pb2.RejoinRequest(
            context=request_context(self._lifecycle.identity.map_digest),
            caller=self._lifecycle.answerer(),
            group=group,
            disk_incarnation=disk_incarnation,
        )
        for name, peer in self._peers.items():
            try:
                await peer.call(peer.health.Rejoin, request, _REJOIN_TIMEOUT_S)
            except KvorumError as error:
                _LOG.debug("not readmitted: group=%s peer=%s: %s", group, name, error)
            else:
                _LOG.info("readmitted: group=%s by=%s", group, name)
                return
