"""Group commit: writes that come close together share one file, one call and one `fdatasync`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from kvorum.core.errors import KvorumError, OverloadedError, UnavailableError
from kvorum.node.storage.group_commit import GroupCommit
from kvorum.node.tiers.appending import Job
from kvorum.node.tiers.settings import SegmentSettings
from kvorum.node.tiers.transfers import Place

Outcomes = list["Place | KvorumError"]


class Writing:
    """The queue of records to write, and the task that takes batches from it.

    Args:
        settings: bounds of queue and batch.
        append: writes a batch; answers one outcome a job and never raises.
    """

    def __init__(
        self, settings: SegmentSettings, append: Callable[[Sequence[Job]], Awaitable[Outcomes]]
    ) -> None:
        self._settings = settings
        self._is_open = False
        self._commits = GroupCommit(
            append,
            items_max=settings.batch_records_max,
            bytes_max=settings.batch_bytes_max,
            delay_s=settings.batch_delay_s,
        )

    def start(self) -> None:
        """Start accepting writes."""
        self._is_open = True

    async def write(self, jobs: Sequence[Job]) -> Outcomes:
        """Write records; return one outcome each, once all are durable or refused.

        What the jobs' sources read must stay as it is until this returns; it takes no cancelling.
        """
        pending = [self._submit(job) for job in jobs]
        return [item if isinstance(item, KvorumError) else await item for item in pending]

    async def close(self) -> None:
        """Reject further writes and wait for the queued ones."""
        self._is_open = False
        await self._commits.drain()

    def _submit(self, job: Job) -> asyncio.Future[Place | KvorumError] | KvorumError:
        if not self._is_open:
            return UnavailableError("the cold tier is closed", field="cold_dir")
        pending_bytes = self._commits.pending_bytes
        if self._commits.queued and pending_bytes + job.size > self._settings.queue_bytes_max:
            return OverloadedError(
                f"cold tier write queue is full: {pending_bytes} bytes pending",
                field="tiers.queue_bytes_max",
                limit=f"{self._settings.queue_bytes_max} bytes",
            )
        return self._commits.submit(job, job.size)
