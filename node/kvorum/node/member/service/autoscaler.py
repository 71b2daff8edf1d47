"""`AutoscalerService`: the autoscaler's lease and policies."""

from __future__ import annotations

from typing import Final

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.nodes import LEASE_MS_MAX
from kvorum.consensus.machines.encoding import Reader
from kvorum.core.errors import InvalidArgumentError, TooLargeError, UnavailableError, shown
from kvorum.core.validation import check_name, check_range
from kvorum.node.control.cluster.fencing import AUTOSCALER_LEASE, POLICY_PREFIX, check_fence
from kvorum.node.control.cluster.group import require_control
from kvorum.node.control.rpc.interceptor import Context, remaining_s
from kvorum.node.member.context import ServiceContext
from kvorum.v1 import autoscaler_pb2, autoscaler_pb2_grpc

_ATTEMPTS: Final = 3
_POLICY_NAME_CHARS_MAX: Final = 64


class AutoscalerService(autoscaler_pb2_grpc.AutoscalerServiceServicer):
    """Handlers of `AutoscalerService`."""

    def __init__(self, node: ServiceContext) -> None:
        self._node = node

    async def UpdateLease(
        self, request: autoscaler_pb2.UpdateLeaseRequest, context: Context
    ) -> autoscaler_pb2.UpdateLeaseResponse:
        """Acquire, renew or release the lease."""
        self._node.authorizer.admin(request.context, context)
        fence, ttl_ms = request.fence, request.ttl_ms
        check_range(ttl_ms, 0 if fence else 1, LEASE_MS_MAX, "ttl_ms")
        if not fence:
            check_name(request.holder, "holder")
            kind = Kind.ACQUIRE_LEASE
            body = commands.acquire_lease(AUTOSCALER_LEASE, request.holder, ttl_ms)
        elif ttl_ms:
            kind, body = Kind.RENEW_LEASE, commands.renew_lease(AUTOSCALER_LEASE, fence, ttl_ms)
        else:
            kind, body = Kind.RELEASE_LEASE, commands.release_lease(AUTOSCALER_LEASE, fence)
        control = require_control(self._node.groups.control)
        result = await control.submit(kind, body, remaining_s())
        held = control.machine.leases.table.get(AUTOSCALER_LEASE.encode())
        return autoscaler_pb2.UpdateLeaseResponse(
            fence=Reader(result.body).u64() if result.outcome is Outcome.OK else 0,
            holder="" if held is None else held.holder,
        )

    async def GetPolicy(
        self, request: autoscaler_pb2.GetPolicyRequest, context: Context
    ) -> autoscaler_pb2.GetPolicyResponse:
        """Return a policy."""
        self._node.authorizer.admin(request.context, context)
        _check_policy_name(request.name)
        machine = await self._node.groups.read_control(remaining_s())
        entry = machine.values.policies.get(request.name.encode())
        return autoscaler_pb2.GetPolicyResponse(value=b"" if entry is None else entry.value)

    async def SetPolicy(
        self, request: autoscaler_pb2.SetPolicyRequest, context: Context
    ) -> autoscaler_pb2.SetPolicyResponse:
        """Replace a policy.

        The write is conditional on the revision that was read together with the lease, so a
        delayed write cannot replace one of a later lease holder.
        """
        self._node.authorizer.admin(request.context, context)
        name, value = request.name, request.value
        _check_policy_name(name)
        if len(value) > commands.POLICY_BYTES_MAX:
            raise TooLargeError(
                f"the policy has {len(value)} bytes",
                field="value",
                limit=f"{commands.POLICY_BYTES_MAX} bytes",
            )
        outcome = Outcome.CONDITION
        for _ in range(_ATTEMPTS):
            machine = await self._node.groups.read_control(remaining_s())
            check_fence(machine, request.fence)
            entry = machine.values.policies.get(name.encode())
            if value == (b"" if entry is None else entry.value):
                return autoscaler_pb2.SetPolicyResponse()
            body = commands.set_policy(name, value, 0 if entry is None else entry.revision)
            result, _ = await self._node.control.submit(Kind.SET_POLICY, body, remaining_s())
            if (outcome := result.outcome) is Outcome.OK:
                return autoscaler_pb2.SetPolicyResponse()
        raise UnavailableError(f"the control group rejected policy {name}: {outcome.name}")


def _check_policy_name(name: str) -> None:
    is_plain = name.isascii() and name.isprintable() and len(name) <= _POLICY_NAME_CHARS_MAX
    if not (is_plain and name.startswith(POLICY_PREFIX)):
        raise InvalidArgumentError(
            f"invalid policy name {shown(name)}",
            field="name",
            limit=f"up to {_POLICY_NAME_CHARS_MAX} characters, starting with {POLICY_PREFIX}",
        )
