"""A host's end of its `Attach` stream to each member."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Sequence
from typing import Final, TypeAlias

import grpc.aio

from kvorum.core.errors import DeadlineError, KvorumError, OverloadedError, UnavailableError
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.host_changes import CALLS_MAX
from kvorum.node.control.cluster.peer import Peer, rpc_errors
from kvorum.placement.topology import Member
from kvorum.v1 import common_pb2, host_pb2, status

ENGINE_CALLS_MAX: Final = CALLS_MAX // 4
"""Unanswered calls from which engines' requests are refused, so that the lease is still renewed."""
_FOR_ENGINES: Final = ("locate", "describe", "usage", "hot_keys")

_Reply: TypeAlias = "asyncio.Future[host_pb2.HostResult | KvorumError]"


class _Stream:
    """One RPC.

    Attributes:
        unanswered: by id. It includes abandoned calls, which are still in the member's queue.
    """

    def __init__(self, peer: Peer, first: host_pb2.AttachRequest) -> None:
        self.unanswered: dict[int, _Reply] = {}
        self.is_open = True
        self._name = peer.name
        self._rpc = peer.directory.Attach(metadata=peer.metadata)
        self._ids = itertools.count(1)
        self._next = first
        self._is_due = asyncio.Event()
        self._tasks = asyncio.create_task(self._write()), asyncio.create_task(self._read())

    def send(self, call: host_pb2.HostCall) -> _Reply:
        """Add a call to the next message."""
        call.id = next(self._ids)
        self._next.calls.append(call)
        self._is_due.set()
        reply = self.unanswered[call.id] = asyncio.get_running_loop().create_future()
        return reply

    def close(self, error: KvorumError | None = None) -> None:
        """End the RPC, and fail its calls."""
        self.is_open = False
        self._rpc.cancel()
        for task in self._tasks:
            task.cancel()
        for reply in self.unanswered.values():
            if not reply.done():
                reply.set_result(error or UnavailableError(f"{self._name}: the stream has ended"))

    async def _write(self) -> None:
        with contextlib.suppress(grpc.aio.BaseError, grpc.RpcError, asyncio.InvalidStateError):
            while await self._is_due.wait():  # `_read` gets the reason for a failure
                self._is_due.clear()
                request, self._next = self._next, host_pb2.AttachRequest()
                await self._rpc.write(request)

    async def _read(self) -> None:
        failure = None
        try:
            with rpc_errors(self._name):
                while isinstance(response := await self._rpc.read(), host_pb2.AttachResponse):
                    for result in response.results:
                        reply = self.unanswered.pop(result.id, None)
                        if reply is not None and not reply.done():
                            reply.set_result(result)
        except KvorumError as error:
            failure = error
        finally:
            self.close(failure)


class MemberLinks:
    """Sends a host's calls to the members. A stream opens with its first call.

    Attributes:
        unreachable: the members whose last poll has failed.
    """

    def __init__(
        self, host: host_pb2.Host, context: common_pb2.RequestContext, channels: PeerChannels
    ) -> None:
        self.unreachable: set[Member] = set()
        self._host = host
        self._context = context
        self._channels = channels
        self._streams: dict[Member, _Stream] = {}

    def ranked(self, members: Sequence[Member]) -> list[Member]:
        """Return the reachable ones among some members, or else all, in a random order."""
        found = [member for member in members if member not in self.unreachable] or list(members)
        random.shuffle(found)  # all hosts may be in one zone, so the nearest would get all calls
        return found

    async def call(
        self, member: Member, call: host_pb2.HostCall, timeout_s: float
    ) -> host_pb2.HostResult:
        """Return a call's result.

        Raises:
            KvorumError: the call or the stream failed.
        """
        stream = self._streams.get(member)
        if stream is None or not stream.is_open:
            first = host_pb2.AttachRequest(context=self._context, host=self._host)
            stream = self._streams[member] = _Stream(self._channels.peer(member), first)
        calls_max = ENGINE_CALLS_MAX if call.WhichOneof("request") in _FOR_ENGINES else CALLS_MAX
        if len(stream.unanswered) >= calls_max:
            raise OverloadedError(f"{member.name} has not answered {calls_max} calls")
        try:
            async with asyncio.timeout(timeout_s):
                result = await stream.send(call)
        except TimeoutError:
            raise DeadlineError(f"{member.name}: no response in {timeout_s:g} s") from None
        if isinstance(result, KvorumError):
            raise result
        if result.HasField("error"):
            raise status.from_detail(result.error)
        return result

    async def locate(
        self, member: Member, request: host_pb2.LocateRequest, timeout_s: float
    ) -> host_pb2.LocateResponse:
        """See `DirectoryLinks`."""
        return (await self.call(member, host_pb2.HostCall(locate=request), timeout_s)).locate

    def reset(self, member: Member) -> None:
        """End the stream to a member."""
        if (stream := self._streams.pop(member, None)) is not None:
            stream.close()

    def close(self) -> None:
        """End all streams."""
        for member in list(self._streams):
            self.reset(member)
