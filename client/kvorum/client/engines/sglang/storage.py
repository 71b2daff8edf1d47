"""A HiCache storage backend for SGLang; see docs/guides/sglang.md.

Each page of each host pool and rank is one value, whose bytes are in the order of the pool's flat
data page. So the zero-copy interface and the copying one read each other's pages.

The model and its KV pool determine the namespace. A hybrid model has side pools as well, such as
Mamba state or a sliding window, which SGLang reaches through the `_v2` calls.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
    l3_page_span,
)
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.runtime_context import get_parallel

from kvorum.client.buffers.tensors import byte_view
from kvorum.client.engines.sglang import identity, updates
from kvorum.client.engines.sglang.finite import PageScanner, checked_format
from kvorum.client.engines.sglang.resets import Resets
from kvorum.client.engines.shared.floats import has_non_finite
from kvorum.client.engines.shared.keyed import UNUSED_OPTIONS, KeyedStore, Value, model_keyspace
from kvorum.client.engines.shared.model_code import must_bypass
from kvorum.client.engines.shared.model_files import digest
from kvorum.client.engines.shared.model_identity import unnamed_weights
from kvorum.client.engines.shared.settings import ConnectorSettings, process_metrics
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)

_SGLANG_OPTIONS: Final = frozenset(
    {
        "backend_name",
        "class_name",
        "file_storage_path",
        "hicache_storage_pass_prefix_keys",
        "interface_v1",
        "module_path",
        "prefetch_threshold",
        "prefetch_timeout_base",
        "prefetch_timeout_per_ki_token",
    }
)
_SHARDED_POOLS: Final = ("MHATokenToKVPoolHost", "MambaPoolHost")
"""Side pools that are split by head even if the KV pool is replicated."""
_POOLS: Final = (
    *_SHARDED_POOLS,
    "MLATokenToKVPoolHost",
    "DSAIndexerPoolHost",
    "QSAIndexerPoolHost",
    "MHATokenToKOnlyPoolHost",
    "MiniMaxM3Nvfp4MainKVPoolHost",
    "MiniMaxM3Nvfp4IndexKPoolHost",
    "LogicalHostPool",
    "DeepSeekV4PagedHostPool",
    "DeepSeekV4StateHostPool",
)
"""Exact classes: a subclass may keep a part of each page elsewhere, as those with scales do."""
_LAYOUTS: Final = ("layer_first", "page_first", "page_first_direct", "page_head")
_SIDE_POOL: Final = "pool="
"""Precedes the name of a side pool in its keys. The keys of the KV pool lack it."""


class KvorumStorage(HiCacheStorage):  # type: ignore[misc]  # SGLang is untyped here
    """SGLang's `HiCacheStorage` on a Kvorum cluster. It connects when the host pool is registered.

    Raises:
        InvalidArgumentError: an option is invalid, or the configuration is not supported.
    """

    rank_keyed_mha_drafts = True  # so that every rank stores its part of such a draft pool

    def __init__(
        self, config: HiCacheStorageConfig, _kwargs: Mapping[str, object] | None = None
    ) -> None:
        if config.should_split_heads:
            raise _unsupported("tp_lcm_size", "equal tensor parallelism on all servers")
        if config.unified_suffixes is not None or config.unified_pool_plans is not None:
            raise _unsupported("the unified key scheme", "keys by rank")
        if not config.model_name:
            raise _unsupported("a model without a name", "a model name")
        if config.attn_cp_size > 1:
            _check_context_parallelism()
        options = config.extra_config or {}
        self._settings = ConnectorSettings.parse(
            {name: value for name, value in options.items() if name not in _SGLANG_OPTIONS},
            unused=UNUSED_OPTIONS,
        )
        self._config = config
        self._pools: dict[str, _Pool] = {}
        self._weights_name = self._settings.weights_revision or self._settings.namespace
        """What the user calls the weights after an update."""
        self._model_prefix = ""
        self._code_change: Callable[[], str] = str
        self._store: KeyedStore
        self._resets: Resets

    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        """Derive the fingerprint from the model and the pool, and connect.

        Raises:
            FingerprintError: the weights cannot be identified, and the options do not name them.
        """
        pool, config = mem_pool_host, self._config
        _check_pool(pool)
        super().register_mem_pool_host(pool)
        page_tokens = l3_page_span(pool)
        page_format = (
            f"sglang {'mla' if config.is_mla_model else 'mha'} {pool.dtype} {pool.layout} "
            f"format={pool.storage_format_tag} page={page_tokens}"
        )
        name, model = self._identify_model()
        fingerprint, self._model_prefix = model_keyspace(self._settings, name, page_format, model)
        self._store = KeyedStore(self._settings.with_dtype(pool.dtype), fingerprint, page_tokens)
        self._resets = Resets(self._store.client, updates.count_flushes)
        self._pools[PoolName.KV] = _Pool(pool, self._prefix(is_sharded=False))
        _LOG.info("Kvorum storage is ready: namespace=%s", self._store.client.namespace)

    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """Add a side pool. Its keys contain its name and everything known about its format."""
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if host_pool_name != PoolName.KV:
            _check_pool(host_pool)
            prefix = self._prefix(is_sharded=type(host_pool).__name__ in _SHARDED_POOLS)
            prefix += f"{_SIDE_POOL}{host_pool_name!s} {_describe(host_pool)} "
            self._pools[host_pool_name] = _Pool(host_pool, prefix)

    def exists(self, key: str) -> bool:
        """Return whether a page is present."""
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: Sequence[str], extra_info: object = None) -> int:  # noqa: ARG002
        """Return how many leading pages are present, and lease them."""
        if self._must_bypass():
            return 0
        self._resets.refresh()
        return [*self._store.exists(self._pools[PoolName.KV].keys(keys)), False].index(False)

    def batch_exists_v2(
        self,
        keys: Sequence[str],
        pool_transfers: Sequence[PoolTransfer] | None = None,
        extra_info: object = None,
    ) -> PoolTransferResult:
        """Return the prefixes that all pools can restore, and the longest one of each pool."""
        kv_pages = self.batch_exists(keys, extra_info)
        restorable, longest = set(range(1, kv_pages + 1)), {PoolName.KV: kv_pages}
        for transfer in pool_transfers or ():
            pool = self._pools.get(transfer.name)
            # Not `exists`: most pages of a trailing pool are never read, and KV counts the tokens.
            sizes = self._store.sizes(pool.keys(keys[:kv_pages])) if pool else []
            prefixes = _restorable(transfer, sizes)
            longest[transfer.name] = max(prefixes, default=0)
            restorable.intersection_update(prefixes)
        return PoolTransferResult(max(restorable, default=0), longest, sorted(restorable))

    def batch_get_v2(
        self,
        transfers: Sequence[PoolTransfer],
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> dict[str, list[bool]]:
        """Load pages directly into their pools."""
        return self._transfer(self._get_slots, transfers)

    def batch_set_v2(
        self,
        transfers: Sequence[PoolTransfer],
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> dict[str, list[bool]]:
        """Store pages directly from their pools."""
        return self._transfer(self._put_slots, transfers)

    def batch_get_v1(
        self,
        keys: Sequence[str],
        host_indices: torch.Tensor,
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> list[bool]:
        """Load pages directly into the host pool."""
        return self._get_slots(self._pools[PoolName.KV], keys, host_indices)

    def batch_set_v1(
        self,
        keys: Sequence[str],
        host_indices: torch.Tensor,
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> list[bool]:
        """Store pages directly from the host pool."""
        return self._put_slots(self._pools[PoolName.KV], keys, host_indices)

    def get(
        self, key: str, target_location: torch.Tensor | None = None, target_sizes: object = None
    ) -> torch.Tensor | None:
        """Load a page into a flat tensor; None for a miss."""
        targets = None if target_location is None else [target_location]
        return self.batch_get([key], targets, target_sizes)[0]

    def batch_get(
        self,
        keys: Sequence[str],
        target_locations: Sequence[torch.Tensor] | None = None,
        target_sizes: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> list[torch.Tensor | None]:
        """Load pages into flat tensors, or into new ones; None for a miss."""
        pages = target_locations or [self.mem_pool_host.get_dummy_flat_data_page() for _ in keys]
        found = self._get(self._flat_pages(keys, pages))
        return [page if is_found else None for page, is_found in zip(pages, found, strict=True)]

    def set(
        self,
        key: str,
        value: torch.Tensor | None = None,
        target_location: torch.Tensor | None = None,
        target_sizes: object = None,
    ) -> bool:
        """Store a flat page."""
        page = target_location if value is None else value
        return self.batch_set([key], [page], None, target_sizes)

    def batch_set(
        self,
        keys: Sequence[str],
        values: Sequence[torch.Tensor] | None = None,
        target_locations: Sequence[torch.Tensor] | None = None,
        target_sizes: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> bool:
        """Store flat pages; return whether all were accepted."""
        tensors = values or target_locations or ()
        pages = self._flat_pages(keys, tensors)

        def count_finite() -> int:
            for at, (page, tensor) in enumerate(zip(pages, tensors, strict=True)):
                float_format = checked_format(self.mem_pool_host, tensor)
                if float_format and tensor.numel() and has_non_finite(page.runs[0], float_format):
                    return at
            return len(pages)

        return all(self._put(pages, count_finite))

    def clear(self) -> None:
        """Invalidate the pages of every server in this namespace, or raise `KvorumError`."""
        self._store.clear()

    def close(self) -> None:
        """Close the client. SGLang also calls this after a failed start."""
        if hasattr(self, "_store"):
            self._store.close()

    def _identify_model(self) -> tuple[str, str]:
        """Return a name for the namespace, and the digest of all that decides the KV."""
        settings, scheduler = self._settings, identity.calling_scheduler()
        revision = settings.weights_revision
        updates.watch(scheduler)
        if updates.is_updated():
            if self._weights_name is None:
                raise unnamed_weights("they were updated after the server started")
            revision = self._weights_name
        name = self._config.model_name
        if scheduler is not None:
            identity.key_adapters_by_content(scheduler)
            self._code_change = identity.watch_code(scheduler)
            model = identity.identify(scheduler, revision)
            if settings.namespace is None:  # the served name must not separate equal models
                name = scheduler.model_config.hf_config.architectures[0]
        elif revision:
            model = digest(revision)
        else:
            raise unnamed_weights("no scheduler of SGLang attaches the backend")
        updates.use(settings.weights_revision, settings.namespace)
        return name, model

    def _prefix(self, *, is_sharded: bool) -> str:
        """Return the start of a key. The ranks of a server share a namespace, but not layers."""
        pool, config = self.mem_pool_host, self._config
        # With MLA all tensor-parallel ranks have the same pages, and SGLang writes them once.
        is_shared = config.is_rank_replicated and not is_sharded
        tp = "all" if is_shared else f"{config.tp_rank}/{config.tp_size}"
        page_shape = list(pool.get_data_page(0, flat=False).shape)
        return (
            f"{self._model_prefix}tp={tp} pp={config.pp_rank}/{config.pp_size} "
            f"cp={_context_rank(config, is_shared=is_shared)} "
            f"dcp={config.dcp_rank}/{config.dcp_size} "
            f"layers={pool.start_layer}-{pool.end_layer} shape={page_shape} "
        )

    def _must_bypass(self) -> bool:
        return updates.is_outdated(self._weights_name) or must_bypass(self._code_change())

    def _get(self, pages: Sequence[Value]) -> list[bool]:
        if self._must_bypass():
            return [False] * len(pages)
        found, config = self._store.get(pages), self._config
        if any(found):
            self._resets.record_load()
        if not (config.tp_rank or config.pp_rank or config.attn_cp_rank):
            # SGLang stops at a missing page. No page of a side pool is passed to `exists`.
            keys = [page.key for page in pages[: [*found, False].index(False)]]
            self._store.record_prefetch(dict.fromkeys(keys, self._store.tokens_per_key))
        return found

    def _get_slots(self, pool: _Pool, keys: Sequence[str], slots: torch.Tensor) -> list[bool]:
        return self._get(pool.pages(keys, slots))

    def _put_slots(self, pool: _Pool, keys: Sequence[str], slots: torch.Tensor) -> list[bool]:
        return self._put(pool.pages(keys, slots), lambda: pool.finite_pages(slots))

    def _put(self, pages: Sequence[Value], count_finite: Callable[[], int]) -> list[bool]:
        """Store the missing pages: SGLang also backs up those that another server has stored.

        The pages from the first non-finite one on fail, which makes SGLang end the backup.
        """
        if self._must_bypass() or not self._resets.may_store():
            self._record_unverified(pages)
            return [True] * len(pages)  # as if evicted at once; SGLang logs every failed write
        finite = count_finite()
        pages, dropped = pages[:finite], pages[finite:]
        if dropped:
            _LOG.warning("non-finite KV is not stored: pages=%d", len(dropped))
            self._record_unverified(dropped)
        sizes = self._store.sizes([page.key for page in pages])
        missing = [page for page, size in zip(pages, sizes, strict=True) if not size]
        stored = iter(self._store.put(missing))
        return [size > 0 or next(stored) for size in sizes] + [False] * len(dropped)

    def _record_unverified(self, pages: Sequence[Value]) -> None:
        kv_pages = sum(_SIDE_POOL.encode() not in page.key for page in pages)
        process_metrics().record_unverified(kv_pages * self._store.tokens_per_key)

    def _transfer(
        self,
        operation: Callable[[_Pool, Sequence[str], torch.Tensor], list[bool]],
        transfers: Sequence[PoolTransfer],
    ) -> dict[str, list[bool]]:
        """Run `operation` on each transfer. An unknown pool or a wrong number of slots fails it."""
        results: dict[str, list[bool]] = {}
        for transfer in transfers:
            pool, keys = self._pools.get(transfer.name), transfer.keys or ()
            slots = () if transfer.host_indices is None else transfer.host_indices
            if pool and len(slots) == len(keys) * pool.page_slots:
                done = operation(pool, keys, slots) if keys else []
            else:
                _LOG.warning(
                    "transfer skipped: pool=%s registered=%s keys=%d slots=%d",
                    transfer.name,
                    bool(pool),
                    len(keys),
                    len(slots),
                )
                done = [False] * len(keys)
            results.setdefault(transfer.name, []).extend(done)
        return results

    def _flat_pages(self, keys: Sequence[str], pages: Sequence[torch.Tensor]) -> list[Value]:
        _check_count(len(pages), keys)
        names = self._pools[PoolName.KV].keys(keys)
        return [
            _value(name, [byte_view(page, "page", writable=True)] if page.numel() else [])
            for name, page in zip(names, pages, strict=True)
        ]


class _Pool:
    """Maps the keys and slots of one host pool to values. Its pages are at equal distances."""

    def __init__(self, host: HostKVCache, prefix: str) -> None:
        self.page_slots: int = l3_page_span(host)
        self._prefix = prefix
        # Each contiguous part of page 0: its memory, offset and size, and the distance to page 1.
        self._parts: list[tuple[memoryview, int, int, int]] = []
        self._scanners: list[PageScanner] = []
        for first, second in zip(_page_views(host, 0), _page_views(host, 1), strict=True):
            storage = torch.empty(0, dtype=torch.uint8).set_(first.untyped_storage())
            memory = byte_view(storage, "pool", writable=True)
            stride = second.data_ptr() - first.data_ptr()
            self._parts += [
                (memory, part.data_ptr() - storage.data_ptr(), part.nbytes, stride)
                for part in _contiguous_parts(first)
            ]
            if float_format := checked_format(host, first):
                self._scanners.append(PageScanner(memory, first, stride, float_format))

    def finite_pages(self, slots: torch.Tensor) -> int:
        starts = slots[:: self.page_slots].tolist()
        for scanner in self._scanners:
            starts = starts[: scanner.finite_pages(starts, self.page_slots)]
        return len(starts)

    def keys(self, keys: Sequence[str]) -> list[bytes]:
        return [(self._prefix + key).encode() for key in keys]

    def pages(self, keys: Sequence[str], slots: torch.Tensor) -> list[Value]:
        _check_count(len(slots) / self.page_slots, keys)
        pages = []
        for key, slot in zip(self.keys(keys), slots[:: self.page_slots].tolist(), strict=True):
            runs = []
            for memory, offset, size, stride in self._parts:
                begin = offset + slot * stride // self.page_slots
                runs.append(memory[begin : begin + size])
            pages.append(_value(key, runs))
        return pages


def _context_rank(config: HiCacheStorageConfig, *, is_shared: bool) -> str:
    """Return the part of a key that places a rank under attention context parallelism."""
    if config.attn_cp_size == 1:
        return "0/1"
    if is_shared:
        # Every rank has all tokens, and without data-parallel attention only the first one writes.
        return f"all/{config.attn_cp_size}"
    # `tp_size` includes the context-parallel ranks only without data-parallel attention,
    # so it does not tell which heads a rank has.
    return f"{config.attn_cp_rank}/{config.attn_cp_size} attn_tp={get_parallel().attn_tp_size}"


def _page_views(pool: HostKVCache, page: int) -> list[torch.Tensor]:
    """Return the non-empty tensors of a page."""
    buffers = getattr(pool, "kv_buffer", None)
    if isinstance(buffers, list):  # one per kind of state or per layer; `get_data_page` would copy
        return [buffer[page] for buffer in buffers]
    view = pool.get_data_page(page * l3_page_span(pool), flat=False)
    return [view] if view.numel() else []


def _contiguous_parts(view: torch.Tensor) -> Iterator[torch.Tensor]:
    if view.is_contiguous():
        yield view
    else:
        for row in view:
            yield from _contiguous_parts(row)


def _value(key: bytes, runs: list[memoryview]) -> Value:
    # The KV pool of DeepSeek V4 has no bytes, so one byte records that the page was stored.
    return Value(key, runs or [memoryview(bytearray(1))])


def _describe(pool: HostKVCache) -> str:
    """Return the format of a side pool's pages."""
    parts = [(view.dtype, *view.shape) for view in _page_views(pool, 0)]
    states = [(state.dtype, state.ring_size) for state in getattr(pool, "state_infos", ())]
    # Index and compressed pools are untyped bytes, whose FP8 format and order depend on the GPU.
    gpu = torch.cuda.get_device_capability() if torch.cuda.is_available() else None
    return (
        f"{type(pool).__name__} {pool.layout} format={pool.storage_format_tag} "
        f"page={l3_page_span(pool)} parts={parts} states={states} "
        f"gpu={gpu} rocm={bool(torch.version.hip)}"
    )


