"""Passes pins to the members. A host keeps none, because it may be gone at any time.

Hosts of release 0.8.0 did keep the pins that no member had room for, on their drives. Such pins are
restored at a start, and offered until a member has them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Collection, Sequence
from typing import Final, NoReturn

from kvorum.core import error_fields
from kvorum.core.errors import (
    DeadlineError,
    KvorumError,
    NamespaceNotFoundError,
    NotOwnerError,
    OverloadedError,
    UnavailableError,
)
from kvorum.node.control.cluster.channels import PeerChannels, request_context
from kvorum.node.control.copies.fills import FILL_S_MAX
from kvorum.node.control.holders.pins import Offered, offer_pins, pins_request
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, host_leases_ms
from kvorum.node.engine.events.blocks import Touch
from kvorum.node.engine.events.cluster import ListPins, MergePins, PinMark, ReleasePins
from kvorum.node.host.member_blocks import MemberBlocks
from kvorum.node.nonvoting.follower import ControlFollower, NonVotingContext
from kvorum.placement.hosts.changes import Follower
from kvorum.system import periodic
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_RETRY_S: Final = 0.1
_LEASE_S: Final = 1.0
"""Short, because the last lease of a pin's blocks outlasts the call."""
_RESTORED_S: Final = 5.0
_TRANSIENT: Final = (DeadlineError, NamespaceNotFoundError, NotOwnerError)
"""The member is slow, or it or this host has not seen a change of the cluster yet."""


class PinHandoff:
    """Offers pins to their replicas.

    Attributes:
        restored_blocks: the blocks that are still pinned here.
    """

    def __init__(  # its collaborators
        self,
        own: host_pb2.Host,
        node: NonVotingContext,
        control: ControlFollower,
        channels: PeerChannels,
        members: MemberBlocks,
        changes: Follower,
    ) -> None:
        self._own = own
        self._driver = node.driver
        self._context = request_context(node.lifecycle.identity.map_digest)
        self._control = control
        self._channels = channels
        self._members = members
        self._changes = changes
        self.restored_blocks = 0

    async def write(
        self, record: NamespaceRecord, marks: Sequence[PinMark], deadline_s: float
    ) -> None:
        """Return once each of up to `PINS_MAX` pins is on a member's disk, with its block.

        The other replicas are awaited for as long as they make progress.

        Raises:
            OverloadedError: no replica has room.
            UnavailableError: none works, or a block was evicted or deleted meanwhile.
            DeadlineError: the monotonic time `deadline_s` has passed.
        """
        keys = tuple(mark.key for mark in marks)
        leasing = asyncio.create_task(self._keep_leased(record, keys))
        try:
            await self._write(record, marks, deadline_s, leasing)
        finally:
            leasing.cancel()

    async def _write(
        self,
        record: NamespaceRecord,
        marks: Sequence[PinMark],
        deadline_s: float,
        leasing: asyncio.Task[None],
    ) -> None:
        unwritten, copies = {mark.key for mark in marks}, 0
        while (left_s := deadline_s - time.monotonic()) > 0:
            offered = await self._offer(record, marks, min(left_s, FILL_S_MAX))
            # A pin whose TTL has passed ends with its own timestamp. A later one is an unpin's,
            # which came before this pin or at the same time: a host's clock lags the members'.
            outranked = {x.key for x in marks if offered.ended.get(x.key, 0) > x.clock}
            marks = [
                x._replace(clock=offered.ended[x.key] + 1) if x.key in outranked else x
                for x in marks
            ]
            unwritten = unwritten.difference(offered.written, offered.ended) | outranked
            has_progressed, copies = offered.copies > copies, offered.copies
            if not unwritten and not (offered.pending and has_progressed):
                return
            _raise_if_refused(unwritten - outranked, offered)
            if not has_progressed:
                if leasing.done():
                    raise UnavailableError(
                        "a block was lost before it was pinned", field=error_fields.PIN
                    )
                await asyncio.sleep(_RETRY_S)
        if unwritten:
            raise DeadlineError(
                f"timed out: the members have not written {len(unwritten)} pinned blocks",
                field=error_fields.PIN,
                hint="check the members' disks, or allow the call more time",
            )

    async def _keep_leased(self, record: NamespaceRecord, keys: tuple[bytes, ...]) -> None:
        """Keep this host's blocks from eviction while members copy them; return if one is lost."""
        digest = record.fingerprint.digest()

        async def count_absent(lease_s: float) -> int:
            touch = Touch(record.id, digest, keys, round(1000 * lease_s))
            misses, _ = await self._driver.apply(touch)
            return sum(miss is not None for miss in misses)

        with contextlib.suppress(KvorumError):  # the namespace was deleted, or is no longer served
            # Most pins end before the first lease, and their blocks are too recently used to go.
            absent = on_members = await count_absent(0.0)
            while absent <= on_members:
                await asyncio.sleep(_LEASE_S / 4)
                absent = await count_absent(_LEASE_S)

    async def _offer(
        self, record: NamespaceRecord, marks: Sequence[PinMark], timeout_s: float
    ) -> Offered:
        lag_s = time.monotonic() - self._changes.confirmed_s
        lag_ms = max(math.ceil(1000 * lag_s), 0) if math.isfinite(lag_s) else None
        request = await pins_request(self._driver, self._own, record, marks, lag_ms)
        request.context.CopyFrom(self._context)
        is_reachable = self._members.is_reachable
        return await offer_pins(
            request, record, self._control.map, self._channels, is_reachable, timeout_s
        )

    async def offer_restored(self) -> NoReturn:
        """Offer the pins that a start has restored, until cancelled."""
        while True:
            await periodic.tick(_RESTORED_S)
            try:
                self.restored_blocks = (await self._driver.totals()).pinned_blocks
                for name in host_leases_ms(self._driver.records()) if self.restored_blocks else ():
                    await self._offer_namespace(name)
            except KvorumError as error:
                _LOG.debug("cannot list the restored pins: %s", error)

    async def _offer_namespace(self, name: NamespaceId) -> None:
        record, after, more = self._driver.namespace(name), 0, True
        while more:
            page, after, more = await self._driver.apply(ListPins(name, None, after))
            if not (marks := [mark for mark in page if mark.pinned]):
                continue
            offered = await self._offer(record, marks, FILL_S_MAX)
            saved, ended = offered.written - offered.pending, offered.ended
            await self._driver.apply(ReleasePins(name, tuple(x for x in marks if x.key in saved)))
            if ended:  # the logs lack an expiry, such as that of a renewal through another host
                unpins = [
                    x._replace(clock=ended[x.key], pinned=False) for x in marks if x.key in ended
                ]
                await self._driver.apply(MergePins(name, record.created, tuple(unpins)))


def _raise_if_refused(unwritten: Collection[bytes], offered: Offered) -> None:
    """Raise if every replica of a pin has failed in a way that another offer would not change."""
    for key in unwritten:
        errors = offered.errors[key]
        if key in offered.pending or any(isinstance(error, _TRANSIENT) for error in errors):
            continue
        for error in errors:
            if isinstance(error, OverloadedError):
                raise error
        # Passed on as it is, a member's error would look like a failure of this host.
        raise UnavailableError(f"no member can write the pin: {errors[0]}", field=error_fields.PIN)
