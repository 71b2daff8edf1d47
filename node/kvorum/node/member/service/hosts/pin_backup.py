"""Has a host keep each pin that the members could lose, or have no room for.

A host regularly offers the pins that it keeps. A member without drives sends a pin that no serving
host offers, for example because its host is gone, to another one. Any member forwards the pins
that it cannot take from a leaving host.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from kvorum.core.errors import KvorumError
from kvorum.node.control.blocks.eventual import COPY_SHARE
from kvorum.node.control.copies.fills import FILL_S_MAX
from kvorum.node.control.holders.peers import HostPeers, as_holder
from kvorum.node.control.holders.pins import OFFER_S_MAX, PinChanges, pins_request
from kvorum.node.control.rpc.interceptor import remaining_s
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, host_leases_ms
from kvorum.node.engine.events.cluster import ListPins, PinMark
from kvorum.node.member.cluster.hosts import HostRegistry
from kvorum.node.member.context import ServiceContext
from kvorum.system import periodic
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_KEPT_S: Final = 3 * OFFER_S_MAX
"""How long after its last offer a host counts as keeping a pin."""
_UNKNOWN_S: Final = 10.0
"""How long a pin without a known host waits for an offer, and the interval between passes."""
_CHECK_S: Final = 2.0
_PAUSE_FACTOR: Final = 10
"""Passes take at most a tenth of the time, as far as `OFFER_S_MAX` allows."""
_HOSTS_MAX: Final = 3
"""Hosts that are offered one pin in a pass."""


@dataclass(frozen=True, slots=True, eq=False)  # the pins of one offer share an instance
class _Keeper:
    """The run of a host that keeps a pin, if one is known, and until when that is assumed."""

    host: host_pb2.Host | None
    until_s: float


class PinBackup:
    """Tracks which host keeps each pin, and sends the other pins to hosts."""

    def __init__(self, node: ServiceContext, peers: HostPeers) -> None:
        self._driver = node.driver
        self._registry = node.control.hosts
        self._own = as_holder(node.lifecycle.identity.member)
        self._lifecycle = node.lifecycle
        self._peers = peers
        self._pin_changes = PinChanges(node.driver)
        self._keepers = defaultdict[NamespaceId, dict[bytes, _Keeper]](dict)

    def record_offer(self, name: NamespaceId, request: host_pb2.HoldPinsRequest) -> None:
        """Note that a host keeps the pins in its request."""
        if (entry := self._registry.find(request.host)) is not None:
            self._record(name, entry.report.host, (mark.key for mark in request.marks))

    def _record(self, name: NamespaceId, host: host_pb2.Host, keys: Iterable[bytes]) -> None:
        own_copy = host_pb2.Host()  # a part of a message would keep all of that in memory
        own_copy.CopyFrom(host)
        self._keepers[name] |= dict.fromkeys(keys, _Keeper(own_copy, time.monotonic() + _KEPT_S))

    async def run(self) -> NoReturn:
        """Check the pins regularly, and when hosts come or go, until cancelled."""
        version, due_s = 0, 0.0
        while True:
            await periodic.tick(_CHECK_S)
            started_s = time.monotonic()
            if started_s < due_s and version == self._registry.version:
                continue
            version, due_s = self._registry.version, started_s + _UNKNOWN_S
            await self._check_all()
            await asyncio.sleep(min(_PAUSE_FACTOR * (time.monotonic() - started_s), OFFER_S_MAX))

    async def _check_all(self) -> None:
        """Check the namespaces whose pins have changed, or include one that no host keeps."""
        await self._pin_changes.collect()
        on_hosts = host_leases_ms(self._driver.records())
        for name in [x for x, keepers in self._keepers.items() if not keepers or x not in on_hosts]:
            del self._keepers[name]
        if not self._registry.serving or self._lifecycle.draining:
            return
        changed = self._pin_changes.unlisted
        for name in [*changed, *(self._keepers.keys() - changed.keys())]:
            if name not in changed and all(map(self._is_kept, set(self._keepers[name].values()))):
                continue
            try:
                await self._check(self._driver.namespace(name))
            except KvorumError as error:
                _LOG.debug("cannot list the pins of %s/%s: %s", *name, error)
            else:
                changed.pop(name, None)

    async def _check(self, record: NamespaceRecord) -> None:
        keepers = self._keepers[record.id]
        unlisted, after, more = dict(keepers), 0, True
        while more:
            marks, after, more = await self._driver.apply(ListPins(record.id, None, after))
            by_slot = defaultdict[int, list[PinMark]](list)
            unknown = _Keeper(None, time.monotonic() + _UNKNOWN_S)
            for pin in (mark for mark in marks if mark.pinned):
                unlisted.pop(pin.key, None)
                if not self._is_kept(keepers.setdefault(pin.key, unknown)):
                    by_slot[pin.slot].append(pin)
            for slot, pins in by_slot.items():
                await self._send(record, slot, pins)
        for key, keeper in unlisted.items():
            if keepers.get(key) is keeper:  # otherwise it was offered during the pass
                del keepers[key]

    def _is_kept(self, keeper: _Keeper) -> bool:
        if time.monotonic() >= keeper.until_s:
            return False
        if keeper.host is None:
            return True
        entry = self._registry.find(keeper.host)
        return entry is not None and entry.is_serving

    async def _send(self, record: NamespaceRecord, slot: int, pins: Sequence[PinMark]) -> None:
        for host in _candidates(self._registry, self._peers, str(slot)):
            # The members decide what is pinned, so a host accepts a pin of any age.
            request = await pins_request(self._driver, self._own, record, pins, lag_ms=0)
            refused = await _offer(self._peers, host, request)
            self._record(record.id, host, (x.key for at, x in enumerate(pins) if at not in refused))
            if not (pins := [pin for at, pin in enumerate(pins) if at in refused]):
                return


async def forward_refused(
    registry: HostRegistry,
    peers: HostPeers,
    request: host_pb2.HoldPinsRequest,
    response: host_pb2.HoldPinsResponse,
) -> None:
    """If the caller is leaving, have other hosts copy the refused pins, and amend the response."""
    caller = registry.find(request.host)
    if not response.refused or caller is None or caller.is_serving or not caller.serves_pulls:
        return
    rest = host_pb2.HoldPinsRequest()
    rest.CopyFrom(request)
    # Not by slot: a lookup reads from few hosts, so it would find only the start of a prefix.
    hosts = _candidates(registry, peers, f"{request.blocks.tenant}/{request.blocks.namespace}")
    with contextlib.suppress(TimeoutError):  # the caller offers the rest again
        async with asyncio.timeout(COPY_SHARE * remaining_s()):
            for host in hosts:
                rest.ClearField("marks")
                rest.marks.extend(request.marks[at] for at in response.refused)
                left = await _offer(peers, host, rest)
                response.refused[:] = [x for at, x in enumerate(response.refused) if at in left]
                if not response.refused:
                    return


def _candidates(registry: HostRegistry, peers: HostPeers, seed: str) -> Iterator[host_pb2.Host]:
    """Yield hosts for some pins. All members choose the same, so that one copy results."""
    entries = registry.choose(seed, "", _HOSTS_MAX)
    for entry in sorted(entries, key=lambda one: not one.report.has_drives):
        if entry.report.host.name not in peers.unreachable():
            yield entry.report.host


async def _offer(
    peers: HostPeers, host: host_pb2.Host, request: host_pb2.HoldPinsRequest
) -> set[int]:
    """Call `HoldPins` on a host, and return the positions of the pins that it has not taken."""
    try:
        with peers.use(host) as peer:
            request.context.CopyFrom(peer.context)
            response = await peer.rpc.call(peer.rpc.host.HoldPins, request, FILL_S_MAX)
    except KvorumError:
        return set(range(len(request.marks)))
    return set(response.refused)
