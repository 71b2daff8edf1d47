"""The L2 adapter for `lmcache server`, which loads and stores in LMCache's own L1 memory."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, Generic, TypeVar

from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import (
    MemoryLayoutDesc,
    MemoryResidency,
    MemorySegment,
    MemoryTags,
    ObjectKey,
)
from lmcache.v1.distributed.internal_api import L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.memory_management import MemoryObj
from lmcache.v1.platform import create_event_notifier

from kvorum.client.engines.lmcache.identity import open_store
from kvorum.client.engines.lmcache.objects import put_finite, value_of
from kvorum.client.engines.shared.keyed import UNUSED_OPTIONS
from kvorum.client.engines.shared.settings import ConnectorSettings

_LOG: Final = logging.getLogger(__name__)

T = TypeVar("T")

TASKS_MAX: Final = 1_024
"""Unfinished tasks of one kind; further ones fail at once."""
_THREADS: Final = 2
_CHUNK_TOKENS_DEFAULT: Final = 256


class TaskQueue(Generic[T]):
    """Runs one kind of task in threads, and signals each result on a file descriptor."""

    def __init__(self, name: str) -> None:
        self.notifier = create_event_notifier()
        self.pending = 0
        self._name = name
        self._threads = ThreadPoolExecutor(_THREADS, f"kvorum-{name}")
        self._ids = itertools.count()
        self._lock = threading.Lock()
        self._results: dict[int, T] = {}

    def submit(self, task: Callable[[], T], failure: T) -> int:
        """Start a task and return its id. Its result is `failure` if it cannot run."""
        with self._lock:
            task_id, self.pending = next(self._ids), self.pending + 1
            is_full = self.pending > TASKS_MAX
        if is_full:
            self._finish(task_id, failure)
        else:
            self._threads.submit(self._run, task_id, task, failure)
        return task_id

    def _run(self, task_id: int, task: Callable[[], T], result: T) -> None:
        try:
            result = task()
        except Exception:  # noqa: BLE001  # LMCache holds the memory until it gets a result
            _LOG.exception("L2 task failed: kind=%s", self._name)
        self._finish(task_id, result)

    def _finish(self, task_id: int, result: T) -> None:
        with self._lock:
            self._results[task_id] = result
            self.pending -= 1
        self.notifier.notify()

    def pop(self, task_id: int) -> T | None:
        """Return a task's result, once; None while it runs."""
        with self._lock:
            return self._results.pop(task_id, None)

    def pop_all(self) -> dict[int, T]:
        """Return the results of all finished tasks, once."""
        with self._lock:
            results, self._results = self._results, {}
        return results

    def close(self) -> None:
        """Drop the queued tasks and wait for the running ones, which use LMCache's memory."""
        self._threads.shutdown(cancel_futures=True)
        self.notifier.close()


