"""Applies the hosts' logs to the blocks that a member holds of host namespaces.

Replication brings a member the same changes, but at no known time. A host that copied a block
before then would keep it, because its position is already past the change.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.cluster.slot_map import ALL_SLOTS
from kvorum.node.engine.clock import COUNTER_BITS
from kvorum.node.engine.events.base import RUN_KEYS_MAX, NamespaceId, host_leases_ms
from kvorum.node.engine.events.blocks import ApplyTombstone, DropOverwritten
from kvorum.node.engine.events.cluster import DropSuspects
from kvorum.node.ipc.change_messages import EraseOwner
from kvorum.node.member.context import ServiceContext
from kvorum.placement.hosts.changes import Action, Follower, HostChange
from kvorum.system import periodic
from kvorum.system.periodic import wait_for_event
from kvorum.v1 import edge_pb2

_LOG: Final = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_PAUSE_S: Final = 0.02
_WAIT_S: Final = 1.0
_CATCH_UP_MS: Final = 10_000


def has_host_namespace(node: ServiceContext) -> bool:
    """Return whether any namespace has the locality `host`."""
    return bool(host_leases_ms(node.driver.records()))


class LogFollower:
    """Follows the logs from this member's start. It got earlier changes with its blocks.

    Args:
        node: the member.
        state: its position.
        on_changes: called after `state` has received changes, and before they are applied.
        drop_overwritten: applies overwrites.
    """

    def __init__(
        self,
        node: ServiceContext,
        state: Follower,
        on_changes: Callable[[], None],
        drop_overwritten: Callable[[Sequence[DropOverwritten]], Awaitable[None]],
    ) -> None:
        self._node = node
        self._state = state
        self._on_changes = on_changes
        self._drop_overwritten = drop_overwritten
        self._complete_ms = 0  # the members' time when it last had all changes
        self._is_due = asyncio.Event()
        self._polled = asyncio.Event()

    async def may_send(self, blocks: edge_pb2.EdgeBlocks) -> bool:
        """Return whether the changes that a host's request needs are applied, or soon will be."""
        ends_s = time.monotonic() + _WAIT_S
        while blocks.after_change and not self._state.has_applied(blocks.after_change):
            self._is_due.set()
            left_s = ends_s - time.monotonic()
            if left_s <= 0 or not await wait_for_event(self._polled, left_s):
                return False
        return True

    async def run(self) -> NoReturn:
        """Poll until cancelled."""
        await self._node.groups.view.caught_up.wait()
        while True:
            self._is_due.clear()
            try:
                if has_host_namespace(self._node) and await self._apply_page():
                    await asyncio.sleep(0)
                    continue
            except KvorumError as error:
                _LOG.debug("cannot follow the hosts' logs: %s", error)
            self._polled.set()
            self._polled = asyncio.Event()
            earliest_s = time.monotonic() + _PAUSE_S
            await periodic.wait(self._is_due, _POLL_S)
            await asyncio.sleep(earliest_s - time.monotonic())

    async def _apply_page(self) -> bool:
        """Return whether more changes follow."""
        poll = self._state.poll(time.monotonic())
        page = await self._node.host_log.changes_after(poll.position)
        if page is None:
            self._state.start_at(None)
            return True
        changes = self._state.receive(poll, page)
        if changes is None:
            return True
        self._on_changes()
        is_lagging = poll.position is not None and poll.position.pending > 0
        for action, run in groupby(filter(self._is_relevant, changes), attrgetter("action")):
            if action is Action.DISCARD:
                if page.more:  # otherwise the log is short, and nothing is missing before it
                    await self._wait_for_deletes()
                for change in run:
                    await self._discard(change, is_lagging=is_lagging)
            elif action is Action.ERASE:
                for change in run:
                    name = NamespaceId(*change.name)
                    await self._node.driver.apply(EraseOwner(name, change.tag, change.clock))
            else:
                await self._apply(action, list(run))
        self._state.advance(poll, page)
        if not page.more:
            self._complete_ms = self._node.host_log.cluster_ms()
        return page.more

    def _is_relevant(self, change: HostChange) -> bool:
        if change.action in (Action.DISCARD, Action.ERASE):
            return True
        return change.action in (Action.DELETE, Action.OVERWRITE) and self._node.owns(change.slot)

    async def _wait_for_deletes(self) -> None:
        """Wait until the other members have passed on the deletes that the log has dropped."""
        clock = self._node.driver.clock
        found_ms = clock.now_ms()
        while self._node.lifecycle.current_ms() < found_ms:
            if clock.now_ms() > found_ms + _CATCH_UP_MS:  # they are away
                return
            await asyncio.sleep(_PAUSE_S)

    async def _discard(self, change: HostChange, *, is_lagging: bool) -> None:
        """Drop the blocks from before overwrites that are not in the log.

        Under load, all members can lag at once. An overwrite from before that must not cost them
        their pins.
        """
        was_applied = is_lagging and change.clock >> COUNTER_BITS < self._complete_ms
        if not change.clock or was_applied:
            return
        _LOG.warning("discarding older blocks, as their log requires: %s/%s", *change.name)
        event = DropSuspects(NamespaceId(*change.name), ALL_SLOTS, (change.clock,) * limits.SLOTS)
        while await self._node.driver.apply(event):
            pass

    async def _apply(self, action: Action, changes: Sequence[HostChange]) -> None:
        """Unlike on a host, timestamps decide, because a later store may already be here."""
        events: list[Any] = []
        for change in changes:
            name, keys = NamespaceId(*change.name), tuple(change.split_keys())
            if action is Action.DELETE:
                for start in range(0, len(keys), RUN_KEYS_MAX):
                    run = keys[start : start + RUN_KEYS_MAX]
                    events.append(ApplyTombstone(name, run, change.slot, change.clock))
            else:
                events += [DropOverwritten(name, key, change.slot, change.clock) for key in keys]
        apply = self._node.driver.apply_all if action is Action.DELETE else self._drop_overwritten
        for start in range(0, len(events), limits.BATCH_ITEMS_MAX):
            await apply(events[start : start + limits.BATCH_ITEMS_MAX])
