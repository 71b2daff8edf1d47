"""Sends administrative requests to any node that responds."""

from __future__ import annotations

import random
import time
from typing import Any, Final, TypeVar

from kvorum.client.cluster.discovery import MapDiscovery
from kvorum.client.transport.errors import grpc_write_error
from kvorum.client.transport.rpc import Method, ResponseT, RpcClient
from kvorum.core.errors import KvorumError, UnavailableError
from kvorum.v1.context import request_context

CONTROL_SHARD: Final = 0
RequestT = TypeVar("RequestT", bound=Any)


class FailoverCaller:
    """Sends a request that any node can serve to the nodes in random order.

    With a `shard`, it uses only that shard's members.
    """

    def __init__(
        self, rpc: RpcClient, discovery: MapDiscovery, timeout_s: float, shard: int | None = None
    ) -> None:
        self._rpc = rpc
        self._discovery = discovery
        self._timeout_s = timeout_s
        self._shard = shard

    async def call(
        self, method: Method[RequestT, ResponseT], request: RequestT, *, writes: bool = False
    ) -> ResponseT:
        """Fill in the request's context and try the nodes.

        With `writes`, fails over only if the request certainly had no effect, and otherwise raises
        `OutcomeUnknownError`.
        """
        deadline = time.monotonic() + self._timeout_s
        cluster_map, digest = await self._discovery.current(None)
        request.context.CopyFrom(request_context(digest))
        members = [one for one in cluster_map.members if self._shard in (None, one.shard)]
        random.shuffle(members)  # spreads load
        owners = cluster_map.slots.counts()
        members.sort(key=lambda one: one.shard not in owners)  # the others may not be serving
        last: KvorumError = UnavailableError("the cluster has no nodes")
        for count, member in enumerate(members):
            left_s = max(deadline - time.monotonic(), 0.001)
            share_s = left_s if writes else left_s / (len(members) - count)
            call = method(self._rpc.link(member))
            try:
                return await self._rpc.unary_untracked(member.name, call, request, share_s)
            except KvorumError as error:
                last = grpc_write_error(error, error.__cause__, member.name) if writes else error
                if not last.retryable:
                    if last is error:
                        raise
                    raise last from error
        raise last
