"""Fakes of vLLM's host cache and offloading, for groups of full attention and sliding windows.

They have vLLM's names. tests/engines/vllm/test_tier_fakes.py compares them with the real classes.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto
from types import SimpleNamespace

import numpy as np

from tests.integration.vllm.fakes import PAGE_TOKENS


class LookupResult(Enum):
    MISS = auto()
    HIT = auto()
    HIT_PENDING = auto()


class FakeContext:
    """A `ReqContext`."""

    def __init__(self, req_id):
        self.req_id = req_id
        self._positions = {}
        self.set_offload_key_position = self._positions.__setitem__
        self.get_offload_key_position = self._positions.get


@dataclass
class _Entry:
    slot: int
    is_ready: bool = False
    readers: int = 0

    @property
    def is_evictable(self):
        return self.is_ready and not self.readers


class FakeHostCache:
    """A `PrimaryTier` that evicts its oldest rows. `entries` is by key."""

    hash_tokens = PAGE_TOKENS

    def __init__(self, slots):
        self.slots = slots
        self.entries = {}

    def key(self, block_hash, group):
        return block_hash + bytes([group])

    def group_of(self, key):
        return key[-1]

    def has(self, key, _request_id):
        return key in self.entries

    def available(self):
        return self.slots - sum(not entry.is_evictable for entry in self.entries.values())

    def hold(self, keys, _context):
        for key in keys:
            assert self.entries[key].is_ready, "a row is read before it is written"
            self.entries[key].readers += 1

    def release(self, keys, _context):
        for key in keys:
            assert self.entries[key].readers, "a row is released twice"
            self.entries[key].readers -= 1

    def allocate(self, keys):
        """Give slots to the keys without one, and return those; None if they do not all fit."""
        new = [key for key in keys if key not in self.entries]
        excess = max(0, len(self.entries) + len(new) - self.slots)
        unused = [key for key, at in self.entries.items() if at.is_evictable and key not in keys]
        if excess > len(unused):
            return None
        for key in unused[:excess]:
            del self.entries[key]
        free = set(range(self.slots)) - {entry.slot for entry in self.entries.values()}
        self.entries.update({key: _Entry(free.pop()) for key in new})
        return new

    def end_write(self, keys, *, is_written):
        for key in keys:
            if is_written:
                self.entries[key].is_ready = True
            else:
                del self.entries[key]


@dataclass
class _Tracked:
    context: FakeContext
    to_load: list = field(default_factory=list)
    to_save: list = field(default_factory=list)
    """Offered keys whose rows something else is still writing."""
    copies: int = 0
    is_finished: bool = False


class FakeManager:
    """A `TieringOffloadingManager` with a `KvorumTier`, which calls `scheduler`."""

    def __init__(self, slots):
        self.primary = FakeHostCache(slots)
        self.scheduler = None
        self._requests = {}
        self._jobs = {}
        self._job_ids = itertools.count()
        self._has_polled = False

    def on_new_request(self, context):
        self._requests[context.req_id] = _Tracked(context)

    def lookup(self, key, context):
        self._poll()
        if entry := self.primary.entries.get(key):
            return LookupResult.HIT if entry.is_ready else LookupResult.HIT_PENDING
        if not (self.scheduler.has(key, context) and self.primary.allocate([key])):
            return LookupResult.MISS
        self._requests[context.req_id].to_load.append(key)
        return LookupResult.HIT_PENDING

    def prepare_store(self, keys, context):
        """Allocate rows for a copy, and offer the tier those that exist already."""
        self._poll()
        if (new := self.primary.allocate(keys)) is None:
            return None
        if new:
            self._requests[context.req_id].copies += 1
        self._offer([key for key in keys if key not in new], context)
        return SimpleNamespace(keys_to_store=new)

    def complete_store(self, keys, context, success=True):
        self.primary.end_write(keys, is_written=success)
        if success:
            self._offer(keys, context)
        self._requests[context.req_id].copies -= 1
        self._forget_if_done(context)

    def on_request_finished(self, context):
        self._requests[context.req_id].is_finished = True
        self._forget_if_done(context)

    def on_schedule_end(self, _step=None):
        self._poll()
        self._has_polled = False
        for request in self._requests.values():
            keys, request.to_load = request.to_load, []
            if keys:
                self.scheduler.load(self._new_job(keys, request.context, is_promotion=True))
        for request in list(self._requests.values()):
            keys, request.to_save = request.to_save, []
            self._offer(keys, request.context)
            self._forget_if_done(request.context)

    def has_pending_work(self):
        return bool(self._jobs) or any(request.to_save for request in self._requests.values())

    def reset_cache(self):
        self.scheduler.drain()
        self._end_jobs()
        assert not self._jobs, "a job outlives `drain`"
        for request in list(self._requests.values()):
            request.to_load, request.to_save, request.copies = [], [], 0
            self._forget_if_done(request.context)
        self.primary.entries.clear()
        self._has_polled = False

    def _offer(self, keys, context):
        entries = self.primary.entries
        ready = [key for key in keys if key in entries and entries[key].is_ready]
        pending = [key for key in keys if key in entries and not entries[key].is_ready]
        self._requests[context.req_id].to_save += pending
        if ready:
            self.primary.hold(ready, context)
            self.scheduler.save(self._new_job(ready, context, is_promotion=False))

    def _new_job(self, keys, context, *, is_promotion):
        job = SimpleNamespace(
            job_id=next(self._job_ids),
            keys=keys,
            chunk_ids=np.array([self.primary.entries[key].slot for key in keys]),
            is_promotion=is_promotion,
            req_context=context,
        )
        self._jobs[job.job_id] = job
        return job

    def _poll(self):
        if not self._has_polled:
            self._has_polled = True
            self._end_jobs()

    def _end_jobs(self):
        for job_id, is_complete, loaded_keys in list(self.scheduler.take_results()):
            job = self._jobs.pop(job_id)
            if not job.is_promotion:
                self.primary.release(job.keys, job.req_context)
                continue
            loaded = job.keys if is_complete else loaded_keys or ()
            self.primary.end_write(loaded, is_written=True)
            self.primary.end_write(set(job.keys) - set(loaded), is_written=False)

    def _forget_if_done(self, context):
        request = self._requests[context.req_id]
        if request.is_finished and not (request.copies or request.to_save):
            del self._requests[context.req_id]
            self.scheduler.forget(context.req_id)


@dataclass
class FakeCopy:
    """A copy between a request's pages and the host cache. Both dicts are by `(group, number)`."""

    context: FakeContext
    keys: dict
    slots: dict
    is_store: bool

    @property
    def req_id(self):
        return self.context.req_id


