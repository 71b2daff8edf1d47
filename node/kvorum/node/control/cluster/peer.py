"""Unary calls to another node, with this node's credentials and typed errors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TypeVar

import grpc.aio

from kvorum.v1 import (
    cluster_pb2_grpc,
    edge_pb2_grpc,
    group_pb2_grpc,
    host_pb2_grpc,
    node_health_pb2_grpc,
    replication_pb2_grpc,
    shard_pb2_grpc,
    status,
    strong_pb2_grpc,
)

ResponseT = TypeVar("ResponseT")


class Peer:
    """The services of one node on one channel: `await peer.call(peer.health.GetHealth, ...)`.

    Attributes:
        metadata: that of `PeerChannels`, which is updated in place.
    """

    def __init__(
        self, name: str, channel: grpc.aio.Channel, metadata: Sequence[tuple[str, str]]
    ) -> None:
        self.name = name
        self.metadata = metadata
        self._channel = channel

    async def call(
        self, method: Callable[..., Awaitable[ResponseT]], request: object, timeout_s: float
    ) -> ResponseT:
        """Return the response of a method of one of this peer's services.

        Raises:
            ProtocolVersionError: the peer's release lacks the method.
            KvorumError: the call failed.
        """
        with rpc_errors(self.name):
            return await method(request, timeout=timeout_s, metadata=self.metadata)

    @cached_property
    def cluster(self) -> cluster_pb2_grpc.ClusterServiceAsyncStub:
        """Its `ClusterService`."""
        return cluster_pb2_grpc.ClusterServiceStub(self._channel)

    @cached_property
    def edges(self) -> edge_pb2_grpc.EdgeServiceAsyncStub:
        """Its `EdgeService`."""
        return edge_pb2_grpc.EdgeServiceStub(self._channel)

    @cached_property
    def directory(self) -> host_pb2_grpc.DirectoryServiceAsyncStub:
        """Its `DirectoryService`."""
        return host_pb2_grpc.DirectoryServiceStub(self._channel)

    @cached_property
    def groups(self) -> group_pb2_grpc.GroupServiceAsyncStub:
        """Its `GroupService`."""
        return group_pb2_grpc.GroupServiceStub(self._channel)

    @cached_property
    def host(self) -> host_pb2_grpc.HostServiceAsyncStub:
        """Its `HostService`."""
        return host_pb2_grpc.HostServiceStub(self._channel)

    @cached_property
    def health(self) -> node_health_pb2_grpc.NodeHealthServiceAsyncStub:
        """Its `NodeHealthService`."""
        return node_health_pb2_grpc.NodeHealthServiceStub(self._channel)

    @cached_property
    def moves(self) -> shard_pb2_grpc.MoveServiceAsyncStub:
        """Its `MoveService`."""
        return shard_pb2_grpc.MoveServiceStub(self._channel)

    @cached_property
    def passages(self) -> strong_pb2_grpc.PassageServiceAsyncStub:
        """Its `PassageService`."""
        return strong_pb2_grpc.PassageServiceStub(self._channel)

    @cached_property
    def replication(self) -> replication_pb2_grpc.ReplicationServiceAsyncStub:
        """Its `ReplicationService`."""
        return replication_pb2_grpc.ReplicationServiceStub(self._channel)


@contextmanager
def rpc_errors(peer: str) -> Iterator[None]:
    """Convert a failed RPC to the member named `peer` into a `KvorumError`."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise status.from_rpc_error(error, peer) from error
