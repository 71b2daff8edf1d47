"""The list of edge nodes: kept by the control group's leader, and published by every node."""

from __future__ import annotations

import asyncio
import logging
from typing import Final, NoReturn

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, KvorumError, TooLargeError, UnavailableError
from kvorum.node.control.cluster.control_view import ControlView
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.cluster.incarnation import CLUSTER_POLICY, decode_incarnation
from kvorum.node.control.rpc.proto_conversion import edge_message
from kvorum.node.ipc.mirror_messages import LEASE_S, POLL_S
from kvorum.node.member.groups.control_client import ControlClient
from kvorum.node.member.groups.groups import Groups
from kvorum.node.runtime.clock import Clock
from kvorum.placement.edges import (
    EDGES_MAX,
    EDGES_POLICY,
    SHARE_POLICY,
    Edge,
    decode_edges,
    decode_share,
    encode_edges,
)
from kvorum.system import periodic
from kvorum.v1 import cluster_pb2

_LOG: Final = logging.getLogger(__name__)


class EdgeRegistry:
    """Registers edges and removes silent ones. A renewal writes nothing to the log."""

    def __init__(self, groups: Groups, control: ControlClient, clock: Clock) -> None:
        self._clock = clock
        self._groups = groups
        self._control = control
        self._renewed_s: dict[str, float] = {}
        self._lock = asyncio.Lock()

    def cluster_incarnation(self) -> int:
        """Return the incarnation to which the revisions of `renew` belong."""
        machine = require_control(self._groups.control).machine
        entry = machine.values.policies.get(CLUSTER_POLICY.encode())
        return decode_incarnation(entry.value if entry else b"")

    async def renew(self, edge: Edge, deadline_s: float, *, leave: bool = False) -> int:
        """Register or remove an edge; return a control revision from after the call began.

        Raises:
            UnavailableError: this node does not lead the control group.
            InvalidArgumentError: the name belongs to a member, or to a later run of an edge.
            TooLargeError: there are too many edges.
        """
        control = require_control(self._groups.control)
        if not control.is_leader:
            raise UnavailableError(
                "this node does not lead the control group", field=error_fields.GROUP
            )
        if not leave and self._groups.map_store.map.has_member(edge.name):
            raise InvalidArgumentError(f"{edge.name} is the name of a member", field="name")
        await control.barrier(deadline_s)
        async with self._lock:
            entry = control.machine.values.policies.get(EDGES_POLICY.encode())
            before = {one.name: one for one in decode_edges(entry.value if entry else b"")}
            if before.get(edge.name, edge).incarnation > edge.incarnation:
                raise InvalidArgumentError(f"another edge is named {edge.name}", field="name")
            self._renewed_s[edge.name] = self._clock.running_ms() / 1000
            after = before | {edge.name: edge}
            if leave:
                del after[edge.name], self._renewed_s[edge.name]
            if after == before:
                return control.machine.revision
            if len(after) > EDGES_MAX:
                raise TooLargeError("too many edges", field="name", limit=f"{EDGES_MAX} edges")
            value = encode_edges(after.values())
            body = commands.set_policy(EDGES_POLICY, value, entry.revision if entry else 0)
            result, revision = await self._control.submit(Kind.SET_POLICY, body, deadline_s)
        if result.outcome is not Outcome.OK:
            raise UnavailableError(f"the control group rejected the edge: {result.outcome.name}")
        _LOG.info("edge %s: name=%s", "removed" if leave else "registered", edge.name)
        await self._control.wait_applied(revision, deadline_s)
        return revision

    async def run(self) -> NoReturn:
        """Remove the edges whose lease has ended, until cancelled."""
        while True:
            await periodic.tick(POLL_S)
            control, now_s = self._groups.control, self._clock.running_ms() / 1000
            is_leader = control is not None and control.is_leader
            listed = self._groups.view.policies.get(EDGES_POLICY, b"") if is_leader else b""
            edges = decode_edges(listed)
            # A new leader gives every edge a full lease.
            self._renewed_s = {one.name: self._renewed_s.get(one.name, now_s) for one in edges}
            for edge in edges:
                if now_s - self._renewed_s.get(edge.name, now_s) > LEASE_S:
                    try:
                        await self.renew(edge, LEASE_S, leave=True)
                    except KvorumError as error:
                        _LOG.warning("failed to remove an edge: name=%s: %s", edge.name, error)


class OffloadFeed:
    """The offloaded share and the edges, as clients receive them.

    Attributes:
        message: the current state.
    """

    def __init__(self, view: ControlView) -> None:
        self.message = cluster_pb2.Offload()
        self._changed: asyncio.Future[None] | None = None
        self._view = view
        view.watch_policy(SHARE_POLICY, self._update)
        view.watch_policy(EDGES_POLICY, self._update)

    def changed(self) -> asyncio.Future[None]:
        """Return a shared future that completes when `message` is replaced. Do not cancel it."""
        self._changed = self._changed or asyncio.get_running_loop().create_future()
        return self._changed

    async def _update(self, _: bytes) -> None:
        policies = self._view.policies
        self.message = cluster_pb2.Offload(
            share=decode_share(policies.get(SHARE_POLICY, b"")),
            edges=map(edge_message, decode_edges(policies.get(EDGES_POLICY, b""))),
        )
        self.changed().set_result(None)
        self._changed = None
