"""Assembles an edge node, and runs it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NoReturn

import grpc

from kvorum.node.control.rpc.server import unary
from kvorum.node.edge.edge_mirror import EdgeMirror
from kvorum.node.edge.host_fills import EdgeFills
from kvorum.node.edge.link import ControlLink
from kvorum.node.edge.status import EdgeStatus
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.ipc.messages import SetDraining
from kvorum.node.nonvoting.server import NonVotingNode, Services
from kvorum.node.nonvoting.status import StatusSources
from kvorum.v1 import edge_pb2, frames, load_pb2


class EdgeNode(NonVotingNode):
    """One edge node."""

    kind = "edge"

    def _prepare(self, settings: DataSettings) -> DataSettings:
        return replace(settings, has_peers=True, is_edge=True)

    async def _assemble(self, sources: StatusSources) -> tuple[EdgeStatus, Services]:
        identity, driver, channels = self._node.lifecycle.identity, self._driver, self._channels
        mirror = EdgeMirror(identity.member, self._state.map, identity.map_digest, driver, channels)
        driver.on_effect = mirror.offer
        await driver.apply(SetDraining(draining=True))  # rejects writes
        self._link = ControlLink(self._node, self._control, mirror, channels)
        self._workers += [self._control.view.run, mirror.run]
        fills = EdgeFills(self._node, mirror)
        status = EdgeStatus(sources, mirror, self._link, fills)
        fill: grpc.RpcMethodHandler[Any, Any] = grpc.unary_stream_rpc_method_handler(
            fills.Fill, edge_pb2.FillRequest.FromString, frames.encode
        )
        return status, {
            "EdgeService": {"Fill": fill},
            "LoadService": {"GetLoad": unary(status.GetLoad, load_pb2.GetLoadRequest)},
        }

    async def _stay_registered(self) -> NoReturn:
        await self._link.run()

    async def _leave(self) -> None:
        await self._link.leave()
