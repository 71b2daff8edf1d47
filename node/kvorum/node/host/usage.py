"""Passes engines' usage reports to the members, so that those serve no further connections."""

# ruff: noqa: N802  # gRPC names the methods of its services

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvorum.core.validation import check_name
from kvorum.node.control.rpc.context import Authorizer
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.control.rpc.proto_conversion import check_report
from kvorum.v1 import host_pb2, usage_pb2


class UsageRelay:
    """A host's handlers of `UsageService`. `send` calls a member of the control group."""

    def __init__(
        self,
        authorizer: Authorizer,
        send: Callable[[host_pb2.HostCall, float], Awaitable[host_pb2.HostResult]],
    ) -> None:
        self._authorizer = authorizer
        self._send = send

    async def ReportUsage(
        self, request: usage_pb2.ReportUsageRequest, context: Context
    ) -> usage_pb2.ReportUsageResponse:
        """Return once the members have recorded a report."""
        self._authorizer.tenant(request.context, context)
        check_report(request)
        await self._relay(host_pb2.HostCall(usage=request), context)
        return usage_pb2.ReportUsageResponse()

    async def GetHotKeys(
        self, request: usage_pb2.GetHotKeysRequest, context: Context
    ) -> usage_pb2.GetHotKeysResponse:
        """Return the free blocks of a namespace, unless the caller has them."""
        self._authorizer.tenant(request.context, context)
        check_name(request.namespace, "namespace")
        return (await self._relay(host_pb2.HostCall(hot_keys=request), context)).hot_keys

    async def _relay(self, call: host_pb2.HostCall, context: Context) -> host_pb2.HostResult:
        call.DiscardUnknownFields()  # a message that is too large would end the host's stream
        headers = dict(context.invocation_metadata() or ())
        call.authorization = str(headers.get("authorization", ""))
        return await self._send(call, remaining_s())
