"""The interface to a consensus group, the names of groups, and change notification."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator, Callable
from typing import Final, Generic, Protocol, TypeVar

from kvorum.consensus.interface import Event, Status, Subscriber
from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import Kind, Proposal, Result
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.core import error_fields
from kvorum.core.errors import UnavailableError
from kvorum.system import periodic

M_co = TypeVar("M_co", bound=Machine, covariant=True)

CONTROL: Final = "control"
"""The group, on shard 0's members, that stores namespaces, nodes and the cluster map."""

CONTROL_SHARD: Final = 0

M = TypeVar("M", bound=Machine)

KEEPALIVE_S: Final = 1.0
"""Longest wait for a change, and the interval between keepalives."""


class Group(Protocol, Generic[M_co]):
    """The local replica of a consensus group. Call its methods on the node's event loop."""

    @property
    def name(self) -> str:
        """The group's name, such as "control" or "shard-3"."""

    @property
    def machine(self) -> M_co:
        """The local state machine. Reads are linearizable right after `barrier`, else stale."""

    @property
    def now_ms(self) -> int:
        """This replica's estimate of log time, in which command deadlines are expressed."""

    async def submit(
        self,
        kind: Kind,
        body: bytes,
        deadline_s: float,
        *,
        until_ms: int | None = None,
        write: Proposal | None = None,
    ) -> Result:
        """Apply a command exactly once and return its result.

        The command is forwarded to the leader, and retried in the same session if the leader
        changes or a response is lost. On return the local replica has applied it too, unless that
        took longer than the deadline.

        Args:
            kind: the command type.
            body: the command body, encoded by `kvorum.consensus.machines`.
            deadline_s: timeout in seconds, above 0.
            until_ms: the last log time at which it may be applied; None derives it from
                `deadline_s`.
            write: a client's session and sequence number, to use instead of this node's. If a
                command was already applied with them, its result is returned.

        Raises:
            UnavailableError: no leader was reachable; not applied.
            OverloadedError: too many commands are pending, or the disks are full; not applied.
            TooLargeError, InvalidArgumentError: the command is invalid.
            OutcomeUnknownError: it may have been applied, or may be until `until_ms`.
        """

    async def barrier(self, deadline_s: float) -> None:
        """Wait until this replica has applied everything acknowledged before the call.

        A read of `machine` is then linearizable, provided there is no `await` in between.

        Raises:
            UnavailableError: no leader confirmed in time, or this replica is too far behind.
            OverloadedError: too many barriers are pending.
        """

    def leader(self) -> str | None:
        """Return the leader known to this replica, if any."""

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it is the leader."""

    def status(self) -> Status:
        """Return this replica's status."""

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """Call `callback` with every event of the replica; see `Consensus.subscribe`."""


def require_control(control: Group[ControlMachine] | None) -> Group[ControlMachine]:
    """Return the local replica of the control group, or raise `UnavailableError`."""
    if control is None:
        raise UnavailableError(
            "this node is not a member of the control group",
            field=error_fields.GROUP,
            hint="use a node of shard 0",
        )
    return control


def shard_group(shard: int) -> str:
    """Return the name of a shard's group."""
    return f"shard-{shard}"


class KeepaliveTimer:
    """Decides when to send to a watcher: on every change, and at each tick of `KEEPALIVE_S`."""

    def __init__(self) -> None:
        self._has_ticked = True

    def is_due(self, *, has_changes: bool) -> bool:
        """Return whether to send now."""
        if not self._has_ticked:
            return has_changes
        self._has_ticked = False
        periodic.call_at_tick(KEEPALIVE_S, self._on_tick)
        return True

    def _on_tick(self) -> None:
        self._has_ticked = True


class ChangeNotifier(Generic[M]):
    """Wakes observers of a state machine after each event of its group."""

    def __init__(self, group: Group[M]) -> None:
        self._group = group
        self._changed = asyncio.Event()
        self._awaits_tick = False
        group.subscribe(self._on_event)

    def _on_event(self, _: Event) -> None:
        self._wake()

    def _on_tick(self) -> None:
        self._awaits_tick = False
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def changes(self) -> AsyncIterator[M]:
        """Yield the machine now, after each event, and at each tick of `KEEPALIVE_S`."""
        while True:
            changed = self._changed
            if not self._awaits_tick:
                self._awaits_tick = True
                periodic.call_at_tick(KEEPALIVE_S, self._on_tick)
            yield self._group.machine
            await changed.wait()


class AppliedIndex:
    """A replica's applied index, and the tasks that wait for it to advance."""

    def __init__(self, index: int) -> None:
        self.index = index
        self._order = itertools.count()
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def advance(self, index: int) -> None:
        """Record that everything up to `index` is applied."""
        self.index = max(self.index, index)
        while self._waiting and self._waiting[0][0] <= self.index:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():
                future.set_result(None)

    async def wait_applied(self, index: int) -> None:
        """Wait until `index` is applied. The caller sets the timeout."""
        if index <= self.index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._order), future))
        await future
