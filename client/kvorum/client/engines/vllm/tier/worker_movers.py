"""Runs a `Mover` in the first worker of each share, for a scheduler that cannot map their files.

1. At its start, the scheduler calls the workers for their `ShareFile`, and then to connect them.
2. Each step's metadata has the new `Orders`, and its output has the results that are ready.
3. A move has ended once every share has reported it. It succeeded for the rows that all have moved.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from kvorum.client import Fingerprint
from kvorum.client.engines.shared.audit.kv_distance import Span, merge_ranks
from kvorum.client.engines.shared.keyed import KeyedStore
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.shared.shared_files import SharedFiles
from kvorum.client.engines.vllm import routes
from kvorum.client.engines.vllm.tier.audit import merge_spans
from kvorum.client.engines.vllm.tier.mover import Assignment, Move, Mover, MoveResult
from kvorum.client.engines.vllm.tier.rows import Names, RowGroup, RowStore
from kvorum.client.engines.vllm.tier.shares import Share
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.wire.connections.endpoints import boot_id

_LOG: Final = logging.getLogger("vllm.kvorum")

_RECENT_RESULTS: Final = 1024

ShareResults: TypeAlias = list[tuple[int, MoveResult]]
"""Results, each with the first rank of its share."""


class ShareFile(NamedTuple):
    """The file that one worker has mapped. `spans` has only that worker's layers."""

    share: Share
    file_id: tuple[object, ...]
    slots: int
    part_bytes: int
    spans: Mapping[int, list[Span]]


class _Session(NamedTuple):
    """What the workers need for their movers. `assignments` is by the first rank of a share."""

    fingerprint: Fingerprint
    row_tokens: int
    groups: Mapping[int, RowGroup]
    lookahead: int
    part_bytes: Sequence[int]
    assignments: Mapping[int, Assignment]


@dataclass
class Orders:
    """The moves to start, and the ids of those to cancel."""

    moves: list[Move] = field(default_factory=list)
    cancelled: set[int] = field(default_factory=set)


class WorkerMovers:
    """The `Movers` of all shares, in the scheduler.

    Attributes:
        slots: the rows that every share's file can hold.
        cache_bytes: the size of all files.
        part_bytes: the size of each distinct part of a row.
        shares: all of them, in the order of their ranks.

    Raises:
        InvalidArgumentError: the ranks of a share have mapped different files.
    """

    are_local = False

    def __init__(self, call_workers: Callable[..., list[Any]]) -> None:
        self._call_workers = call_workers
        by_share: dict[Share, list[ShareFile]] = {}
        for file in self._call("describe"):
            by_share.setdefault(file.share, []).append(file)
        self.shares = sorted(by_share)
        self.slots = min(files[0].slots for files in by_share.values())
        self.cache_bytes = sum(file.slots * file.part_bytes for file, *_ in by_share.values())
        self.part_bytes: list[int] = []
        self._assignments: dict[int, Assignment] = {}
        for share in self.shares:
            files = by_share[share]
            _check_one_file(share, files)
            if is_writer := share.writer == share.first_rank:
                self.part_bytes.append(files[0].part_bytes)
            spans, part = merge_spans(file.spans for file in files), len(self.part_bytes) - 1
            assignment = Assignment(spans, part, is_writer, is_in_worker=True)
            self._assignments[share.first_rank] = assignment
        self._orders = Orders()
        self._running: dict[int, dict[int, MoveResult]] = {}
        self._ended: list[MoveResult] = []

    def connect(self, rows: RowStore) -> None:
        """Open the workers' clients.

        Raises:
            InvalidArgumentError: one cannot be opened. Its share then fails every move.
        """
        self._rows = rows
        session = _Session(
            rows.store.client.fingerprint,
            rows.store.tokens_per_key,
            rows.groups,
            rows.lookahead,
            rows.part_bytes,
            self._assignments,
        )
        if errors := [error for error in self._call("connect", session) if error]:
            raise InvalidArgumentError(errors[0], field="kv_connector_extra_config")

    def use(self, rows: RowStore) -> None:
        """Switch to the namespace of `rows`, while no move runs."""
        try:
            self.connect(rows)
        except InvalidArgumentError as error:
            _LOG.warning("Kvorum can neither load nor save: %s", error)

    def start(self, move: Move) -> None:
        """Queue a move for the next step."""
        names = Names() if move.prompt else self._rows.needed_names(move.names, move.slots)
        self._orders.moves.append(move._replace(names=names))
        self._running[move.move_id] = {}

    def cancel(self, move_id: int) -> None:
        """Give a move up on the shares that have not started it."""
        self._orders.cancelled.add(move_id)

    def take_orders(self) -> Orders:
        """Return what the workers have not been sent yet."""
        orders, self._orders = self._orders, Orders()
        return orders

    def receive(self, results: ShareResults) -> None:
        """Record results. `drain` may have received them already."""
        for rank, result in results:
            if (by_share := self._running.get(result.move_id)) is None:
                continue
            by_share[rank] = result
            if len(by_share) == len(self.shares):
                del self._running[result.move_id]
                self._ended.append(_combine(list(by_share.values())))

    def take_results(self) -> list[MoveResult]:
        """Return the moves that have ended on all shares since the last call."""
        ended, self._ended = self._ended, []
        return ended

    def drain(self) -> None:
        """Wait until every move has ended, without a step."""
        if self._running:
            for results in self._call("drain", self.take_orders(), set(self._running)):
                self.receive(results)
            self._fail_unreported()

    def close(self) -> None:
        """Stop waiting for results. Each worker finishes its saves at its own shutdown."""
        self._fail_unreported()

    def _fail_unreported(self) -> None:
        self._ended += map(MoveResult, self._running)
        self._running.clear()

    def _call(self, method: str, *arguments: object) -> list[Any]:
        return self._call_workers(_call_share_worker, args=(method, *arguments))


