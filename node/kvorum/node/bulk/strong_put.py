"""Handing: stores of the strong tier, from the client that staged them to the control process.

The descriptor of an area goes over a socket of its own, ahead of the first store that lies in it:
the port carries none. Whatever becomes of the client, a store that was handed over is carried out.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvorum.core.errors import OverloadedError, TooLargeError
from kvorum.node.bulk.context import Plane, Space
from kvorum.node.bulk.get import Job
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.outbox import Outgoing
from kvorum.node.bulk.role import reply
from kvorum.node.bulk.staging import Staging
from kvorum.node.handover import AREA, ForwardedPut, ForwardedPutResult
from kvorum.v1 import bulk

HANDED_MAX: Final = 256
"""Stores that the control process has and has not answered."""

_COMMIT: Final = int(bulk.Opcode.COMMIT)
_Results: TypeAlias = "asyncio.Future[Sequence[bulk.PutResult]]"


class _Store(NamedTuple):
    """A store that is not answered yet, and how many bytes of it the control process copied."""

    done: _Results
    size: int


class Handing:
    """See the module.

    Args:
        aside: carries descriptors to the control process.
        tell: tells it of a store, or that the area of a number is gone.
    """

    def __init__(self, aside: socket.socket, tell: Callable[[ForwardedPut | int], None]) -> None:
        aside.setblocking(False)
        self._aside = aside
        self._tell = tell
        self._waiting: dict[int, _Store] = {}
        self._bytes = self._stores = self._areas = 0

    def hand(
        self, staging: Staging, space: Space, storing: bulk.Storing, left_s: float, bytes_max: int
    ) -> _Results:
        """Hand a store over; return what will have become of each item.

        Args:
            staging: where its bytes lie.
            space: where to store.
            storing: what is stored.
            left_s: seconds that it may take.
            bytes_max: what all stores under way may have together.

        Raises:
            TooLargeError: items name the same bytes, and so more than there are.
            OverloadedError: too many are under way.
        """
        size = sum([item.size for item in storing.items])
        if size > staging.size:
            raise TooLargeError(
                f"the items have {size} bytes", field="items", limit=f"{staging.size} bytes staged"
            )
        if len(self._waiting) >= HANDED_MAX:
            raise _too_many(f"{HANDED_MAX} at once")
        if self._bytes + size > bytes_max:
            raise _too_many(f"{bytes_max} bytes at once")
        if not staging.number:
            self._show(staging)
        self._stores += 1
        number = self._stores
        done: _Results = asyncio.get_running_loop().create_future()
        self._waiting[number] = _Store(done, size)
        self._bytes += size
        self._tell(
            ForwardedPut(
                number,
                staging.number,
                space.namespace,
                space.fingerprint_digest,
                storing.writer,
                storing.condition,
                tuple(storing.items),
                round(left_s * 1000),
            )
        )
        return done

    def _show(self, staging: Staging) -> None:
        """Give the control process an area, and see to it that it hears of its end."""
        number = self._areas + 1
        descriptor = staging.descriptor()
        try:
            socket.send_fds(self._aside, [AREA.pack(number)], [descriptor])
        except BlockingIOError as error:
            raise _too_many(f"{HANDED_MAX} at once") from error
        finally:
            # Sent, it has one of its own.
            os.close(descriptor)
        self._areas = staging.number = number
        staging.on_close = lambda: self._tell(number)

    def answered(self, told: ForwardedPutResult) -> None:
        """Take what became of a store."""
        store = self._waiting.pop(told.number, None)
        if store is None:
            return
        self._bytes -= store.size
        if not store.done.done():
            store.done.set_result(told.results)


def hand_over(  # a store, and who serves it
    plane: Plane,
    handing: Handing,
    staging: Staging,
    space: Space,
    storing: bulk.Storing,
    header: bulk.Header,
) -> Job:
    """Answer a COMMIT on the strong tier: the control process carries it out."""
    for index, item in enumerate(storing.items):
        staging.view(index, item)  # raises if it is not inside
    limit_s = plane.settings.call_s_max
    left_s = min(header.deadline_ms / 1000, limit_s) if header.deadline_ms else limit_s
    done = handing.hand(staging, space, storing, left_s, plane.staged.limit)
    yield done
    results = done.result()
    body = bulk.pack_results(results)
    yield Outgoing(reply(plane.role, _COMMIT, header.request_id, body, count=len(results)))


def _too_many(limit: str) -> OverloadedError:
    return OverloadedError(
        "too many stores of the strong tier are under way",
        field="bulk.handed",
        limit=limit,
        retry_after_s=RETRY_AFTER_S,
    )
