"""Syncing: payloads that finish at the same time are made durable together."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

from kvorum.node.loops import looked_at
from kvorum.node.strong.disk import PayloadDiskError
from kvorum.node.strong.segments import Outcome, Segments, Whole

_LOG: Final = logging.getLogger(__name__)

BATCH_RECORDS_MAX: Final = 512
"""Payloads that are made durable together, at most."""
_LANES: Final = 2
"""Batches at once: while the disk syncs one, the next one is written."""

Work: TypeAlias = "Callable[[Callable[[], list[Outcome]]], Awaitable[list[Outcome]]]"


class Syncing:
    """See the module.

    Args:
        segments: where they go.
        work: runs a call in a thread.
        settle: is told what became of each, in the event loop, whether or not anybody waits.
    """

    def __init__(
        self, segments: Segments, work: Work, settle: Callable[[Whole, Outcome], None]
    ) -> None:
        self._segments = segments
        self._work = work
        self._settle = settle
        self._waiting: list[tuple[Whole, asyncio.Future[None]]] = []
        self._lanes: set[asyncio.Task[None]] = set()

    async def commit(self, whole: Whole) -> None:
        """Make a payload durable; raises what `settle` raises.

        Once begun it is carried to its end whatever becomes of the caller: there may be no record
        that the index does not know.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.add_done_callback(looked_at)
        self._waiting.append((whole, done))
        if len(self._lanes) < _LANES:
            self._lanes.add(asyncio.ensure_future(self._run()))
        await asyncio.shield(done)

    async def end(self) -> None:
        """Wait for what is under way."""
        while self._lanes:
            await asyncio.wait(self._lanes)

    async def _run(self) -> None:
        try:
            while self._waiting:
                batch = self._waiting[:BATCH_RECORDS_MAX]
                del self._waiting[:BATCH_RECORDS_MAX]
                records = [whole for whole, _ in batch]
                outcomes = await self._committed(records)
                for (whole, done), outcome in zip(batch, outcomes, strict=True):
                    try:
                        self._settle(whole, outcome)
                    except Exception as error:  # noqa: BLE001  # it is the caller's to hear
                        done.set_exception(error)
                    else:
                        done.set_result(None)
        finally:
            task = asyncio.current_task()
            if task is not None:  # at once: whoever comes next begins another one
                self._lanes.discard(task)

    async def _committed(self, records: list[Whole]) -> list[Outcome]:
        try:
            return await self._work(partial(self._segments.commit, records))
        except Exception as error:  # noqa: BLE001  # else who waits for them does so for ever
            _LOG.exception("payloads could not be written")
            failed = PayloadDiskError(f"payloads could not be written: {error}", field="state_dir")
            return [Outcome(None, failed)] * len(records)
