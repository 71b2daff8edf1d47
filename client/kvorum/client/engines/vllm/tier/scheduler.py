"""The scheduler side of the tier route: answers vLLM's lookups and runs its jobs in threads.

A job moves rows between vLLM's host cache and the cluster. vLLM neither reuses nor reads a job's
rows until it has the result, so every job must have one.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from dataclasses import dataclass, field
from typing import Any, Final

from vllm.v1.kv_offload.base import get_offload_group_idx
from vllm.v1.kv_offload.tiering.base import JobResult

from kvorum.client import Fingerprint, KeyExtras
from kvorum.client.engines.connector.keyed import KeyedStore, count_pieces
from kvorum.client.engines.connector.settings import ConnectorSettings
from kvorum.client.engines.vllm import releases
from kvorum.client.engines.vllm.identity import RequestKeys
from kvorum.client.engines.vllm.planner import SAVE_QUEUE_S_MAX, Planner, RequestState
from kvorum.client.engines.vllm.requests import BlockKeys
from kvorum.client.engines.vllm.tier.rows import Row, RowStore, StoredRows

_LOG: Final = logging.getLogger(__name__)

_WINDOW_BYTES: Final = 32 << 20
"""The part of a load that one thread fetches."""
_HELD_SHARE_MAX: Final = 0.5
"""Share of the host cache up to which saves are admitted, so that loads find room."""


@dataclass(slots=True)
class _Job:
    """A job of vLLM. `rows` are those that Kvorum moves, with their key and slot in the cache."""

    job: Any
    state: RequestState[StoredRows] | None
    rows: dict[Row, tuple[bytes, int]] = field(default_factory=dict)
    tasks: list[futures.Future[list[Row]]] = field(default_factory=list)
    started_s: float = 0.0
    ended_s: float = 0.0
    has_failed: bool = False


class TierScheduler(Planner[StoredRows]):
    """The transfers of one engine, whose host cache is `memory`."""

    def __init__(
        self, settings: ConnectorSettings, rows: RowStore, keys: RequestKeys, memory: memoryview
    ) -> None:
        super().__init__(settings, rows.store.client, keys)
        self.may_save = True
        self._rows = rows
        self._memory = memory
        self._slots = len(memory) // rows.row_bytes
        self._thread_count = settings.transfer_threads
        self._loader = futures.ThreadPoolExecutor(self._thread_count, "kvorum-load")
        self._saver = futures.ThreadPoolExecutor(self._thread_count, "kvorum-save")
        self._jobs: list[_Job] = []
        self._loaded: dict[str, list[Row]] = {}
        self._held_rows = 0
        self._saved_slots: dict[int, tuple[bytes, float]] = {}
        """For each slot that was saved: vLLM's key of it, and when the save ended."""
        self._rows_per_token = sum(1 / g.tokens for g in rows.groups.values() if not g.is_sparse)

    @property
    def capacity_tokens(self) -> int:
        """The longest hit that fits in the host cache, beside its sparse rows and some saves."""
        return int(0.75 * self._slots / self._rows_per_token) if self._rows_per_token else 1 << 31

    def match(self, request: Any, local_tokens: int, *, may_load: bool) -> bool:
        """Decide up to which token `has` finds rows; return False to be asked again."""
        state = self.state(request)
        state.local_tokens, state.hit_tokens = local_tokens, 0
        if not self._needs_lookup(state, request.num_tokens - 1):
            return True
        if self._is_waiting(state):
            return False
        if state.lookup is not None and may_load:
            tokens_max = min(request.num_tokens - 1, local_tokens + self.capacity_tokens)
            end = state.lookup.found.restorable(tokens_max)
            if end > local_tokens and self._is_worthwhile(state, end - local_tokens):
                state.hit_tokens = end
        return True

    def has(self, key: bytes, context: Any) -> bool:
        """Return whether vLLM should load a row from the cluster."""
        state, row = self._states.get(context.req_id), self._row(key, context)
        if state is None or state.lookup is None or row is None or not state.hit_tokens:
            return False
        group = self._rows.groups[row.group]
        is_needed = (row.number - group.extra_rows) * group.tokens < state.hit_tokens
        return is_needed and row in state.lookup.found

    def boundary(self, request: Any, computed_tokens: int) -> int:
        """Return where else vLLM should keep a window or state after `computed_tokens`, or 0.

        That is the end of a pin that has none, or else of the prefix that stored prompts share.
        """
        state = self.state(request)
        if state.lookup is None:
            return 0
        found = state.lookup.found
        pins = sorted(self._rows.hit_end(pin.pin_tokens or 0) for pin in state.params.pins)
        ends = [*(end for end in pins if found.restorable(end) < end), found.tokens]
        return next((end for end in ends if computed_tokens < end < request.num_tokens), 0)

    def allocated(self, request: Any, external_tokens: int) -> None:
        """Record which of a request's `external_tokens` came from the cluster."""
        state = self.state(request)
        state.may_load = False
        if loaded := self._loaded.pop(request.request_id, None):
            groups = self._rows.groups
            starts = (n * groups[at].tokens for at, n in loaded if not groups[at].is_sparse)
            start = max(state.local_tokens, min(starts, default=0))
            self._record_cached(state, start, state.local_tokens + external_tokens, ())

    def load(self, job: Any) -> None:
        """Start fetching a job's rows."""
        running = self._accept(job) if releases.allocate_rows(job) else _Job(job, None)
        self._jobs.append(running)
        state, rows = running.state, list(running.rows)
        if state is None or state.lookup is None:
            return
        timeout_s = self._start_load(state, len(rows) * self._rows.row_bytes)
        names, size = state.lookup.found.names, max(1, _WINDOW_BYTES // self._rows.row_bytes)

        def fetch(window: list[Row]) -> list[Row]:
            is_late = time.monotonic() > running.started_s + timeout_s
            return [] if is_late else self._rows.get(names, self._views(running, window))

        for begin in range(0, len(rows), size):
            self._submit(self._loader, running, fetch, rows[begin : begin + size])

    def save(self, job: Any) -> None:
        """Start storing those of a job's rows that the cluster lacks, if they are admitted."""
        running = self._accept(job)
        self._jobs.append(running)
        state, offered, running.rows = running.state, running.rows, {}
        lookup = self._poll(state) if state else None
        if not (state and self.may_save and state.params.save and (lookup or state.pending)):
            return
        rows = {
            row: (key, slot)
            for row, (key, slot) in offered.items()
            if lookup is None
            or not (row in lookup.found or self._is_saved(key, slot, lookup.started_s))
        }
        if not rows:
            return
        request = state.request
        size = max(
            len(rows), (request.num_prompt_tokens - state.saved_tokens) * self._rows_per_token
        )
        limit = _HELD_SHARE_MAX * self._slots
        if not (lookup and state.may_save and self._admits(state, size, self._held_rows, limit)):
            state.may_save = False  # vLLM offers a row once, and later rows need the earlier ones
            self._count_unsaved(self._tokens_in(rows))
            return
        state.saved_tokens = max((n + 1) * self._rows.groups[at].tokens for at, n in rows)
        running.rows = rows
        self._held_rows += len(rows)
        self._saved_slots.update({slot: (key, float("inf")) for key, slot in rows.values()})
        names, queued_s = lookup.found.names, time.monotonic()
        is_named = all(number < len(names[group]) for group, number in rows)
        tokens = () if is_named else request.all_token_ids[:]  # it has generated tokens since

        def store(window: list[Row]) -> list[Row]:
            if time.monotonic() > queued_s + SAVE_QUEUE_S_MAX:
                return []
            all_names = names if is_named else self._rows.names(tokens, lookup.extras)
            return window if self._rows.put(all_names, self._views(running, window)) else []

        self._submit(self._saver, running, store, list(rows))

    def take_results(self) -> Iterator[Any]:
        """Yield the results of the jobs that have ended."""
        jobs, self._jobs = self._jobs, []
        for running in jobs:
            if not all(task.done() for task in running.tasks):
                self._jobs.append(running)
                continue
            moved = [row for task in running.tasks for row in task.result()]
            is_load = running.job.is_promotion
            if running.state is not None and running.tasks:
                size_bytes, ok = len(moved) * self._rows.row_bytes, not running.has_failed
                name, times = "load" if is_load else "save", (running.started_s, running.ended_s)
                self._trace(name, running.state.request, *times, bytes=size_bytes, ok=ok)
            yield (self._end_load if is_load else self._end_save)(running, moved)

    def drain(self) -> None:
        """Wait for all jobs."""
        futures.wait([task for running in self._jobs for task in running.tasks])

    def forget(self, request_id: str) -> None:
        """Drop the state of a request that will start no further transfer."""
        super().forget(request_id)
        self._loaded.pop(request_id, None)

    def connect(self, fingerprint: Fingerprint) -> None:
        """Replace the client."""
        self._rows.store = KeyedStore(self._settings, fingerprint, self._rows.store.tokens_per_key)
        self.client = self._rows.store.client

    def suspend(self, reason: str) -> None:
        """Start no more transfers under the present keys."""
        super().suspend(reason)
        self._loaded.clear()
        self._saved_slots.clear()

    def close(self) -> None:
        """Drop queued loads, finish the saves and close the client."""
        for running in self._jobs:
            running.has_failed |= running.job.is_promotion
        self._loader.shutdown()
        self._saver.shutdown()
        list(self.take_results())
        self._memory.release()
        super().close()

    def _find(self, tokens: list[int], extras: KeyExtras) -> StoredRows:
        return self._rows.find(tokens, extras)

    def block_keys(self) -> BlockKeys:
        """Return how tokens map to blocks."""
        rows = self._rows
        block_bytes = -(-rows.row_bytes // count_pieces(rows.row_bytes))
        return BlockKeys(rows.saved_keys, rows.restored_keys, block_bytes, last_tokens=1)

    def _row(self, key: bytes, context: Any) -> Row | None:
        """Return the row with vLLM's key. None is a partial row, which stays in the host cache."""
        group, end = get_offload_group_idx(key), context.get_offload_key_position(key)
        count, rest = divmod(end or 0, self._rows.groups[group].tokens)
        return Row(group, count - 1) if count and not rest else None

    def _accept(self, job: Any) -> _Job:
        context, slots = job.req_context, zip(job.keys, job.chunk_ids.tolist(), strict=True)
        rows = {row: (key, slot) for key, slot in slots if (row := self._row(key, context))}
        return _Job(job, self._states.get(context.req_id), rows)

    def _views(self, running: _Job, rows: list[Row]) -> dict[Row, memoryview]:
        size, starts = self._rows.row_bytes, {row: running.rows[row][1] for row in rows}
        return {row: self._memory[at * size : (at + 1) * size] for row, at in starts.items()}

    def _submit(
        self,
        threads: futures.Executor,
        running: _Job,
        move: Callable[[list[Row]], list[Row]],
        rows: list[Row],
    ) -> None:
        """Run `move` in a thread, unless an earlier window of the job has failed."""

        def run() -> list[Row]:
            running.started_s, moved = running.started_s or time.monotonic(), []
            try:
                moved = [] if running.has_failed else move(rows)
            except Exception:  # noqa: BLE001  # raising it in the scheduler would stop the engine
                _LOG.exception("Kvorum transfer failed")
            if len(moved) < len(rows):
                running.has_failed = True
            running.ended_s = time.monotonic()
            return moved

        running.tasks.append(threads.submit(run))

    def _end_load(self, running: _Job, moved: list[Row]) -> Any:
        job, state, failed = running.job, running.state, running.rows.keys() - moved
        if state is not None and state.lookup is not None:
            for row in failed:  # or vLLM would load it again
                state.lookup.found.discard(row)
            if moved and state.may_load and job.req_context.req_id in self._states:
                self._loaded.setdefault(job.req_context.req_id, []).extend(moved)
        if not failed:
            return JobResult(job.job_id, True)
        _LOG.warning("Kvorum load incomplete, recomputing: request=%s", job.req_context.req_id)
        return JobResult(job.job_id, False, [running.rows[row][0] for row in moved] or None)

    def _end_save(self, running: _Job, moved: list[Row]) -> Any:
        if running.rows:
            seconds = (running.ended_s - running.started_s) / self._thread_count
            self._admission.observe(len(moved), seconds)
            self._held_rows -= len(running.rows)
            ended_s = running.ended_s if moved else 0.0
            self._saved_slots.update({slot: (key, ended_s) for key, slot in running.rows.values()})
        if running.has_failed and running.state is not None:
            running.state.may_save = False
            self._count_unsaved(self._tokens_in(running.rows))
        return JobResult(running.job.job_id, not running.has_failed)

    def _is_saved(self, key: bytes, slot: int, lookup_started_s: float) -> bool:
        """Return whether another request saves this row, too recently for the lookup."""
        saved_key, ended_s = self._saved_slots.get(slot, (None, 0.0))
        return saved_key == key and ended_s > lookup_started_s

    def _tokens_in(self, rows: Mapping[Row, object]) -> int:
        """Count the tokens of the group with the most."""
        groups = self._rows.groups.items()
        return max(sum(group.tokens for row in rows if row.group == at) for at, group in groups)
