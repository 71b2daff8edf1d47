"""Group: one consensus group as the services of a node use it, wherever its leader is.

What the groups of a cluster are called, and who is in which.

Changes: wakes whoever looks at a machine after each step of its group.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final, Generic, Protocol, TypeVar

from kvorum.consensus import Status, Subscriber
from kvorum.consensus.interface import Event
from kvorum.consensus.machines import Kind, Machine, Result
from kvorum.placement import ClusterMap, Member

M_co = TypeVar("M_co", bound=Machine, covariant=True)

CONTROL: Final = "control"
"""The group of shard 0's members that knows namespaces, nodes and the map."""

CONTROL_SHARD: Final = 0

M = TypeVar("M", bound=Machine)

QUIET_S: Final = 1.0
"""Seconds after which whoever waits looks even so."""


class Group(Protocol, Generic[M_co]):
    """This node's replica of a group. Its methods are called on the node's event loop."""

    @property
    def name(self) -> str:
        """Name of the group: "control", "shard-3"."""
        ...

    @property
    def machine(self) -> M_co:
        """This replica's state. Linearizable right after `barrier`, else as of some time ago."""
        ...

    @property
    def now_ms(self) -> int:
        """The log's clock as this replica reckons it: what deadlines of commands are counted by."""
        ...

    async def submit(
        self, kind: Kind, body: bytes, deadline_s: float, *, until_ms: int | None = None
    ) -> Result:
        """Carry a command out exactly once, and return what it came to.

        It is proposed at the leader, wherever that is, and again in the same session if the leader
        changes or an answer is lost. When this returns, this replica has applied it too, unless
        that took longer than the deadline.

        Args:
            kind: what the command does.
            body: its body, as `kvorum.consensus.machines` writes it.
            deadline_s: seconds from now, above 0.
            until_ms: the last moment of the log's clock at which it may take effect; None for one
                that follows from `deadline_s`.

        Raises:
            UnavailableError: nobody led, or nobody could be reached: it took no effect.
            OverloadedError: too much waits: it took no effect.
            TooLargeError, InvalidArgumentError: it can never be proposed.
            OutcomeUnknownError: it may have taken effect, or may still do so until `until_ms`.
        """
        ...

    async def barrier(self, deadline_s: float) -> None:
        """Return once this replica has applied all that was acknowledged before the call.

        A read of `machine` right after it, before the event loop does anything else, is
        linearizable.

        Raises:
            UnavailableError: nobody could confirm in time to lead the group, or this replica is
                too far behind.
            OverloadedError: too many barriers wait.
        """
        ...

    def leader(self) -> str | None:
        """Return which node leads as far as this replica knows."""
        ...

    @property
    def is_leader(self) -> bool:
        """Whether this replica takes itself for the leader."""
        ...

    def status(self) -> Status:
        """Return what this replica knows of itself and of its group."""
        ...

    def subscribe(self, callback: Subscriber) -> Callable[[], None]:
        """Call `callback` with every event of the replica; see `Consensus.subscribe`."""
        ...

    async def transfer(self, to: str, deadline_s: float) -> None:
        """Hand leadership over; see `Consensus.transfer`."""
        ...


def shard_group(shard: int) -> str:
    """Return the name of a shard's group."""
    return f"shard-{shard}"


def members_of(cluster_map: ClusterMap, shard: int) -> tuple[Member, ...]:
    """Return the members of a shard, by zone: bit i of a manifest's zones is the i-th of them."""
    found = [member for member in cluster_map.members if member.shard == shard]
    return tuple(sorted(found, key=lambda member: member.zone))


class KeepaliveTimer:
    """Whether somebody who follows should hear something: news, or that there is none."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._due_s = self._loop.time()

    def is_due(self, *, has_news: bool) -> bool:
        """Return whether to say something now: not of each step of the group that is no news."""
        now_s = self._loop.time()
        if not has_news and now_s < self._due_s:
            return False
        self._due_s = now_s + QUIET_S
        return True


class ChangeNotifier(Generic[M]):
    """The steps of one group.

    Args:
        group: whose.
    """

    def __init__(self, group: Group[M]) -> None:
        self._group = group
        self._changed = asyncio.Event()
        group.subscribe(self._hear)

    def _hear(self, _: Event) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def rounds(self) -> AsyncIterator[M]:
        """Yield the machine now, then after each step, and each second, without an end."""
        while True:
            changed = self._changed
            yield self._group.machine
            try:
                async with asyncio.timeout(QUIET_S):
                    await changed.wait()
            except TimeoutError:
                pass
