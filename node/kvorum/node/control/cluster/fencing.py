"""The lease of the active autoscaler, which fences the requests of its predecessors."""

from __future__ import annotations

from typing import Final

from kvorum.consensus.machines.control.commands import LeaseGuard
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core.errors import LeaseExpiredError

AUTOSCALER_LEASE: Final = "autoscaler"
POLICY_PREFIX: Final = "autoscaler/"


def check_fence(machine: ControlMachine, fence: int) -> LeaseGuard:
    """Return the guard for a request's fencing token; 0 is an operator's, unfenced request.

    Raises:
        LeaseExpiredError: it is not the current token.
    """
    guard = LeaseGuard(AUTOSCALER_LEASE, fence) if fence else LeaseGuard()
    if not machine.leases.allows(*guard, machine.clock_ms):
        raise LeaseExpiredError(f"the autoscaler lease with token {fence} has ended", field="fence")
    return guard
