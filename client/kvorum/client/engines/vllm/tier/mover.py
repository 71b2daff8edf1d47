"""Moves rows between a host cache and the cluster, in threads of a process that maps the cache.

That is the scheduler's process, or one worker for each share; see `shares`.
"""

from __future__ import annotations

import functools
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from kvorum.client import KeyExtras
from kvorum.client.engines.shared.audit.kv_distance import Sample, Span
from kvorum.client.engines.shared.request_owners import NO_OWNERS, RequestOwners
from kvorum.client.engines.vllm.tier.rows import Names, Row, RowStore

_LOG: Final = logging.getLogger("vllm.kvorum")

_WINDOW_BYTES: Final = 32 << 20
"""The part of a load that one thread fetches."""


class MoveKind(Enum):
    """What to do with the rows. An audit compares them with the cluster's."""

    LOAD = auto()
    SAVE = auto()
    AUDIT = auto()


class Move(NamedTuple):
    """One operation on rows of one request.

    Attributes:
        move_id: greater than that of all earlier moves.
        slots: the place of each row in the host cache.
        timeout_s: the time within which a load must end, and another move must start.
        prompt: the tokens to compute `names` from, if those lack some of the rows.
        writer: for a save, the name with its stamp.
        parts: for an audit, the rows that each comparison covers.
        tails: for a save, see `RowStore.put`.
        keeps_packs: likewise.
        owners: likewise.
    """

    move_id: int
    kind: MoveKind
    slots: Mapping[Row, int]
    names: Names
    timeout_s: float
    prompt: tuple[Sequence[int], KeyExtras] | None = None
    writer: str | None = None
    parts: Sequence[list[Row]] = ()
    tails: Collection[Row] = ()
    keeps_packs: bool = False
    owners: RequestOwners = NO_OWNERS


class MoveResult(NamedTuple):
    """The end of a move, after which nothing reads or writes its slots.

    Attributes:
        rows: those for which it succeeded.
        seconds: the time since it was queued.
        running_s: the time since it started.
        is_given_up: whether it was cancelled, or waited too long to start.
        distances: for an audit, of the layers of each leading part that could be fetched.
    """

    move_id: int
    rows: Sequence[Row] = ()
    seconds: float = 0.0
    running_s: float = 0.0
    is_given_up: bool = False
    distances: Sequence[Sequence[float]] = ()


class Movers(Protocol):
    """All movers of an engine. Every move gets one result."""

    are_local: bool
    """False if they run in the workers, so that results arrive only with steps."""

    def start(self, move: Move) -> None:
        """Queue a move."""

    def cancel(self, move_id: int) -> None:
        """Give a move up, unless it has started."""

    def take_results(self) -> list[MoveResult]:
        """Return the moves that have ended since the last call."""

    def drain(self) -> None:
        """Wait until every move has ended."""

    def use(self, rows: RowStore) -> None:
        """Switch to the namespace of `rows`, while no move runs."""

    def close(self) -> None:
        """Drop the queued loads, and end the other moves."""


class Assignment(NamedTuple):
    """What one mover is responsible for.

    Attributes:
        spans: by group, where its part has the layers that an audit compares.
        part: the part of each row that its host cache holds.
        is_writer: False if another mover has the same part, and stores it.
        is_in_worker: whether another client has looked the rows up.
    """

    spans: Mapping[int, list[Span]]
    part: int = 0
    is_writer: bool = True
    is_in_worker: bool = False


@dataclass(slots=True)
class _Running:
    move: Move
    tasks: list[futures.Future[list[Row]]] = field(default_factory=list)
    queued_s: float = field(default_factory=time.monotonic)
    started_s: float = 0.0
    ended_s: float = 0.0
    has_failed: bool = False
    is_given_up: bool = False
    distances: Sequence[Sequence[float]] = ()

    @property
    def deadline_s(self) -> float:
        return self.queued_s + self.move.timeout_s

    def result(self) -> MoveResult:
        return MoveResult(
            self.move.move_id,
            [row for task in self.tasks for row in task.result()],
            max(0.0, self.ended_s - self.queued_s),
            self.ended_s - self.started_s,
            self.is_given_up,
            self.distances,
        )


