"""The autoscaler's lease and policies in the control group."""

from __future__ import annotations

from typing import NamedTuple

from kvorum.client.admin.failover import FailoverCaller
from kvorum.v1 import autoscaler_pb2


class ControllerLease(NamedTuple):
    """The caller's fencing token, 0 if it does not hold the lease, and the latest holder."""

    fence: int
    holder: str


class Policies:
    """Small values that every node receives. Names start with "autoscaler/".

    Every method needs the admin token and is safe to retry.
    """

    def __init__(self, failover: FailoverCaller) -> None:
        self._failover = failover

    async def get(self, name: str) -> bytes:
        """Return a policy; empty if it is not set."""
        request = autoscaler_pb2.GetPolicyRequest(name=name)
        response = await self._failover.call(lambda link: link.autoscaler.GetPolicy, request)
        return response.value

    async def set(self, name: str, value: bytes, *, fence: int | None = None) -> None:
        """Replace a policy with up to 64 KiB; an empty value removes it.

        Raises:
            LeaseExpiredError: `fence` is not the current token of the lease.
        """
        request = autoscaler_pb2.SetPolicyRequest(name=name, value=value, fence=fence or 0)
        await self._failover.call(lambda link: link.autoscaler.SetPolicy, request)

    async def lease(self, holder: str, ttl_s: float, *, fence: int = 0) -> ControllerLease:
        """Acquire the lease, or with a `fence` renew it. A `ttl_s` of 0 releases it."""
        request = autoscaler_pb2.UpdateLeaseRequest(
            holder=holder, fence=fence or 0, ttl_ms=round(ttl_s * 1000)
        )
        response = await self._failover.call(lambda link: link.autoscaler.UpdateLease, request)
        return ControllerLease(response.fence, response.holder)
