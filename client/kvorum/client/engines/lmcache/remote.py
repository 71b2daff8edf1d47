"""The remote storage plugin for LMCache's in-process mode."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, TypeAlias

from lmcache.inprocess.v1.storage_backend.connector import ConnectorAdapter, ConnectorContext
from lmcache.inprocess.v1.storage_backend.connector.base_connector import RemoteConnector
from lmcache.utils import CacheEngineKey
from lmcache.v1.exceptions import IrrecoverableException
from lmcache.v1.memory_management import MemoryObj

from kvorum.client.engines.lmcache.identity import open_store, watch_code
from kvorum.client.engines.lmcache.objects import put_finite, value_of
from kvorum.client.engines.shared.keyed import UNUSED_OPTIONS
from kvorum.client.engines.shared.model_code import must_bypass
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import InvalidArgumentError, KvorumError

_THREADS: Final = 2
_LMCACHE_OPTIONS: Final = ("module_path", "class_name")
_SHA_HASHES: Final = ("sha256", "sha256_cbor", "sha256_cbor_64bit")
_VLLM_HASHES: Final = (*_SHA_HASHES, "xxhash", "xxhash_cbor")
"""For any other name, LMCache falls back to Python's `hash`."""

# The connector has a method named `list`.
_Names: TypeAlias = list[bytes]
_Objects: TypeAlias = list[MemoryObj]
_Loaded: TypeAlias = list[MemoryObj | None]


class KvorumConnectorAdapter(ConnectorAdapter):  # type: ignore[misc]  # LMCache is untyped here
    """Creates the connector of a plugin named `kvorum` or `kvorum.<instance>`."""

    def __init__(self) -> None:
        super().__init__("plugin://kvorum")

    def create_connector(self, context: ConnectorContext) -> KvorumRemoteConnector:
        """Return the connector, or raise the one error that LMCache logs and does not retry."""
        try:
            return KvorumRemoteConnector(context)
        except KvorumError as error:
            raise IrrecoverableException(f"Kvorum: {error}") from error


