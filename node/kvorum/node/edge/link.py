"""An edge node's link to the control group: its registration and its lease."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.rpc.proto_conversion import edge_message
from kvorum.node.edge.edge_mirror import EdgeMirror
from kvorum.node.ipc.mirror_messages import LEASE_S, POLL_S
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.node.nonvoting.refusals import refusal_of
from kvorum.placement.edges import EDGES_POLICY, Edge, decode_edges
from kvorum.v1 import edge_pb2

_LOG: Final = logging.getLogger(__name__)

_CALL_S: Final = 2.0
_RETRY_S: Final = 0.1


class ControlLink:
    """Registers an edge and renews its lease.

    Attributes:
        problem: why the lease was not renewed; empty if it was.
    """

    def __init__(
        self,
        node: NonVotingContext,
        control: ControlFollower,
        mirror: EdgeMirror,
        channels: PeerChannels,
    ) -> None:
        control.view.watch_policy(EDGES_POLICY, self._on_edges)
        control.on_map = mirror.adopt
        self.problem = "the edge is starting"
        identity = node.lifecycle.identity
        own = identity.member
        self._edge = Edge(own.name, own.zone, own.address, identity.incarnation)
        self._context = request_context(identity.map_digest)
        self._control = control
        self._mirror = mirror
        self._channels = channels
        self._leader = 0

    async def run(self) -> NoReturn:
        """Renew the lease until cancelled."""
        failures: list[str] = []
        while True:
            sent_s, member = time.monotonic(), self._control.controller(self._leader)
            try:
                async with asyncio.timeout(LEASE_S):
                    await self._control.wait_applied(await self._renew(leave=False))
                await self._mirror.renew(sent_s + LEASE_S)
            except (KvorumError, TimeoutError) as error:
                refusal = await refusal_of(error, member, self._channels.tls)
                self._control.refusals.on_failed(member, refusal)
                self._leader += 1
                failures.append(str(error) or "the control state is behind")
                if len(failures) >= len(self._control.group):
                    problem, failures = "; ".join(sorted(set(failures))), []
                    if refusal := self._control.refusal:
                        problem = f"the members refuse this edge: {refusal}"
                    if problem != self.problem:
                        _LOG.warning("lease not renewed: %s", problem)
                    self.problem = problem
                    await asyncio.sleep(_RETRY_S)
            else:
                self._control.refusals.on_granted(member)
                self.problem, failures = "", []
                await asyncio.sleep(POLL_S)

    async def leave(self) -> None:
        """Deregister, after `run` has ended. If that fails, the registration expires."""
        try:
            await self._renew(leave=True)
        except KvorumError as error:
            _LOG.warning("failed to deregister: %s", error)

    async def _renew(self, *, leave: bool) -> int:
        peer = self._channels.peer(self._control.controller(self._leader))
        request = edge_pb2.RenewEdgeRequest(
            context=self._context, edge=edge_message(self._edge), leave=leave
        )
        response = await peer.call(peer.edges.RenewEdge, request, _CALL_S)
        if not leave and response.HasField("cluster_incarnation"):
            self._control.check_incarnation(response.cluster_incarnation)
        return response.revision

    async def _on_edges(self, value: bytes) -> None:
        await self._mirror.assign(edge.as_member() for edge in decode_edges(value))
