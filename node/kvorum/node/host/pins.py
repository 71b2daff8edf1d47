"""Keeps each of a host's pins on a second host, so that losing one host loses no pinned block.

Both holders do the same, and neither remembers the other: the directory names it. Unpins do not
travel here, but in the members' logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from typing import Final, NoReturn

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.driver import EngineClient
from kvorum.node.engine.events import ListPins, ListPrefixes, NamespaceId, NamespaceRecord, PinMark
from kvorum.node.host.locator import Locator
from kvorum.node.host.peers import HostPeers, blocks_message
from kvorum.node.mirror import FILL_S_MAX
from kvorum.node.replication.zone_copies import ALL_SLOTS
from kvorum.node.runtime import wait_for_event
from kvorum.v1 import host_pb2, replication_pb2

_LOG: Final = logging.getLogger(__name__)

CHECK_S: Final = 60.0
"""Interval at which all pins are checked even if no host has come or gone."""
_PAUSE_S: Final = 2.0
_PAUSE_FACTOR: Final = 10
"""Checks take at most a tenth of the time, however often hosts come and go."""
_HOSTS_MAX: Final = 3
"""Hosts that are offered one pin."""


class PinCopies:
    """Sends pins to other hosts.

    Attributes:
        single_pins: pinned blocks that had no second holder at the last check.
    """

    def __init__(
        self, own: host_pb2.Host, driver: EngineClient, locator: Locator, peers: HostPeers
    ) -> None:
        self.single_pins = 0
        self._own = own
        self._driver = driver
        self._locator = locator
        self._peers = peers
        self._sent: dict[NamespaceId, int] = {}  # the position in `ListPins`
        self._is_due = asyncio.Event()

    def check_soon(self) -> None:
        """Have all pins checked."""
        self._is_due.set()

    async def send_new(self, record: NamespaceRecord, timeout_s: float) -> None:
        """Send the pins that were made since the last call; what is left follows later."""
        with contextlib.suppress(TimeoutError, KvorumError):
            async with asyncio.timeout(timeout_s):
                if not await self._send(record, self._sent.get(record.id, 0)):
                    return
        self.check_soon()

    async def run(self) -> NoReturn:
        """Check all pins when that is due, until cancelled."""
        while True:
            await wait_for_event(self._is_due, CHECK_S)
            self._is_due.clear()
            started_s = time.monotonic()
            records = [x for x in self._driver.records() if x.policy.on_hosts and not x.deleted]
            self._sent = {one.id: self._sent.get(one.id, 0) for one in records}
            try:
                self.single_pins = sum([await self._send(record, 0) for record in records])
            except KvorumError as error:
                _LOG.warning("cannot check the pins: %s", error)
            busy_s = time.monotonic() - started_s
            await asyncio.sleep(min(_PAUSE_S + _PAUSE_FACTOR * busy_s, CHECK_S))

    async def _send(self, record: NamespaceRecord, after: int) -> int:
        """Send the pins after a position, and return how many no host has taken."""
        single, more = 0, True
        while more:
            marks, after, more = await self._driver.apply(ListPins(record.id, ALL_SLOTS, after))
            single += await self._place(record, {mark.key: mark for mark in marks if mark.pinned})
        self._sent[record.id] = after
        return single

    async def _place(self, record: NamespaceRecord, marks: dict[bytes, PinMark]) -> int:
        excluded = self._peers.unreachable()
        for _ in range(_HOSTS_MAX):
            holders = await self._locator.each(record, list(marks), excluded, for_pins=True)
            for host, keys in holders:
                refused = await self._offer(host, record, [marks.pop(key) for key in keys])
                marks |= {mark.key: mark for mark in refused}
                if refused:
                    excluded.add(host.name)
            if not holders:
                break
        return len(marks)

    async def _offer(
        self, host: host_pb2.Host, record: NamespaceRecord, marks: Sequence[PinMark]
    ) -> Sequence[PinMark]:
        """Return the pins that a host has not taken."""
        blocks = await self._driver.apply(ListPrefixes(record.id, tuple(one.key for one in marks)))
        keys = [block.key for block in blocks[: limits.LOOKUP_BLOCKS_MAX]]
        try:
            with self._peers.use(host) as peer:
                request = host_pb2.HoldPinsRequest(
                    context=peer.context,
                    host=self._own,
                    blocks=blocks_message(record, keys),
                    created=record.created,
                    marks=[replication_pb2.PinMark(**mark._asdict()) for mark in marks],
                )
                response = await peer.rpc.call(peer.rpc.host.HoldPins, request, FILL_S_MAX)
        except KvorumError:
            return marks
        return [marks[at] for at in response.refused]