class ShareWorker:
    """One worker's end of `WorkerMovers`. Create it once vLLM has mapped the share's file.

    `map_file` returns a `SharedOffloadRegion` of the file that `spec` describes.
    """

    current: ClassVar[ShareWorker | None] = None
    """The one of this process. vLLM passes no connector to a function that it runs in a worker."""

    def __init__(
        self,
        share: Share,
        spec: Any,
        files: SharedFiles,
        spans: Mapping[int, list[Span]],
        settings: ConnectorSettings,
        *,
        map_file: Callable[[Any], Any],
    ) -> None:
        self._rank = share.first_rank + spec.config.parallel.rank
        self._files = files
        self._settings = settings
        self._file = ShareFile(
            share, _file_id(files.path), spec.num_chunks, spec.kv_bytes_per_chunk, spans
        )
        self._region = map_file(spec) if self._rank == share.first_rank else None
        self._mover: Mover | None = None
        self._last_move_id = -1
        self._failed: list[MoveResult] = []
        self._recent: deque[MoveResult] = deque(maxlen=_RECENT_RESULTS)
        ShareWorker.current = self

    def describe(self) -> ShareFile:
        """Return the file that this worker has mapped."""
        return self._file

    def connect(self, session: _Session) -> str | None:
        """Replace the mover, and return any error: vLLM would stop at an exception."""
        self._files.remove()  # every rank has mapped them
        if self._region is None:
            return None
        self._close_mover()
        try:
            store = KeyedStore(self._settings, session.fingerprint, session.row_tokens)
        except KvorumError as error:
            return f"rank {self._rank} cannot open its Kvorum client: {error}"
        rows = RowStore(store, session.groups, session.part_bytes, session.lookahead)
        memory = self._region.create_kv_memoryview().cast("B")
        assignment = session.assignments[self._rank]
        threads = self._settings.transfer_threads
        self._mover = Mover(rows, memory, assignment, threads, on_end=lambda _: None)  # steps poll
        return None

    def execute(self, orders: Orders) -> None:
        """Start and cancel moves, if this is the first rank of its share."""
        if self._region is None:
            return
        for move in orders.moves:
            if move.move_id <= self._last_move_id:
                continue
            self._last_move_id = move.move_id
            if self._mover:
                self._mover.start(move)
            else:
                self._failed.append(MoveResult(move.move_id))
        if self._mover:
            for move_id in orders.cancelled:
                self._mover.cancel(move_id)

    def take_results(self) -> ShareResults:
        """Return the moves that have ended since the last call."""
        results, self._failed = self._failed, []
        if self._mover:
            results += self._mover.take_results()
        self._recent.extend(results)
        return [(self._rank, result) for result in results]

    def drain(self, orders: Orders, move_ids: set[int]) -> ShareResults:
        """Wait for these moves. Repeats the results that are in a step's unread output."""
        self.execute(orders)
        # If this call has overtaken a step, that must not start its moves afterwards.
        self._last_move_id = max(self._last_move_id, *move_ids)
        if self._mover:
            self._mover.drain()
        self.take_results()
        return [(self._rank, result) for result in self._recent if result.move_id in move_ids]

    def close(self) -> None:
        """Finish the saves, and unmap the file."""
        self._close_mover()
        if self._region is not None:
            self._region.cleanup()

    def _close_mover(self) -> None:
        if self._mover:
            self._mover.close()
            self._mover.rows.store.close()
            self._mover = None


def _call_share_worker(_vllm_worker: object, method: str, *arguments: object) -> Any:
    return getattr(ShareWorker.current, method)(*arguments)


def _file_id(path: Path) -> tuple[object, ...]:
    status = path.stat()
    return boot_id(), status.st_dev, status.st_ino


def _check_one_file(share: Share, files: Sequence[ShareFile]) -> None:
    """Otherwise the share's mover would store the areas of the other ranks unwritten."""
    if len({file.file_id for file in files}) > 1 or len(files) != share.size:
        last_rank = share.first_rank + share.size - 1
        raise InvalidArgumentError(
            f"ranks {share.first_rank} to {last_rank} do not have the same host cache",
            field="nnodes",
            hint=f"give the ranks of each host one {routes.SHARED_MEMORY}",
        )


def _combine(results: Sequence[MoveResult]) -> MoveResult:
    first = results[0]
    moved = set(first.rows).intersection(*(result.rows for result in results))
    return MoveResult(
        first.move_id,
        [row for row in first.rows if row in moved],
        max(result.seconds for result in results),
        max(result.running_s for result in results),
        any(result.is_given_up for result in results),
        merge_ranks(result.distances for result in results),
    )
