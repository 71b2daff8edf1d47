"""Builds SGLang's real host pools on the CPU, and backends through its real factory."""

from dataclasses import replace

import torch
from sglang.srt.mem_cache.deepseek_v4_buffer_info import DSV4StateBufferInfo
from sglang.srt.mem_cache.device_pool_info import (
    IndexKeyBufferInfo,
    IndexKeyLayout,
    KVBufferLayout,
    KVBuffers,
    MambaStateBufferInfo,
    MHABufferInfo,
    MLABufferInfo,
    PageRowBufferInfo,
)
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig, PoolTransfer, l3_page_span
from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4PagedHostPool, DeepSeekV4StateHostPool
from sglang.srt.mem_cache.pool_host import minimax_m3_nvfp4
from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKOnlyPoolHost, MHATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost
from sglang.srt.mem_cache.pool_host.qsa import QSAIndexerPoolHost
from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory

CPU = torch.device("cpu")
EXTRA_CONFIG = {
    "backend_name": "kvorum",
    "module_path": "kvorum.client.engines.sglang",
    "class_name": "KvorumStorage",
    "interface_v1": 1,
}
"""`--hicache-storage-backend-extra-config` of the guide, without the endpoints."""
NAMED_WEIGHTS = {"weights_revision": "1"}
"""For a backend without a scheduler, from which it would learn the weights."""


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


def mamba_pool(layout="page_first", *, state=(2, 4, 8), dtype=torch.bfloat16, extra=()):
    """Return a pool of 8 slots; `dtype` is that of the recurrent state only."""
    info = MambaStateBufferInfo(
        temporal=torch.zeros(3, 7, *state, dtype=dtype),
        conv=(torch.zeros(3, 7, 12, 3, dtype=torch.bfloat16),),
        extra_checkpoint_buffers=tuple(torch.zeros(7, 5, dtype=one) for one in extra),
    )
    return MambaPoolHost(info, 1.0, 0, device_capacity=7, pin_memory=False, layout=layout)


def _bytes(*shape):
    return torch.zeros(shape, dtype=torch.uint8)


def _index_keys(rows, key_layout, compress_ratio=1):
    return IndexKeyBufferInfo(
        page_size=16, buffers=tuple(rows), compress_ratio=compress_ratio, key_layout=key_layout
    )


def dsa_pool(layout="page_first"):
    return DSAIndexerPoolHost(
        _index_keys(_bytes(2, 1, 16 * 132), IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES),
        layer_mapping={0: 0, 1: 1},
        target_device_layer_num=2,
        num_host_pages=8,
        transfer_page_size=16,
        layout=layout,
        buffer_device="cpu",
        dtype=torch.uint8,
        pin_memory=False,
    )


def qsa_pool(layout):
    info = _index_keys(torch.zeros(2, 4, 1, 8), IndexKeyLayout.KEY_ROWS, compress_ratio=4)
    return QSAIndexerPoolHost(info, num_host_pages=8, layout=layout, pin_memory=False)


def k_only_pool(layout):
    info = _index_keys(torch.zeros(2, 16, 1, 8), IndexKeyLayout.KEY_ROWS)
    return MHATokenToKOnlyPoolHost(info, mha_pool(), layout, pin_memory=False)


def _page_rows():
    slab = _bytes(2, 7, 64)
    return PageRowBufferInfo(slab=slab, rows=tuple(slab), row_bytes=64, page_size=16, num_pages=7)


def nvfp4_pool(layout):
    options = {"device_capacity_tokens": 7 * 16, "start_layer": 0, "end_layer": 2}
    return minimax_m3_nvfp4.MiniMaxM3Nvfp4MainKVPoolHost(
        _page_rows(), 1.0, 0, 16, layout, pin_memory=False, **options
    )


def nvfp4_index_pool(layout):
    return minimax_m3_nvfp4.MiniMaxM3Nvfp4IndexKPoolHost(
        _page_rows(), mha_pool(), layout, pin_memory=False, start_layer=0, end_layer=2
    )


def v4_paged_pool(layout="page_first"):
    return DeepSeekV4PagedHostPool("c4", [*_bytes(2, 1, 48)], 48, 8, 16, layout, pin_memory=False)


def v4_state_pool(layout="page_first", *, dtype=torch.bfloat16):
    states = [DSV4StateBufferInfo(pages=_bytes(1, 64), ring_size=8, dtype=dtype)] * 2
    return DeepSeekV4StateHostPool("state", states, 8, 16, layout, pin_memory=False)


def attach(pool, options, side_pools=None, **changes):
    """Create and register a backend as `HybridCacheController.attach_storage_backend` does."""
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
        extra_config=EXTRA_CONFIG | NAMED_WEIGHTS | options,
    )
    backend = StorageBackendFactory.create_backend("dynamic", replace(config, **changes), pool)
    backend.register_mem_pool_host(pool)
    for name, host_pool in {"kv": pool, **(side_pools or {})}.items():
        backend.register_mem_host_pool_v2(host_pool, name)
    backend.on_host_pools_registered()
    return backend


def indices(pool, *pages):
    """Return the host indices of these pages."""
    size = l3_page_span(pool)
    return torch.cat([torch.arange(page * size, (page + 1) * size) for page in pages])


def transfer(name, pool, **pages):
    """Return a transfer of pages, which are given as key=number."""
    return PoolTransfer(name, indices(pool, *pages.values()), keys=list(pages))


def page_bytes(pool, number):
    """Return a page as SGLang itself serializes it."""
    return bytes(pool.get_data_page(number * l3_page_span(pool)).view(torch.uint8).numpy())


def randomized(pool):
    """Fill the first 8 pages with random bytes, through SGLang's own method."""
    for number in range(8):
        page = pool.get_dummy_flat_data_page()
        page.view(torch.uint8).random_().bitwise_and_(0xBF)  # finite in every type
        pool.set_from_flat_data_page(number * l3_page_span(pool), page)
    return pool
