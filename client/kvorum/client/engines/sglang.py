"""A HiCache storage backend for SGLang; see docs/guides/sglang.md.

Each page of each rank is one value, whose bytes are in the order of the pool's flat data page. So
the zero-copy interface and the copying one read each other's pages.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Final

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageConfig, PoolName
from sglang.srt.mem_cache.pool_host import HostKVCache
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

from kvorum.client.buffers.tensors import byte_view
from kvorum.client.engines.connector.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.connector.settings import ConnectorSettings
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
_LAYOUTS: Final = {
    MHATokenToKVPoolHost: ("layer_first", "page_first", "page_first_direct", "page_head"),
    MLATokenToKVPoolHost: ("layer_first", "page_first", "page_first_direct"),
}


class KvorumStorage(HiCacheStorage):  # type: ignore[misc]  # SGLang is untyped here
    """SGLang's `HiCacheStorage` on a Kvorum cluster. It connects when the host pool is registered.

    Raises:
        InvalidArgumentError: an option is invalid, or the configuration is not supported.
    """

    def __init__(
        self, config: HiCacheStorageConfig, _kwargs: Mapping[str, object] | None = None
    ) -> None:
        if config.should_split_heads:
            raise _unsupported("tp_lcm_size", "equal tensor parallelism on all servers")
        if config.unified_suffixes is not None or config.unified_pool_plans is not None:
            raise _unsupported("the unified key scheme", "keys by rank")
        if not config.model_name:
            raise _unsupported("a model without a name", "a model name")
        options = config.extra_config or {}
        self._settings = ConnectorSettings.parse(
            {name: value for name, value in options.items() if name not in _SGLANG_OPTIONS}
        )
        self._config = config
        self._store: KeyedStore

    def register_mem_pool_host(self, mem_pool_host: HostKVCache) -> None:
        """Derive the fingerprint from the pool, and connect."""
        pool, config = mem_pool_host, self._config
        _check_pool(pool)
        super().register_mem_pool_host(pool)
        self._memory = byte_view(pool.kv_buffer, "kv_buffer", writable=True)
        self._base = pool.kv_buffer.data_ptr()
        # With MLA all tensor-parallel ranks have the same pages, and SGLang writes them once.
        tp = "all" if config.is_rank_replicated else f"{config.tp_rank}/{config.tp_size}"
        page_shape = list(pool.get_data_page(0, flat=False).shape)
        # In the key, because the ranks of a server share a namespace but may differ in layers.
        self._prefix = (
            f"tp={tp} pp={config.pp_rank}/{config.pp_size} "
            f"cp={config.attn_cp_rank}/{config.attn_cp_size} "
            f"dcp={config.dcp_rank}/{config.dcp_size} "
            f"layers={pool.start_layer}-{pool.end_layer} shape={page_shape} "
        )
        page_tokens = pool.page_size * pool.dcp_size
        page_format = (
            f"sglang {'mla' if config.is_mla_model else 'mha'} {pool.dtype} {pool.layout} "
            f"format={pool.storage_format_tag} page={page_tokens}"
        )
        fingerprint = keyed_fingerprint(config.model_name, page_format)
        self._store = KeyedStore(self._settings, fingerprint, page_tokens)
        _LOG.info("Kvorum storage is ready: namespace=%s", self._store.client.namespace)

    def register_mem_host_pool_v2(self, host_pool: HostKVCache, host_pool_name: str) -> None:
        """Refuse additional pools: a prefix restored without their state would be wrong."""
        if host_pool_name != PoolName.KV:
            raise _unsupported(f"the host pool {host_pool_name!s}", "a model with only a KV pool")
        super().register_mem_host_pool_v2(host_pool, host_pool_name)

    def exists(self, key: str) -> bool:
        """Return whether a page is present."""
        return self.batch_exists([key]) == 1

    def batch_exists(self, keys: Sequence[str], extra_info: object = None) -> int:  # noqa: ARG002
        """Return how many leading pages are present, and lease them."""
        return [*self._store.exists([self._key(key) for key in keys]), False].index(False)

    def batch_get_v1(
        self,
        keys: Sequence[str],
        host_indices: torch.Tensor,
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> list[bool]:
        """Load pages directly into the host pool."""
        return self._store.get(self._pool_pages(keys, host_indices))

    def batch_set_v1(
        self,
        keys: Sequence[str],
        host_indices: torch.Tensor,
        extra_info: object = None,  # noqa: ARG002  # SGLang's signature
    ) -> list[bool]:
        """Store pages directly from the host pool."""
        return self._put(self._pool_pages(keys, host_indices))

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
        found = self._store.get(self._flat_pages(keys, pages))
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
        return all(self._put(self._flat_pages(keys, values or target_locations or ())))

    def clear(self) -> None:
        """Invalidate the pages of every server in this namespace, or raise `KvorumError`."""
        self._store.clear()

    def close(self) -> None:
        """Close the client. SGLang also calls this after a failed start."""
        if hasattr(self, "_store"):
            self._store.close()

    def _key(self, key: str) -> bytes:
        return (self._prefix + key).encode()

    def _put(self, pages: Sequence[Value]) -> list[bool]:
        """Store the missing pages: SGLang also backs up those that another server has stored."""
        sizes = self._store.sizes([page.key for page in pages])
        missing = [page for page, size in zip(pages, sizes, strict=True) if not size]
        stored = iter(self._store.put(missing))
        return [size > 0 or next(stored) for size in sizes]

    def _pool_pages(self, keys: Sequence[str], host_indices: torch.Tensor) -> list[Value]:
        pool = self.mem_pool_host
        _check_count(len(host_indices) / (pool.page_size * pool.dcp_size), keys)
        pointers, sizes = pool.get_page_buffer_meta(host_indices)
        spans = [(at - self._base, size) for at, size in zip(pointers, sizes, strict=True)]
        step, pages = len(spans) // max(len(keys), 1), []
        for index, key in enumerate(keys):
            in_order = sorted(spans[index * step : (index + 1) * step])
            runs = [self._memory[at : at + size] for at, size in in_order]
            pages.append(Value(self._key(key), runs))
        return pages

    def _flat_pages(self, keys: Sequence[str], pages: Sequence[torch.Tensor]) -> list[Value]:
        _check_count(len(pages), keys)
        return [
            Value(self._key(key), [byte_view(page, "page", writable=True)])
            for key, page in zip(keys, pages, strict=True)
        ]


def _check_pool(pool: HostKVCache) -> None:
    layouts = _LAYOUTS.get(type(pool))  # not subclasses, which have buffers beside `kv_buffer`
    if layouts is None:
        raise _unsupported(type(pool).__name__, " or ".join(one.__name__ for one in _LAYOUTS))
    if pool.layout not in layouts:
        raise _unsupported(f"the host layout {pool.layout}", ", ".join(layouts))
    if pool.kv_buffer is None or not pool.kv_buffer.is_contiguous():
        raise _unsupported("a host pool without one contiguous buffer", "the default allocator")


def _check_count(pages: float, keys: Sequence[str]) -> None:
    if pages != len(keys):
        raise InvalidArgumentError(
            f"got {pages:g} pages for {len(keys)} keys", field="keys", limit="one page per key"
        )


def _unsupported(what: str, supported: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"Kvorum does not support {what}", field="hicache", limit=supported)
