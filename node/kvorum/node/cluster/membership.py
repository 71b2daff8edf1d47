"""Membership: which members answer, and which life of each it is.

It remembers what heartbeats found; it sends none. A member that has not answered for
`down_after_ms` is down; before that, one lost heartbeat changes nothing.

HotSlots: which slots are read so much that every zone takes copies of what is read of them.

A slot is hot as soon as one member finds so by its own reads, and until none does any more. Once
every zone reads its own copies, each member sees a part of the reads only, and the one that should
hold the blocks perhaps none. So a slot stays hot at a quarter of what makes it hot.

Absences: which members of the shard are away for so long that others stand in for them.

Spreading: finds out which slots are hot, and has the engine ask for what is read of them here.

What the engine asks for comes by way of `Refetching`, and `Returning` lets it go when the slot has
cooled. Clients hear of hot slots by `WatchTopology`.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import IncarnationError, KvorumError
from kvorum.node.clock import Clock
from kvorum.node.cluster.slot_map import ServedSlots
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.events import HOT_MAX, SetHot
from kvorum.placement import ClusterMap, Member

OVER_MEAN: Final = 8
"""Times the mean of all slots that are read, from which on a slot is hot: copies take room from
blocks that are read as well."""

SHARE_MIN: Final = 1 / 20
"""Part of a node's reads that it has at least: `bench.load_planner` begins there, too."""

SHARE_MAX: Final = 1 / 4
"""Part of them that does whatever the mean is, as where there are few prompts."""

READS_MIN: Final = 256
"""Blocks read of it in about the last two minutes, below which it isn't: copies would not pay."""

_COOL: Final = 1 / 4
_LOG: Final = logging.getLogger(__name__)

LOOK_S: Final = 5.0
"""Seconds between two looks at what is read."""


class HotSlots:
    """What the members say, put together.

    Args:
        enabled: whether this node takes part. If not, it neither says nor hears anything.

    Attributes:
        own: those that this node says are hot.
        slots: those that any member does.
        here: those of them that this node serves, as its engine was told.
    """

    def __init__(self, *, enabled: bool = True) -> None:
        self.enabled = enabled
        self.own: frozenset[int] = frozenset()
        self.slots: frozenset[int] = frozenset()
        self.here: tuple[int, ...] = ()
        self._told: dict[str, frozenset[int]] = {}

    def measure(self, reads: Iterable[tuple[int, int]], total: int, slots: int) -> None:
        """Judge by what was read here lately.

        Args:
            reads: the slots that were read most, each with its blocks.
            total: blocks of all slots together.
            slots: how many slots were read.
        """
        if self.enabled:
            share = min(max(OVER_MEAN / max(slots, 1), SHARE_MIN), SHARE_MAX)
            least = max(total * share, READS_MIN)
            self.own = frozenset(
                slot
                for slot, count in reads
                if count >= (least * _COOL if slot in self.slots else least)
            )
            self._join()

    def heard(self, name: str, slots: Collection[int]) -> None:
        """Hear which slots another member says are hot, all of them each time."""
        if not self.enabled:
            return
        told = frozenset(slot for slot in list(slots)[:HOT_MAX] if slot < limits.SLOTS)
        if told == self._told.get(name, frozenset()):
            return
        if told:
            self._told[name] = told
        else:
            del self._told[name]
        self._join()

    @property
    def tellers(self) -> tuple[str, ...]:
        """The other members that say so of any."""
        return tuple(self._told)

    def _join(self) -> None:
        self.slots = self.own.union(*self._told.values())


class MemberState(enum.IntEnum):
    """Health of a member; numbers equal `kvorum.v1.MemberState`."""

    UNKNOWN = 0
    UP = 1
    DOWN = 2
    DRAINING = 3


@dataclass(slots=True)
class _Member:
    heard_ms: int
    incarnation: int = 0
    draining: bool = False


