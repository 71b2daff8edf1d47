"""The gRPC client for the consensus groups on other members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

import grpc.aio

from kvorum.core import error_fields
from kvorum.core.errors import (
    DeadlineError,
    ErrorCode,
    KvorumError,
    OutcomeUnknownError,
    UnavailableError,
)
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.cluster.control_view import ControlUpdate, update_of
from kvorum.node.control.cluster.peer import Peer, rpc_errors
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.placement.hosts.grants import Scope
from kvorum.v1 import group_pb2, status

_DEFINITE = frozenset(
    {
        ErrorCode.NOT_LEADER,
        ErrorCode.REPLICA_STOPPED,
        ErrorCode.OVERLOADED,
        ErrorCode.ARENA_FULL,
        ErrorCode.TOO_LARGE,
        ErrorCode.INVALID_ARGUMENT,
        ErrorCode.MAP_MISMATCH,
        ErrorCode.UNAUTHENTICATED,
        ErrorCode.PERMISSION_DENIED,
        ErrorCode.PROTOCOL_VERSION,
    }
)
"""Errors that guarantee that the command was not proposed."""


class GroupClient:
    """Client of `GroupService`. `map_digest` is the digest of the cluster file."""

    def __init__(
        self, map_store: ClusterMapStore, channels: PeerChannels, map_digest: bytes
    ) -> None:
        self._map_store = map_store
        self._channels = channels
        self._request_context = request_context(map_digest)
        self._peers: dict[str, Peer] = {}

    def knows(self, name: str) -> bool:
        """Return whether `name` is a member of the cluster."""
        return self._map_store.map.has_member(name)

    async def propose(
        self, name: str, group: str, command: bytes, timeout_s: float
    ) -> tuple[int, bytes]:
        """Propose a command on the leader `name`; return its log index and result.

        Raises:
            OutcomeUnknownError: no response arrived, or the leader does not know the outcome.
            KvorumError: it was not proposed.
        """
        request = group_pb2.ProposeRequest(
            context=self._request_context, group=group, command=command
        )
        try:
            response = await self._peer(name).groups.Propose(
                request, timeout=timeout_s, metadata=self._channels.metadata
            )
        except grpc.aio.AioRpcError as error:
            raise _proposal_error(error, name) from error
        return response.index, response.result

    async def barrier(self, name: str, group: str, timeout_s: float) -> int:
        """Return a read index from the leader `name`.

        Raises:
            KvorumError: it is not the leader or did not respond.
        """
        request = group_pb2.BarrierRequest(context=self._request_context, group=group)
        peer = self._peer(name)
        response = await peer.call(peer.groups.Barrier, request, timeout_s)
        return response.index

    async def submit(
        self,
        name: str,
        group: str,
        command: tuple[int, bytes],
        timeout_s: float,
        *,
        only_if_listed: bool = False,
    ) -> tuple[bytes, int]:
        """Submit a (kind, body) command through the group member `name`; see `SubmitRequest`.

        Returns:
            The result, and the state machine's revision after it.

        Raises:
            OutcomeUnknownError: no response arrived, or the member does not know the outcome.
            KvorumError: it was not applied.
        """
        kind, body = command
        request = group_pb2.SubmitRequest(
            context=self._request_context,
            group=group,
            kind=kind,
            body=body,
            only_if_listed=only_if_listed,
        )
        try:
            response = await self._peer(name).groups.Submit(
                request, timeout=timeout_s, metadata=self._channels.metadata
            )
        except grpc.aio.AioRpcError as error:
            raise _proposal_error(error, name) from error
        return response.result, response.revision

    async def wait_applied(self, name: str, revision: int, timeout_s: float) -> None:
        """Wait until the node `name` has applied a control revision.

        Raises:
            KvorumError: it timed out or did not respond.
        """
        request = group_pb2.SettleRequest(context=self._request_context, revision=revision)
        await self._settle(name, request, timeout_s)

    async def committed_revision(self, name: str, timeout_s: float) -> int:
        """Return a control revision that includes all changes committed before the call.

        Raises:
            KvorumError: the control group's member `name` has no quorum or did not respond.
        """
        request = group_pb2.SettleRequest(context=self._request_context, barrier=True)
        response = await self._settle(name, request, timeout_s)
        return response.committed_revision

    async def leases_left_s(
        self, name: str, hosts: Sequence[str], scope: Scope, timeout_s: float
    ) -> dict[str, float]:
        """Return for how long each host may serve under a lease from the member `name`.

        Raises:
            KvorumError: it did not respond.
        """
        request = group_pb2.SettleRequest(
            context=self._request_context,
            hosts=hosts,
            tenant=scope.tenant,
            namespace=scope.namespace,
        )
        response = await self._settle(name, request, timeout_s)
        return {host: left_ms / 1000 for host, left_ms in response.leases_left_ms.items()}

    async def follow(self, name: str, revision: int) -> AsyncIterator[ControlUpdate]:
        """Yield the control updates after `revision` as `name` applies them.

        Raises:
            KvorumError: `name` is unreachable or not in the control group.
        """
        request = group_pb2.FollowRequest(context=self._request_context, revision=revision)
        call = self._peer(name).groups.Follow(request, metadata=self._channels.metadata)
        try:
            with rpc_errors(name):
                async for response in call:
                    yield update_of(response)
        finally:
            call.cancel()

    async def _settle(
        self, name: str, request: group_pb2.SettleRequest, timeout_s: float
    ) -> group_pb2.SettleResponse:
        peer = self._peer(name)
        return await peer.call(peer.groups.Settle, request, timeout_s)

    def _peer(self, name: str) -> Peer:
        if not self.knows(name):
            raise UnavailableError(f"{name} is not a member of the cluster")
        if name not in self._peers:
            channel = self._channels.batches(self._map_store.map.member(name)).channel
            self._peers[name] = Peer(name, channel, self._channels.metadata)
        return self._peers[name]


def _proposal_error(error: grpc.aio.AioRpcError, name: str) -> KvorumError:
    """Convert a failed proposal to an error. The outcome is unknown unless the member says so."""
    found = status.from_rpc_error(error, name)
    has_detail = any(key == status.DETAILS_KEY for key, _ in error.trailing_metadata() or ())
    if isinstance(found, OutcomeUnknownError):
        return found
    if has_detail and (found.code in _DEFINITE or _was_not_proposed(found)):
        return found
    return OutcomeUnknownError(
        f"no result from {name}, so the command may have been applied: {found}"
    )


def _was_not_proposed(error: KvorumError) -> bool:
    """Whether the member proposed nothing, as it lacks the group or had no time left."""
    return type(error) in (UnavailableError, DeadlineError) and error.field == error_fields.GROUP