def _restorable(transfer: PoolTransfer, sizes: Sequence[int]) -> list[int]:
    """Return the prefix lengths that a pool can restore, given each page's size or 0."""
    if transfer.hit_policy == PoolHitPolicy.ALL_PAGES:
        window = len(sizes)
    elif transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
        window = len(transfer.keys or ()) or 1  # the keys are placeholders
    else:
        return []
    consecutive = accumulate(sizes, lambda count, size: count + 1 if size else 0, initial=0)
    return [end for end, count in enumerate(consecutive) if end and count >= min(window, end)]


def _check_context_parallelism() -> None:
    """Refuse the options that divide the KV among ranks while SGLang reports it as replicated."""
    parallel = get_parallel()
    if parallel.cp_kv_layout is not None:
        raise _unsupported("--cp-kv-layout", "all tokens on each context-parallel rank")
    if parallel.enable_dsa_cache_layer_split:
        raise _unsupported(
            "--enable-dsa-cache-layer-split", "all layers on each context-parallel rank"
        )


def _check_pool(pool: HostKVCache) -> None:
    name = type(pool).__name__
    if name not in _POOLS:
        raise _unsupported(name, ", ".join(_POOLS))
    if pool.layout not in _LAYOUTS:
        raise _unsupported(f"the host layout {pool.layout}", ", ".join(_LAYOUTS))
    try:
        first, second = _page_views(pool, 1), _page_views(pool, 1)
    except (AttributeError, IndexError, TypeError, ValueError) as error:
        raise _unsupported(f"a {name} without pages", "pages in host memory") from error
    # A load into a copy would report a hit and leave the pool's old bytes.
    if [view.data_ptr() for view in first] != [view.data_ptr() for view in second]:
        raise _unsupported(f"a {name} that copies its pages", "pages that are views of the pool")


def _check_count(pages: float, keys: Sequence[str]) -> None:
    if pages != len(keys):
        raise InvalidArgumentError(
            f"got {pages:g} pages for {len(keys)} keys", field="keys", limit="one page per key"
        )


def _unsupported(what: str, supported: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"Kvorum does not support {what}", field="hicache", limit=supported)