class KvorumL2Adapter(L2AdapterInterface):  # type: ignore[misc]  # LMCache is untyped here
    """LMCache's `L2AdapterInterface` on a Kvorum cluster. `options` are the `adapter_params`.

    One server may hold several models, so the model is part of each key, not of the fingerprint.

    Raises:
        KvorumError: an option is invalid, or `weights_revision` is missing.
    """

    def __init__(self, options: Mapping[str, object], **_: object) -> None:
        super().__init__()  # no capacity: the cluster evicts by itself
        settings = ConnectorSettings.parse(options, unused=UNUSED_OPTIONS)
        self._store, self._prefix = open_store(settings, "lmcache", "l2", _CHUNK_TOKENS_DEFAULT)
        self._stores = TaskQueue[L2StoreResult]("store")
        self._lookups = TaskQueue[Bitmap]("lookup")
        self._loads = TaskQueue[Bitmap]("load")

    def get_store_event_fd(self) -> int:
        """Return the descriptor that signals finished stores."""
        return int(self._stores.notifier.fileno())

    def get_lookup_and_lock_event_fd(self) -> int:
        """Return the descriptor that signals finished lookups."""
        return int(self._lookups.notifier.fileno())

    def get_load_event_fd(self) -> int:
        """Return the descriptor that signals finished loads."""
        return int(self._loads.notifier.fileno())

    def get_memory_tags(self) -> MemoryTags:
        """Describe the cluster as remote storage."""
        return MemoryTags(MemorySegment.STORAGE, MemoryResidency.REMOTE)

    def submit_store_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Start storing objects."""
        return self._stores.submit(partial(self._put, keys, objects), L2StoreResult(False, 0))

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        """Return the results of the finished stores."""
        return self._stores.pop_all()

    def submit_lookup_and_lock_task(
        self, keys: list[ObjectKey], group_layout_descs: Mapping[int, MemoryLayoutDesc]
    ) -> int:
        """Start a lookup. Its lease is the lock."""
        layout = group_layout_descs.get(0)
        if layout is not None and layout.shapes and len(layout.shapes[0]) > 2:
            self._store.tokens_per_key = layout.shapes[0][-2]  # [..., layers, tokens, width]
        return self._lookups.submit(
            lambda: _bitmap(self._store.exists(self._names(keys))), Bitmap(len(keys))
        )

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        """Return which keys a lookup found."""
        return self._lookups.pop(task_id)

    def submit_unlock(self, keys: list[ObjectKey]) -> None:
        """Do nothing: leases expire by themselves."""

    def submit_load_task(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
        """Start loading into objects."""
        return self._loads.submit(partial(self._get, keys, objects), Bitmap(len(keys)))

    def query_load_result(self, task_id: int) -> Bitmap | None:
        """Return which objects a load filled."""
        return self._loads.pop(task_id)

    def delete(self, keys: list[ObjectKey]) -> None:
        """Delete objects from the cluster."""
        names = self._names(keys)
        sizes = self._store.sizes(names)
        if self._store.delete(names):
            self._notify_keys_deleted(list(itertools.compress(keys, sizes)), [*filter(None, sizes)])

    def report_status(self) -> dict[str, object]:
        """Return counters for `/status`. An unreachable cluster must not fail LMCache's probes."""
        client = self._store.client
        stats = client.stats
        return {
            "is_healthy": True,
            "type": "kvorum",
            "namespace": client.namespace,
            "pending_stores": self._stores.pending,
            "found_blocks": stats.found_blocks,
            "fetched_blocks": stats.fetched_blocks,
            "stored_blocks": dict(stats.stored_blocks),
            "errors": dict(stats.errors),
        }

    def close(self) -> None:
        """Stop the tasks and close the client."""
        for tasks in (self._lookups, self._loads, self._stores):
            tasks.close()
        self._store.close()

    def _put(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> L2StoreResult:
        # LMCache gives a whole Mamba page the type of its first state, and does not mark it.
        stored = put_finite(self._store, self._names(keys), objects, is_mixed=True)
        sizes = [memory.get_size() for memory in itertools.compress(objects, stored)]
        if sizes:
            self._notify_keys_stored(list(itertools.compress(keys, stored)), sizes)
        return L2StoreResult(all(stored), sum(sizes))

    def _get(self, keys: list[ObjectKey], objects: list[MemoryObj]) -> Bitmap:
        pairs = zip(self._names(keys), objects, strict=True)
        loaded = self._store.get([value_of(name, memory) for name, memory in pairs])
        if any(loaded):
            found = list(itertools.compress(keys, loaded))
            self._notify_keys_accessed(found)
            counted = self._names(filter(_is_first_of_chunk, found))
            self._store.record_prefetch(dict.fromkeys(counted, self._store.tokens_per_key))
        return _bitmap(loaded)

    def _names(self, keys: Iterable[ObjectKey]) -> list[bytes]:
        return [self._prefix + _key(key) for key in keys]


def _key(key: ObjectKey) -> bytes:
    """Encode every field that identifies an object. LMCache forbids "@" in both texts."""
    one = key.identity
    fields = f"{one.model_name}@{one.cache_salt}@{one.kv_rank}@{one.object_group_id}@"
    return fields.encode(errors="surrogatepass") + bytes(one.chunk_hash)


def _is_first_of_chunk(key: ObjectKey) -> bool:
    """A chunk has an object for each rank and group. See `ObjectKey.ComputeKVRank` for the bits."""
    return not key.object_group_id and not key.kv_rank >> 16 & 0xFF


def _bitmap(flags: Sequence[bool]) -> Bitmap:
    bitmap = Bitmap(len(flags))
    bitmap.batched_set(list(itertools.compress(itertools.count(), flags)))
    return bitmap