class KvorumRemoteConnector(RemoteConnector):  # type: ignore[misc]  # LMCache is untyped here
    """LMCache's `RemoteConnector` on a Kvorum cluster. Calls block a thread, never the loop."""

    def __init__(self, context: ConnectorContext) -> None:
        config, metadata = context.config, context.metadata
        if config.use_layerwise or config.remote_serde != "naive":
            raise InvalidArgumentError(
                f"use_layerwise is {config.use_layerwise} and remote_serde {config.remote_serde!r}",
                field="config",
                limit="use_layerwise: false and remote_serde: naive",
            )
        _check_hash(config.pre_caching_hash_algorithm)
        super().__init__(config, metadata)
        prefix = f"remote_storage_plugin.{context.plugin_name}."
        options = {
            name.removeprefix(prefix): value
            for name, value in (config.extra_config or {}).items()
            if name.startswith(prefix) and name.removeprefix(prefix) not in _LMCACHE_OPTIONS
        }
        page_format = f"lmcache chunk={metadata.chunk_size} mla={metadata.use_mla}"
        settings = ConnectorSettings.parse(options, unused=UNUSED_OPTIONS)
        settings = settings.with_dtype(metadata.kv_dtype)
        self._code_change = watch_code()
        self._store, self._prefix = open_store(
            settings, metadata.model_name, page_format, metadata.chunk_size
        )
        self._metadata = metadata
        self._allocator = context.local_cpu_backend
        self._reads = ThreadPoolExecutor(_THREADS, "kvorum-load")
        self._writes = ThreadPoolExecutor(_THREADS, "kvorum-store")

    def exists_sync(self, key: CacheEngineKey) -> bool:
        """Return whether a chunk is present."""
        return self.batched_contains([key]) == 1

    async def exists(self, key: CacheEngineKey) -> bool:
        """Return whether a chunk is present."""
        return await self.batched_async_contains("", [key]) == 1

    def batched_contains(self, keys: Sequence[CacheEngineKey]) -> int:
        """Return how many leading chunks are present."""
        if must_bypass(self._code_change()):
            return 0
        return [*self._store.exists(self._names(keys)), False].index(False)

    async def batched_async_contains(
        self,
        lookup_id: str,  # noqa: ARG002  # LMCache's signature
        keys: Sequence[CacheEngineKey],
        pin: bool = False,  # noqa: ARG002  # every lookup leases
    ) -> int:
        """Return how many leading chunks are present."""
        return await asyncio.to_thread(self.batched_contains, keys)

    async def get(self, key: CacheEngineKey) -> MemoryObj | None:
        """Load a chunk into a new object."""
        return (await self.batched_get([key]))[0]

    async def batched_get(self, keys: Sequence[CacheEngineKey]) -> _Loaded:
        """Load chunks into new objects; None for a miss."""
        loading = self._reads.submit(self._load, keys)
        try:
            return await asyncio.wrap_future(loading)
        except asyncio.CancelledError:  # LMCache timed out, but the thread may still be writing
            loading.add_done_callback(_release_result)
            raise

    async def batched_get_non_blocking(
        self,
        lookup_id: str,  # noqa: ARG002  # LMCache's signature
        keys: Sequence[CacheEngineKey],
    ) -> _Objects:
        """Load the leading chunks that are present."""
        loaded = await self.batched_get(keys)
        prefix = [*itertools.takewhile(lambda memory: memory is not None, loaded)]
        _release(loaded[len(prefix) :])
        return prefix

    async def put(self, key: CacheEngineKey, memory_obj: MemoryObj) -> None:
        """Store a chunk."""
        await self.batched_put([key], [memory_obj])

    async def batched_put(self, keys: Sequence[CacheEngineKey], memory_objs: _Objects) -> None:
        """Store chunks. LMCache releases the objects afterwards."""
        if must_bypass(self._code_change()):
            return
        names = self._names(keys)
        storing = self._writes.submit(put_finite, self._store, names, memory_objs, is_mixed=False)
        await asyncio.wrap_future(storing)

    def remove_sync(self, key: CacheEngineKey) -> bool:
        """Delete a chunk."""
        return self._store.delete(self._names([key]))

    def support_batched_contains(self) -> bool:
        """Return True."""
        return True

    support_batched_get = support_batched_put = support_batched_contains

    async def list(self) -> Sequence[str]:
        """Return no keys: the cluster stores only their hashes."""
        return []

    async def close(self) -> None:
        """Wait for the running transfers and close the client."""
        for threads in (self._reads, self._writes):
            await asyncio.to_thread(threads.shutdown, cancel_futures=True)
        await asyncio.to_thread(self._store.close)

    def _names(self, keys: Sequence[CacheEngineKey]) -> _Names:
        return [self._prefix + _key(key) for key in keys]

    def _load(self, keys: Sequence[CacheEngineKey]) -> _Loaded:
        if must_bypass(self._code_change()):
            return [None] * len(keys)
        names = self._names(keys)
        objects = [self._allocate(size) for size in self._store.sizes(names)]
        wanted = [at for at, memory in enumerate(objects) if memory is not None]
        found = self._store.get([value_of(names[at], objects[at]) for at in wanted])
        for at, is_found in zip(wanted, found, strict=True):
            if not is_found:
                _release([objects[at]])
                objects[at] = None
        if not self._metadata.worker_id:
            # LMCache stops at a missing chunk.
            prefix: list[MemoryObj] = [*itertools.takewhile(lambda one: one is not None, objects)]
            counts = (memory.get_num_tokens() for memory in prefix)
            self._store.record_prefetch(dict(zip(names, counts, strict=False)))
        return objects

    def _allocate(self, size: int) -> MemoryObj | None:
        """Return an object for a stored chunk, which has fewer tokens at the end of a prompt."""
        metadata = self._metadata
        dtypes = metadata.get_dtypes()
        token_bytes = sum(
            shape.numel() * dtype.itemsize
            for shape, dtype in zip(metadata.get_shapes(1), dtypes, strict=True)
        )
        tokens, rest = divmod(size, token_bytes)
        if rest or not 0 < tokens <= metadata.chunk_size:
            return None
        shapes = metadata.get_shapes(tokens)
        return self._allocator.allocate(shapes, dtypes, self.meta_fmt, busy_loop=False)


def _check_hash(algorithm: str) -> None:
    """Refuse chunk hashes that no other process can reproduce.

    LMCache starts each hash chain from vLLM's hash of a seed. A token database of our own would
    show the result, but creating one resets the engine's seed.
    """
    try:
        from vllm.v1.core import kv_cache_utils  # noqa: PLC0415  # optional
    except (ImportError, AttributeError):
        return  # then LMCache hashes only integers, with equal results in every process
    seed = os.environ.get("PYTHONHASHSEED")
    has_default_seed = hasattr(kv_cache_utils, "DEFAULT_NONE_HASH_SEED")  # else it is random
    if algorithm in _VLLM_HASHES:
        is_stable = seed is not None or (algorithm in _SHA_HASHES and has_default_seed)
    elif seed == "0":
        is_stable = not sys.flags.hash_randomization  # it has no effect if set after the start
    else:
        is_stable = seed is not None and seed.isdigit()
    if not is_stable:
        advice = "set pre_caching_hash_algorithm: sha256_cbor, or " if has_default_seed else ""
        raise InvalidArgumentError(
            f"the hash {algorithm!r} with PYTHONHASHSEED={seed} gives each process other keys",
            field="pre_caching_hash_algorithm",
            hint=f"{advice}export PYTHONHASHSEED=0 before each engine starts",
        )


def _key(key: CacheEngineKey) -> bytes:
    """Encode every field. `to_string` is ambiguous for tags that contain its separators."""
    fields = (key.model_name, key.world_size, key.worker_id, key.chunk_hash, key.dtype, key.tags)
    return ascii(fields).encode()


def _release(objects: Iterable[MemoryObj | None]) -> None:
    for memory in objects:
        if memory is not None:
            memory.ref_count_down()


def _release_result(loading: Future[_Loaded]) -> None:
    if not loading.cancelled() and loading.exception() is None:
        _release(loading.result())
