"""The hot slots of the cluster and their mirrors, as this node knows them.

A slot is hot while any member measures it as hot. Every zone then keeps its own copies of the
blocks read from it. That splits the reads among the members, so a hot slot stays hot down to a
quarter of the threshold.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import Final

from kvorum.core import limits
from kvorum.node.engine.events.cluster import HOT_MAX
from kvorum.placement.mirrors import MirrorPlan, ReadLoad
from kvorum.v1 import cluster_pb2
from kvorum.v1.mirrors import mirror_messages

MEAN_MULTIPLE: Final = 8
"""A slot is hot at this multiple of the mean reads per slot. Extra copies displace other blocks."""

SHARE_MIN: Final = 1 / 20
"""Lower bound on the threshold, as a share of the node's reads."""

SHARE_MAX: Final = 1 / 4
"""Upper bound on the threshold, for workloads with few prompts."""

READS_MIN: Final = 256
"""Minimum block reads in about two minutes; below it, extra copies cost more than they save."""

_COOL_DOWN_SHARE: Final = 1 / 4


class HotSlots:
    """The union of the hot slots that the members report.

    Attributes:
        enabled: if false, this node neither reports nor accepts hot slots.
        own: slots that this node measured as hot.
        served: the hot slots that this node serves, as last sent to the engine.
        mirrors: the latest plan that this node has made or received.
        loads: on the member that plans, the other members' loads with their time of arrival.
        published: the hot slots and mirrors that clients receive.
    """

    def __init__(self, *, enabled: bool = True) -> None:
        self.enabled = enabled
        self.own: frozenset[int] = frozenset()
        self.served: tuple[int, ...] = ()
        self.mirrors: MirrorPlan = {}
        self.loads: dict[str, tuple[float, ReadLoad]] = {}
        self.published = cluster_pb2.WatchTopologyResponse()
        self._changed: asyncio.Future[None] | None = None
        self._reports: dict[str, frozenset[int]] = {}
        self._slots: frozenset[int] | None = None

    @property
    def slots(self) -> frozenset[int]:
        """The slots that any member reports, or that have mirrors."""
        if self._slots is None:
            self._slots = self.own.union(*self._reports.values(), (at for _, at in self.mirrors))
        return self._slots

    def publish(self, mirrors: MirrorPlan) -> None:
        """Adopt a plan, and notify the clients of any change."""
        is_same, self.mirrors, self._slots = mirrors == self.mirrors, mirrors, None
        if not is_same or self.slots != set(self.published.hot_slots):
            self.published = cluster_pb2.WatchTopologyResponse(
                hot_slots=sorted(self.slots), mirrors=mirror_messages(mirrors)
            )
            self.changed().set_result(None)
            self._changed = None

    def changed(self) -> asyncio.Future[None]:
        """Return a shared future that completes when `published` is replaced. Do not cancel it."""
        self._changed = self._changed or asyncio.get_running_loop().create_future()
        return self._changed

    def measure(self, reads: Iterable[tuple[int, int]], total: int, slots: int) -> None:
        """Update `own` from recent local reads.

        Args:
            reads: (slot, blocks read) for the most-read slots.
            total: blocks read in all slots.
            slots: number of slots that were read.
        """
        if self.enabled:
            share = min(max(MEAN_MULTIPLE / max(slots, 1), SHARE_MIN), SHARE_MAX)
            threshold = max(total * share, READS_MIN)
            self.own = frozenset(
                slot
                for slot, count in reads
                if count >= (threshold * _COOL_DOWN_SHARE if slot in self.slots else threshold)
            )
            self._slots = None

    def record_report(self, name: str, slots: Collection[int]) -> None:
        """Replace the hot slots reported by another member."""
        if not self.enabled:
            return
        reported = frozenset(slot for slot in list(slots)[:HOT_MAX] if slot < limits.SLOTS)
        if reported == self._reports.get(name, frozenset()):
            return
        if reported:
            self._reports[name] = reported
        else:
            del self._reports[name]
        self._slots = None

    @property
    def reporters(self) -> tuple[str, ...]:
        """The other members that report any hot slot."""
        return tuple(self._reports)
