"""The wire form of the hosts' changes, and the task that logs a node's own ones."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NoReturn

from kvorum.consensus.machines.control.host_logs import is_valid
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.node.ipc.host_messages import ReadUnlogged
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.hosts.changes import Action, HostChange, Page, Position
from kvorum.v1 import host_pb2

_LOG: Final = logging.getLogger(__name__)

_RETRY_S: Final = 0.5
_BATCH_S: Final = 0.02
_ACTIONS: Final = {action.value: action for action in Action}


CALLS_MAX: Final = 128
"""Unanswered calls on one host's `Attach` stream to a member."""


def change_messages(changes: Iterable[HostChange]) -> list[host_pb2.HostChange]:
    """Return the wire form of changes."""
    return [host_pb2.HostChange(**change._asdict()) for change in changes]


def changes_of(messages: Iterable[host_pb2.HostChange]) -> list[HostChange]:
    """Parse changes, or raise `InvalidArgumentError`."""
    changes = []
    for at, one in enumerate(messages):
        if (action := _ACTIONS.get(one.action)) is None:
            raise InvalidArgumentError(f"unknown action {one.action}", field=f"changes[{at}]")
        change = HostChange(
            one.tenant, one.namespace, action, one.slot, one.clock, one.keys, one.number
        )
        if not is_valid(change):
            raise InvalidArgumentError("invalid name, slot or keys", field=f"changes[{at}]")
        changes.append(change)
    return changes


def position_message(position: Position | None) -> host_pb2.LogPosition | None:
    """Return the wire form of a position."""
    if position is None:
        return None
    return host_pb2.LogPosition(**position._asdict())


def position_of(
    message: host_pb2.SyncRequest | host_pb2.ReadChangesRequest | host_pb2.LogPage,
) -> Position | None:
    """Return a message's position."""
    if not message.HasField("position"):
        return None
    return Position(message.position.epoch, message.position.number, message.position.pending)


def page_message(page: Page | None) -> host_pb2.LogPage:
    """Return the wire form of a page, or of None for a position in another history."""
    if page is None:
        return host_pb2.LogPage()
    return host_pb2.LogPage(
        changes=change_messages(page.changes),
        position=position_message(page.position),
        barrier_s=page.barrier_s,
    )


def page_of(message: host_pb2.LogPage) -> Page | None:
    """Parse the result of `page_message`."""
    if (position := position_of(message)) is None:
        return None
    return Page(changes_of(message.changes), position, message.barrier_s)


class OutboxSender:
    """Passes the changes of the data process's `HostOutbox` to `log`, each at least once."""

    def __init__(
        self, driver: EngineClient, log: Callable[[Sequence[HostChange]], Awaitable[object]]
    ) -> None:
        self._driver = driver
        self._log = log
        self._logged = 0
        self._sending = asyncio.Lock()

    async def run(self) -> NoReturn:
        """Log changes as they occur, until cancelled."""
        while True:
            try:
                if await self._driver.apply(ReadUnlogged(self._logged, may_wait=True)):
                    await self._send_all()
            except KvorumError as error:
                _LOG.debug("cannot read the overwrites: %s", error)
                await asyncio.sleep(_RETRY_S)

    async def flush(self, timeout_s: float) -> None:
        """Log the remaining changes before a stop."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._send_all()
        except (KvorumError, TimeoutError):
            _LOG.warning("stopping with overwrites that the hosts may not know of")

    async def _send_all(self) -> None:
        async with self._sending:
            while changes := await self._driver.apply(ReadUnlogged(self._logged, may_wait=False)):
                try:
                    await self._log(changes)
                except KvorumError as error:
                    _LOG.debug("cannot log overwrites: %s", error)
                    await asyncio.sleep(_RETRY_S)
                else:
                    self._logged = changes[-1].number
                    await asyncio.sleep(_BATCH_S)