class Mover:
    """The `Movers` of one host cache. It owns the view `memory`, and one thread calls it.

    `on_end` is called in any thread when a move may have ended.
    """

    are_local = True

    def __init__(
        self,
        rows: RowStore,
        memory: memoryview,
        assignment: Assignment,
        threads: int,
        on_end: Callable[[object], None],
    ) -> None:
        self.rows = rows
        self._memory = memory
        self._assignment = assignment
        self._part_bytes = rows.part_bytes[assignment.part]
        self._loader = futures.ThreadPoolExecutor(threads, "kvorum-load")
        self._saver = futures.ThreadPoolExecutor(threads, "kvorum-save")
        self._running: dict[int, _Running] = {}
        self._on_end = on_end

    def start(self, move: Move) -> None:
        """Queue a move. The windows of a load run in parallel."""
        running, rows = _Running(move), list(move.slots)
        self._running[move.move_id] = running
        if move.kind is not MoveKind.LOAD:
            operation = self._store if move.kind is MoveKind.SAVE else self._compare
            running.tasks.append(self._saver.submit(_run, operation, running, rows))
        else:
            for window in self._windows(rows):
                running.tasks.append(self._loader.submit(_run, self._fetch, running, window))
        for task in running.tasks:
            task.add_done_callback(functools.partial(self._task_done, running))

    def _task_done(self, running: _Running, task: futures.Future[list[Row]]) -> None:
        if all(one.done() for one in running.tasks):
            self._on_end(task)

    def cancel(self, move_id: int) -> None:
        """Give a move up, unless it has started."""
        running = self._running.get(move_id)
        if running is not None and not running.started_s:
            running.is_given_up = True
            running.tasks = [task for task in running.tasks if not task.cancel()]

    def take_results(self) -> list[MoveResult]:
        """Return the moves that have ended since the last call."""
        ended = [
            move_id
            for move_id, running in self._running.items()
            if all(task.done() for task in running.tasks)
        ]
        return [self._running.pop(move_id).result() for move_id in ended]

    def drain(self) -> None:
        """Wait until every move has ended."""
        futures.wait([task for running in self._running.values() for task in running.tasks])

    def use(self, rows: RowStore) -> None:
        """Switch to the namespace of `rows`, while no move runs."""
        self.rows = rows

    def close(self) -> None:
        """Drop the queued loads, and finish the other moves."""
        for running in self._running.values():
            if running.move.kind is MoveKind.LOAD:
                running.has_failed = True
        self._loader.shutdown()
        self._saver.shutdown()
        self._memory.release()

    def _windows(self, rows: list[Row]) -> Iterator[list[Row]]:
        """Split the rows of a load between packs, so that none is fetched twice."""
        size, pack_of = max(1, _WINDOW_BYTES // self._part_bytes), self.rows.pack_of
        begin = 0
        while begin < len(rows):
            end = begin + size
            while end < len(rows) and pack_of(rows[end]) == pack_of(rows[end - 1]):
                end += 1
            yield rows[begin:end]
            begin = end

    def _fetch(self, running: _Running, rows: list[Row]) -> list[Row]:
        return self._get(running, self._views(running.move, rows))

    def _get(self, running: _Running, views: Mapping[Row, memoryview]) -> list[Row]:
        names, part = running.move.names, self._assignment.part
        if self._assignment.is_in_worker:
            # A host node copies only those remote blocks that it has looked up itself.
            self.rows.present(names, self.rows.by_run(names, views), part)
        return self.rows.get(names, views, running.deadline_s, part)

    def _store(self, running: _Running, rows: list[Row]) -> list[Row]:
        if not self._assignment.is_writer:
            return rows
        move = running.move
        names = self.rows.names(*move.prompt) if move.prompt else move.names
        is_stored = self.rows.put(
            names,
            self._views(move, rows),
            self._assignment.part,
            move.tails,
            keeps_packs=move.keeps_packs,
            writer=move.writer,
            owners=move.owners,
        )
        return rows if is_stored else []

    def _compare(self, running: _Running, rows: list[Row]) -> list[Row]:
        compared = []
        for part in running.move.parts:
            if (distances := self._distances(running, part)) is None:
                break
            compared.append(distances)
        running.distances = compared
        return rows

    def _distances(self, running: _Running, rows: list[Row]) -> list[float] | None:
        """Return each layer's distance from the stored rows; None if they cannot be fetched."""
        rows_per_group = max(Counter(row.group for row in rows).values())
        ours, theirs = Sample(rows_per_group), Sample(rows_per_group)
        for run, some in self.rows.by_run(running.move.names, rows).items():
            spans = self._assignment.spans.get(run.group)
            if not spans:  # the group's layers are in other pipeline stages
                continue
            stored = {row: memoryview(bytearray(self._part_bytes)) for row in some}
            if not self._get(running, stored):
                return None
            for row, computed in self._views(running.move, some).items():
                ours.add(computed, spans)
                theirs.add(stored[row], spans)
        return ours.distances(theirs)

    def _views(self, move: Move, rows: list[Row]) -> dict[Row, memoryview]:
        starts = {row: move.slots[row] * self._part_bytes for row in rows}
        return {row: self._memory[at : at + self._part_bytes] for row, at in starts.items()}


def _run(
    operation: Callable[[_Running, list[Row]], list[Row]], running: _Running, rows: list[Row]
) -> list[Row]:
    """Run one window of a move in a thread, unless it is late or an earlier one has failed."""
    now_s, moved = time.monotonic(), []
    running.started_s = running.started_s or now_s
    if running.started_s > running.deadline_s:
        running.is_given_up = True
    try:
        if now_s <= running.deadline_s and not running.has_failed:
            moved = operation(running, rows)
    except Exception:  # noqa: BLE001  # raising it in vLLM's thread would stop the engine
        _LOG.exception("Kvorum transfer failed")
    if len(moved) < len(rows):
        running.has_failed = True
    running.ended_s = time.monotonic()
    return moved
