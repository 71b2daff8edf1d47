"""Schedules the concurrent requests of one connection, and enforces their deadlines."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from kvorum.core.errors import DeadlineError, InvalidArgumentError, KvorumError, OverloadedError
from kvorum.node.bulk.get import Job, Step
from kvorum.node.bulk.limits import RETRY_AFTER_S
from kvorum.node.bulk.outbox import OutgoingFrame


@dataclass(slots=True)
class Request:
    """A request in progress.

    Attributes:
        deadline_s: deadline on the loop's clock.
        job: the generator that serves it; None while its payload is being received.
        waits_for: the future on which it is blocked.
        error: set when it is cancelled.
    """

    request_id: int
    deadline_s: float
    job: Job | None
    waits_for: asyncio.Future[object] | None = None
    error: KvorumError | None = None

    def check(self, now_s: float) -> None:
        """Raise `DeadlineError` if the request was cancelled or timed out."""
        if self.error is not None:
            raise self.error
        if now_s >= self.deadline_s:
            raise DeadlineError("request deadline exceeded", field="header.deadline_ms")


@dataclass(slots=True)
class RequestScheduler:
    """Runs up to `limit` requests of one connection round-robin.

    `wake` is called when a blocked request becomes runnable.
    """

    limit: int
    wake: Callable[[], object]
    _tasks: dict[int, Request] = field(default_factory=dict)
    _runnable: deque[Request] = field(default_factory=deque)

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, request_id: int) -> bool:
        return request_id in self._tasks

    @property
    def ready(self) -> bool:
        """Whether a request is runnable."""
        return bool(self._runnable)

    def add(self, task: Request) -> None:
        """Add a request.

        Raises:
            OverloadedError: too many are in progress.
            InvalidArgumentError: its id is in use.
        """
        if task.request_id in self._tasks:
            raise InvalidArgumentError(
                f"request id {task.request_id} is already in use",
                field="header.request_id",
                limit="unique among the requests in progress",
            )
        if len(self._tasks) >= self.limit:
            raise OverloadedError(
                f"too many requests in progress: {len(self._tasks)}",
                field="bulk.requests_max",
                limit=f"{self.limit} per connection",
                retry_after_s=RETRY_AFTER_S,
            )
        self._tasks[task.request_id] = task
        if task.job is not None:
            self._runnable.append(task)

    def remove(self, task: Request) -> None:
        """Remove a request whose payload is complete."""
        self._tasks.pop(task.request_id, None)

    def cancel(self, request_id: int) -> None:
        """Fail a request at its next step; unknown ids are ignored."""
        task = self._tasks.get(request_id)
        if task is not None and task.error is None:
            task.error = DeadlineError("request cancelled by the client", field="cancel")
            self._wake(task)

    def expire(self, now_s: float) -> None:
        """Wake blocked requests whose deadline has passed, so that they fail."""
        for task in self._tasks.values():
            if task.waits_for is not None and now_s >= task.deadline_s:
                self._wake(task)

    def step(self, now_s: float) -> tuple[int, OutgoingFrame | KvorumError | None]:
        """Run one step of the next request; return its id and a frame, an error or None."""
        task = self._runnable.popleft()
        try:
            task.check(now_s)
            made = None if task.job is None else next(task.job)
        except StopIteration:
            self._end(task)
            return task.request_id, None
        except KvorumError as error:
            self._end(task)
            return task.request_id, error
        except BaseException:
            self._end(task)
            raise
        return task.request_id, self._after(task, made)

    def resume(self, task: Request, made: Step) -> OutgoingFrame | None:
        """Add a request whose first step already ran; return the frame to send, if any."""
        self.add(task)
        self._runnable.pop()
        return self._after(task, made)

    def _after(self, task: Request, made: Step) -> OutgoingFrame | None:
        if isinstance(made, asyncio.Future):
            self._wait(task, made)
            return None
        if made is not None and made.is_last:
            self._end(task)
        else:
            self._runnable.append(task)
        return made

    def close(self) -> None:
        """Close all jobs, which releases their resources."""
        for task in self._tasks.values():
            if task.job is not None:
                task.job.close()
        self._tasks.clear()
        self._runnable.clear()

    def _end(self, task: Request) -> None:
        if task.job is not None:
            task.job.close()
        del self._tasks[task.request_id]

    def _wait(self, task: Request, future: asyncio.Future[object]) -> None:
        task.waits_for = future
        future.add_done_callback(lambda _: self._wake(task))

    def _wake(self, task: Request) -> None:
        if task.waits_for is not None:
            task.waits_for = None
            if self._tasks.get(task.request_id) is task:
                self._runnable.append(task)
                self.wake()
