"""Calls from the health monitor to the other members of the shard."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from kvorum.core.errors import KvorumError, ProtocolVersionError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.health.checks import STARTING
from kvorum.node.control.lifecycle import Lifecycle
from kvorum.placement import Member
from kvorum.v1 import node_health_pb2

_LOG: Final = logging.getLogger(__name__)

POLL_TIMEOUT_S: Final = 0.8
"""Timeout for a peer's readiness; below the default timeout of a Kubernetes probe."""
_REJOIN_TIMEOUT_S: Final = 3.0


class ShardPeers:
    """Polls the peers' readiness, and sends them this node's readmission requests.

    Attributes:
        not_ready: why each peer was not ready at the last poll; "" if it was.
        started: the peers that have responded with their stores open at least once.
        reports: the responses to the last poll.
    """

    def __init__(
        self, members: Sequence[Member], channels: PeerChannels, lifecycle: Lifecycle
    ) -> None:
        self.not_ready = {member.name: "it has not responded yet" for member in members}
        self.started: set[str] = set()
        self.reports: dict[str, node_health_pb2.GetHealthResponse] = {}
        self._lifecycle = lifecycle
        self._peers = {member.name: channels.peer(member) for member in members}

    async def poll(self) -> int:
        """Update `not_ready` and return the number of ready peers."""
        reasons = await asyncio.gather(*map(self._poll, self._peers))
        self.not_ready = dict(zip(self._peers, reasons, strict=True))
        return reasons.count("")

    async def _poll(self, name: str) -> str:
        peer = self._peers[name]
        request = node_health_pb2.GetHealthRequest(
            context=request_context(self._lifecycle.identity.map_digest)
        )
        try:
            response = await peer.call(peer.health.GetHealth, request, POLL_TIMEOUT_S)
        except ProtocolVersionError:
            response = node_health_pb2.GetHealthResponse()  # 0.1.0 is ready whenever it responds
        except KvorumError as error:
            self.reports.pop(name, None)
            return f"it does not respond ({error.code.name})"
        self.reports[name] = response
        if STARTING not in response.not_ready:
            self.started.add(name)
        return "; ".join(response.not_ready)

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
