"""Batching of clients' reports for the control group."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, NamedTuple, NoReturn, TypeVar

from kvorum.core import error_fields
from kvorum.core.errors import KvorumError, OverloadedError, UnavailableError

PROPOSAL_INTERVAL_S: Final = 0.2
"""Pause after each batch, which limits the log's growth for any number of clients."""
TENANT_REPORTS_MAX: Final = 128
"""Reports of one tenant that may wait in a queue."""

_BATCH_REPORTS_MAX: Final = 256

T = TypeVar("T")


class QueuedReport(NamedTuple, Generic[T]):
    """A report whose sender waits for the outcome."""

    tenant: str
    report: T
    done: asyncio.Future[KvorumError | None]

    def finish(self, error: KvorumError | None = None) -> None:
        """Release the sender. Only the first call counts."""
        if not self.done.done():
            self.done.set_result(error)


class ReportQueue(Generic[T]):
    """Passes reports to `propose` in batches that the tenants share fairly.

    Those that `propose` does not finish itself succeed when it returns, and fail when it raises.
    `kind` names the reports in errors.
    """

    def __init__(
        self, kind: str, propose: Callable[[Sequence[QueuedReport[T]]], Awaitable[None]]
    ) -> None:
        self._kind = kind
        self._propose = propose
        self._queues: dict[str, list[QueuedReport[T]]] = {}
        self._arrived = asyncio.Event()

    async def put(self, tenant: str, report: T) -> None:
        """Return once a report is committed. After a `KvorumError` it may be sent again."""
        queue = self._queues.setdefault(tenant, [])
        if len(queue) >= TENANT_REPORTS_MAX:
            raise OverloadedError(
                f"{len(queue)} {self._kind} reports of tenant {tenant} are waiting",
                limit=f"{TENANT_REPORTS_MAX} at once",
                retry_after_s=PROPOSAL_INTERVAL_S,
            )
        queued = QueuedReport(tenant, report, asyncio.get_running_loop().create_future())
        queue.append(queued)
        self._arrived.set()
        if (error := await queued.done) is not None:
            raise error

    async def run(self) -> NoReturn:
        """Propose the waiting reports until cancelled."""
        while True:
            await self._arrived.wait()
            batch = self._take_batch()
            try:
                await self._propose(batch)
            except KvorumError as error:
                message = f"the report was not confirmed: {error}"
                for queued in batch:
                    queued.finish(UnavailableError(message, field=error_fields.GROUP))
            else:
                for queued in batch:
                    queued.finish()
            await asyncio.sleep(PROPOSAL_INTERVAL_S)

    def _take_batch(self) -> list[QueuedReport[T]]:
        """Take reports from the tenants in turn. Those that were served go to the back."""
        turns = itertools.chain.from_iterable(itertools.zip_longest(*self._queues.values()))
        batch = list(itertools.islice(filter(None, turns), _BATCH_REPORTS_MAX))
        for queued in batch:
            if rest := self._queues.pop(queued.tenant)[1:]:
                self._queues[queued.tenant] = rest
        if not self._queues:
            self._arrived.clear()
        return batch
