"""When a member of the control group may renew a host's lease; see docs/design/hosts.md.

For each poll, the member performs the steps that `Lessor.steps` yields, and responds with
`Lessor.page`. If a step fails, so does the poll. None of this is replicated state.
"""

from __future__ import annotations

import contextlib
import enum
import math
from collections.abc import Iterator
from typing import Final, NamedTuple, Protocol

from kvorum.consensus.machines.control.host_logs import HostLogs, RosterEntry
from kvorum.placement.hosts.changes import Page, Poll

BARRIER_SHARED_S: Final = 0.5
"""Polls share a read barrier for this long, so that more hosts cause no more of them."""


class ControlReplica(Protocol):
    """The member's copy of the control state, which may be behind, and advances during a step."""

    @property
    def revision(self) -> int:
        """The last control revision."""

    @property
    def host_logs(self) -> HostLogs:
        """The logs and the roster."""


class LeaseRequest(NamedTuple):
    """A poll, with the host's control revision and the member's monotonic time at its arrival."""

    host: RosterEntry
    poll: Poll
    revision: int
    received_s: float


class Step(enum.Enum):
    """What a member does before it answers a poll.

    Attributes:
        PASS_BARRIER: wait for a read barrier that starts from now on, inside `Lessor.barrier`.
        ENROLL: commit an `Enroll` of the host.
    """

    PASS_BARRIER = enum.auto()
    ENROLL = enum.auto()


class Lessor:
    """Grants the leases of one run of a member.

    Invariant: the replica has all changes that were committed before `barrier_s`.

    Attributes:
        barrier_s: when the last successful read barrier began, on the member's monotonic clock.
    """

    def __init__(self) -> None:
        self.barrier_s = -math.inf

    @contextlib.contextmanager
    def barrier(self, now_s: float) -> Iterator[None]:
        """Enclose a read barrier, which must raise if it fails.

        Only its start counts, because it may miss a change that is committed while it runs.
        """
        yield
        self.barrier_s = max(self.barrier_s, now_s)

    def steps(self, replica: ControlReplica, request: LeaseRequest, now_s: float) -> Iterator[Step]:
        """Yield what must precede the page. Each step must end before the next is requested."""
        is_recent = now_s - self.barrier_s < BARRIER_SHARED_S
        is_behind = request.revision > replica.revision
        if not is_recent or is_behind or replica.host_logs.needs_barrier(request.poll):
            yield Step.PASS_BARRIER
        if replica.host_logs.roster.get(request.host.name) != request.host:
            yield Step.ENROLL
            yield Step.PASS_BARRIER

    def page(self, replica: ControlReplica, request: LeaseRequest) -> Page | None:
        """Return the response; None if the host's state is not from this cluster's history."""
        if request.revision > replica.revision:
            return None
        return replica.host_logs.read(request.poll.position, self.barrier_s - request.received_s)