@dataclass
class FakeReport:
    """An `OffloadingWorkerMetadata`: for each copy, the workers that have just ended it."""

    completed_jobs: dict = field(default_factory=dict)


class FakeOffloading:
    """An `OffloadingConnectorScheduler`. `windows` has each group's window in rows, or None."""

    def __init__(self, windows, slots, workers=1):
        self.manager = FakeManager(slots)
        group = SimpleNamespace(tokens_per_chunk=PAGE_TOKENS, requires_cow_source=False)
        self.config = SimpleNamespace(
            kv_group_configs=[group] * len(windows), supports_partial_tail=False
        )
        self._windows = windows
        self._workers = workers
        self._req_status = {}
        self._copies = {}
        self._copy_ids = itertools.count()
        self._reports = Counter()
        self._new_loads = {}

    def on_new_request(self, request):
        context = FakeContext(request.request_id)
        groups = [SimpleNamespace(offload_keys=[], next_stored_chunk_idx=0) for _ in self._windows]
        status = SimpleNamespace(request=request, context=context, group_states=groups)
        status.max_load_tokens = (request.kv_transfer_params or {}).get("max_load_tokens")
        self._req_status[request.request_id] = status
        self.manager.on_new_request(context)

    def get_num_new_matched_tokens(self, request, local_tokens, max_num_new_tokens=None):
        assert local_tokens == 0, "the fake engine has no prefix cache"
        if any(copy.req_id == request.request_id for copy in self._copies.values()):
            return None, False
        status = self._update_keys(request.request_id)
        count = 0 if max_num_new_tokens == 0 else (request.num_tokens - 1) // PAGE_TOKENS
        if status.max_load_tokens is not None:
            count = min(count, (status.max_load_tokens - any(self._windows)) // PAGE_TOKENS)
        is_pending = False
        for group in sorted(range(len(self._windows)), key=lambda at: bool(self._windows[at])):
            results = self._look_up(status, group, count)
            is_pending |= LookupResult.HIT_PENDING in results.values()
            if not (count := max(results, default=-1) + 1):
                return 0, False
        return (None, False) if is_pending else (count * PAGE_TOKENS, True)

    def rows_of_hit(self, tokens):
        """Return the `(group, number)` of the rows that a request needs to go on from there."""
        end = tokens // PAGE_TOKENS
        return [
            (group, number)
            for group, window in enumerate(self._windows)
            for number in range(max(0, end - window) if window else 0, end)
        ]

    def update_state_after_alloc(self, request, external_tokens):
        if external_tokens:
            status = self._req_status[request.request_id]
            keys = self._keys(status, self.rows_of_hit(external_tokens))
            self.manager.primary.hold(keys.values(), status.context)
            self._new_loads |= self._new_copy(status.context, keys, is_store=False)

    def build_connector_meta(self, step):
        self.manager.on_schedule_end()
        stores, finished = {}, [at for at in step.finished_req_ids if at in self._req_status]
        for request_id in [*step.num_scheduled_tokens, *finished]:
            stores |= self._plan_store(request_id, step.num_scheduled_tokens.get(request_id, 0))
        for request_id in finished:
            self.manager.on_request_finished(self._req_status.pop(request_id).context)
        loads, self._new_loads = self._new_loads, {}
        return SimpleNamespace(load_jobs=loads, store_jobs=stores)

    def update_connector_output(self, report):
        self._reports.update(report.completed_jobs)
        for copy_id in report.completed_jobs:
            if self._reports[copy_id] < self._workers or copy_id not in self._copies:
                continue
            copy = self._copies.pop(copy_id)
            keys, context = list(copy.keys.values()), copy.context
            if copy.is_store:
                self.manager.complete_store(keys, context)
            else:
                self.manager.primary.release(keys, context)

    def has_pending_push_work(self):
        return bool(self._copies) or self.manager.has_pending_work()

    def reset_cache(self):
        for request_id, status in list(self._req_status.items()):
            if status.request.is_finished():
                self.manager.on_request_finished(self._req_status.pop(request_id).context)
        self.manager.reset_cache()
        self._copies.clear()
        for status in self._req_status.values():
            for group in status.group_states:
                group.next_stored_chunk_idx = 0

    def _update_keys(self, request_id):
        status = self._req_status[request_id]
        for at, group in enumerate(status.group_states):
            for block_hash in status.request.block_hashes[len(group.offload_keys) :]:
                group.offload_keys.append(key := self.manager.primary.key(block_hash, at))
                status.context.set_offload_key_position(key, len(group.offload_keys) * PAGE_TOKENS)
        return status

    def _look_up(self, status, group, count):
        """Return, by number, the results for a group's longest hit of at most `count` rows."""
        keys, window, results = status.group_states[group].offload_keys, self._windows[group], {}
        for number in reversed(range(count)) if window else range(count):
            results[number] = self.manager.lookup(keys[number], status.context)
            if results[number] is not LookupResult.MISS:
                if len(results) == window:
                    break
            elif window:
                results.clear()
            else:
                del results[number]
                break
        return results

    def _plan_store(self, request_id, step_tokens):
        """Copy all new rows of full attention, and the windows at two positions of the prompt."""
        status = self._update_keys(request_id)
        request = status.request
        end = request.num_computed_tokens + step_tokens
        if any(self._windows):
            end = min(end, request.num_prompt_tokens)
        boundaries = request.num_prompt_tokens - 1, request.shared_prefix_boundary
        kept = {row for tokens in boundaries for row in self.rows_of_hit(tokens)}
        rows = [
            (at, number)
            for at, group in enumerate(status.group_states)
            for number in range(group.next_stored_chunk_idx, end // PAGE_TOKENS)
            if not self._windows[at] or (at, number) in kept
        ]
        keys, new = self._keys(status, rows), {}
        if keys:
            if (result := self.manager.prepare_store([*keys.values()], status.context)) is None:
                return {}
            new = {row: key for row, key in keys.items() if key in result.keys_to_store}
        for group in status.group_states:
            group.next_stored_chunk_idx = max(group.next_stored_chunk_idx, end // PAGE_TOKENS)
        return self._new_copy(status.context, new, is_store=True) if new else {}

    def _keys(self, status, rows):
        return {(at, number): status.group_states[at].offload_keys[number] for at, number in rows}

    def _new_copy(self, context, keys, *, is_store):
        slots = {row: self.manager.primary.entries[key].slot for row, key in keys.items()}
        copy_id = next(self._copy_ids)
        self._copies[copy_id] = FakeCopy(context, keys, slots, is_store)
        return {copy_id: self._copies[copy_id]}
