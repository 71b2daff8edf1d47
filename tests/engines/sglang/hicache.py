"""Builds SGLang's real host pools on the CPU, and backends through its real factory."""

from dataclasses import replace

import torch
from sglang.srt.mem_cache.device_pool_info import (
    KVBufferLayout,
    KVBuffers,
    MHABufferInfo,
    MLABufferInfo,
)
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory

CPU = torch.device("cpu")
EXTRA_CONFIG = {
    "backend_name": "kvorum",
    "module_path": "kvorum.client.engines.sglang",
    "class_name": "KvorumStorage",
    "interface_v1": 1,
}
"""`--hicache-storage-backend-extra-config` of the guide, without the endpoints."""


def _pointers(tensors):
    return torch.tensor([tensor.data_ptr() for tensor in tensors], dtype=torch.uint64)


def _pool(kind, info, layout, layers, pages, **options):
    return kind(
        info,
        host_to_device_ratio=2.0,
        host_size=0,
        page_size=info.page_size * options.get("dcp_size", 1),
        layout=layout,
        pin_memory=False,
        device_capacity_tokens=info.page_size,
        host_token_capacity=pages * info.page_size,
        start_layer=0,
        end_layer=layers,
        io_backend="direct",
        **options,
    )


def mha_pool(layout="page_first", *, shape=(3, 2, 8), dtype=torch.bfloat16, page=16, pages=8):
    """Return a host pool for `shape` = (layers, KV heads, head size)."""
    layers, heads, size = shape
    k, v = (tuple(torch.zeros(layers, page, heads, size, dtype=dtype)) for _ in range(2))
    buffers = KVBuffers(
        k=k, v=v, k_data_ptrs=_pointers(k), v_data_ptrs=_pointers(v), layout=KVBufferLayout.NHD
    )
    info = MHABufferInfo(
        buffers=buffers,
        page_size=page,
        head_num=heads,
        head_dim=size,
        v_head_dim=size,
        dtype=dtype,
        device=CPU,
    )
    return _pool(MHATokenToKVPoolHost, info, layout, layers, pages)


def mla_pool(layout="page_first", **options):
    layers, page = 3, 16
    rows = tuple(torch.zeros(layers, page, 1, 40, dtype=torch.bfloat16))
    info = MLABufferInfo(
        buffers=rows,
        data_ptrs=_pointers(rows),
        layer_indices=tuple(range(layers)),
        device_layer_num=layers,
        page_size=page,
        kv_lora_rank=32,
        qk_rope_head_dim=8,
        kv_cache_dim=40,
        dtype=torch.bfloat16,
        device=CPU,
    )
    return _pool(MLATokenToKVPoolHost, info, layout, layers, 8, target_layer_num=layers, **options)


def attach(pool, options, **changes):
    """Create and register a backend as `HiCacheController.attach_storage_backend` does."""
    config = HiCacheStorageConfig(
        tp_rank=0,
        tp_size=1,
        pp_rank=0,
        pp_size=1,
        attn_cp_rank=0,
        attn_cp_size=1,
        is_mla_model=isinstance(pool, MLATokenToKVPoolHost),
        enable_storage_metrics=False,
        is_page_first_layout=pool.layout == "page_first",
        model_name="model",
        extra_config=EXTRA_CONFIG | options,
    )
    backend = StorageBackendFactory.create_backend("dynamic", replace(config, **changes), pool)
    backend.register_mem_pool_host(pool)
    backend.register_mem_host_pool_v2(pool, "kv")
    backend.on_host_pools_registered()
    return backend


def indices(pool, *pages):
    """Return the host indices of these pages."""
    size = pool.page_size * pool.dcp_size
    return torch.cat([torch.arange(page * size, (page + 1) * size) for page in pages])