class Membership:
    """What this node thinks of the other members.

    Args:
        cluster_map: all members.
        own_name: the member that this node is.
        clock: time.
        down_after_ms: how long a member may be silent.
        hot: which slots the members say are read much.

    Attributes:
        hot: see above.
    """

    def __init__(
        self,
        cluster_map: ClusterMap,
        own_name: str,
        clock: Clock,
        down_after_ms: int,
        hot: HotSlots | None = None,
    ) -> None:
        self.hot = hot or HotSlots(enabled=False)
        self._clock = clock
        self._down_after_ms = down_after_ms
        born_ms = clock.now_ms()
        self._members = {
            member.name: _Member(born_ms)
            for member in cluster_map.members
            if member.name != own_name
        }

    def heard(self, name: str, incarnation: int, *, draining: bool) -> bool:
        """Note that a member answered; return whether it was born again since.

        Raises:
            IncarnationError: a later life of that member was heard before; this one is a ghost.
        """
        born_again = self.called(name, incarnation, draining=draining)
        self._members[name].heard_ms = self._clock.now_ms()
        return born_again

    def called(self, name: str, incarnation: int, *, draining: bool) -> bool:
        """Note that a member called; return whether it was born again since.

        It does not count as an answer: a member that can call and cannot be called serves nobody.

        Raises:
            IncarnationError: a later life of that member was heard before; this one is a ghost.
        """
        self.require_current(name, incarnation)
        member = self._members[name]
        born_again = incarnation > member.incarnation
        member.incarnation = incarnation
        member.draining = draining
        return born_again

    def require_current(self, name: str, incarnation: int) -> None:
        """Check that a member speaks in its latest life.

        Raises:
            IncarnationError: a later life of it was heard before; this one is a ghost.
        """
        latest = self._members[name].incarnation
        if incarnation < latest:
            raise IncarnationError(
                f"{name} has the incarnation {latest} by now",
                field="caller.incarnation",
                limit=f"at least {latest}",
            )

    def silent_ms(self, name: str) -> int:
        """Return for how long a member has not answered, since this node's birth at most."""
        return self._clock.now_ms() - self._members[name].heard_ms

    def knows(self, name: str) -> bool:
        """Return whether `name` is another member of the cluster."""
        return name in self._members

    def incarnation(self, name: str) -> int:
        """Return a member's birth number; 0 if it was never heard."""
        return self._members[name].incarnation

    def state(self, name: str) -> MemberState:
        """Return what this node thinks of a member; UNKNOWN until it could have answered."""
        member = self._members[name]
        if self.silent_ms(name) > self._down_after_ms:
            return MemberState.DOWN
        if not member.incarnation:
            return MemberState.UNKNOWN
        return MemberState.DRAINING if member.draining else MemberState.UP


class AbsenceTracker:
    """The members whose copies others hold meanwhile.

    A member that is away for a moment comes back with what it has, and its pipe brings the rest.
    One that stays away leaves blocks with a copy fewer: then the next zone takes one.

    Args:
        peers: the other members of this node's shard.
        membership: when they answered last.
        after_s: how long a member may be silent before others stand in; 0 for ever.

    Attributes:
        names: of those that are away, as of the last look.
    """

    def __init__(self, peers: Iterable[Member], membership: Membership, after_s: float) -> None:
        self.names: frozenset[str] = frozenset()
        self._peers = tuple(peers)
        self._membership = membership
        self._after_ms = round(after_s * 1000)

    def look(self) -> frozenset[str]:
        """Find out who is away now."""
        self.names = frozenset(
            peer.name
            for peer in self._peers
            if self._after_ms and self._membership.silent_ms(peer.name) > self._after_ms
        )
        return self.names


class HotSlotMonitor:
    """Keeps the hot slots of one node current.

    Args:
        membership: knows what the other members say, and who is down.
        standing: which slots this node serves.
        driver: the engine.
    """

    def __init__(self, membership: Membership, standing: ServedSlots, driver: AsyncDriver) -> None:
        self._membership = membership
        self._standing = standing
        self._driver = driver

    async def run(self) -> None:
        """Go on until cancelled; not at all if this node takes no part."""
        while self._membership.hot.enabled:
            await asyncio.sleep(LOOK_S)
            try:
                await self._look()
            except KvorumError as error:
                _LOG.warning("hot slots are not known: %s", error)

    async def _look(self) -> None:
        hot, known = self._membership.hot, self._membership.hot.own
        status = await self._driver.status()
        hot.measure(status.hot_slots, status.recent_reads, status.recent_slots)
        if hot.own != known:
            _LOG.info("hot slots: %s", ", ".join(map(str, sorted(hot.own))) or "none")
        for name in hot.tellers:
            if self._membership.state(name) is MemberState.DOWN:
                hot.heard(name, ())
        here = tuple(sorted(filter(self._standing.serves, hot.slots)))
        if here != hot.here:
            await self._driver.tell(SetHot(here))
            hot.here = here
