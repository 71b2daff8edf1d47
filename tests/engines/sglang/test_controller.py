"""SGLang's real hybrid cache controller, with its threads, on several ranks.

The tests take the scheduler's role. The ranks have no process group, so each reports its own hits.
"""

import itertools
import sys
import threading
from contextlib import ExitStack, contextmanager
from unittest.mock import MagicMock, patch

import pytest

pytest.importorskip("sglang.srt")

import torch
from prometheus_client import CollectorRegistry
from transformers.utils import is_torchvision_available

# The controller imports SGLang's image processors. transformers caches that torchvision is absent.
if not is_torchvision_available():
    for _module in ("", ".io", ".transforms", ".transforms.functional", ".transforms.v2"):
        sys.modules[f"torchvision{_module}"] = MagicMock()

from sglang.srt.mem_cache.allocator import TokenToKVPoolAllocator
from sglang.srt.mem_cache.base_prefix_cache import CacheRequestHandle
from sglang.srt.mem_cache.cpp_utils.native_hash import ensure_native_hash
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.mem_cache.pool_host import HostPoolGroup, PoolEntry
from sglang.srt.mem_cache.utils import get_storage_hash_str
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.runtime_context import derive_attention_ranks, get_context, get_flags, get_parallel

from kvorum.client.engines.sglang import updates
from kvorum.client.engines.shared.settings import process_metrics
from kvorum.core.errors import InvalidArgumentError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.sglang import hicache
from tests.engines.sglang.hicache import indices, page_bytes, randomized
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

PAGE_TOKENS, STORED_PAGES, TIMEOUT_S = 16, 4, 60
TOKENS = list(range(6 * PAGE_TOKENS))
TRAILING = {"mamba": 1, "swa": 2}
"""Pages at the end of a prefix. The other side pools use the slots of the KV pool."""
_tests = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    try:
        ensure_native_hash()
    except RuntimeError as error:  # it needs a C++ compiler and the headers of OpenSSL
        pytest.skip(str(error))
    with LocalCluster(LocalSettings(memory_bytes=64 << 20, drain_s=0.1)) as running:
        yield running


def device_allocator(is_mla):
    kind, geometry = (MLATokenToKVPool, (32, 8)) if is_mla else (MHATokenToKVPool, (2, 8))
    pool = kind(64, PAGE_TOKENS, torch.bfloat16, *geometry, 3, "cpu", enable_memory_saver=False)
    return TokenToKVPoolAllocator(64, torch.bfloat16, "cpu", pool, need_sort=False)


@contextmanager
def placed(rank, tp=2, dp=1, cp=1, **flags):
    """Make this process one of `tp` ranks, whose attention is data- and context-parallel."""
    width = tp // dp // cp
    cp_rank = rank // width % cp
    attn_rank, dp_rank = derive_attention_ranks(tp_rank=rank, attn_tp_size=width, attn_cp_size=cp)
    sizes = {"tp_size": tp, "attn_tp_size": width, "attn_dp_size": dp, "attn_cp_size": cp}
    ranks = {"tp_rank": rank, "attn_tp_rank": attn_rank, "attn_dp_rank": dp_rank}
    others = {"attn_cp_rank": cp_rank, "pp_rank": 0, "attn_dcp_rank": 0, "moe_tp_size": tp}
    with (
        get_parallel().override(**sizes, **ranks, **others, **flags),
        get_flags().dp.override(enabled=dp > 1),
        # It reads them from a process group.
        patch.object(HybridCacheController, "get_attn_cp_rank_and_size", lambda _: (cp_rank, cp)),
    ):
        yield


@pytest.fixture(params=[1, 0], ids=["zero_copy", "copying"])
def open_rank(request, cluster):
    options = {"endpoints": cluster.endpoints, "interface_v1": request.param}
    model_name = f"hybrid-{next(_tests)}"
    with ExitStack() as stack:
        stack.enter_context(get_context().override_server_args(tp_size=2))

        def opened(rank, makers, **server):
            entries = [
                PoolEntry(name, randomized(make()), None, None, name == "kv")
                for name, make in makers.items()
            ]
            with placed(rank, **server):
                controller = HybridCacheController(
                    device_allocator(makers["kv"] is not hicache.mha_pool),
                    HostPoolGroup(entries),
                    PAGE_TOKENS,
                    None,
                    threading.Event(),
                    io_backend="direct",
                    storage_backend="dynamic",
                    model_name=model_name,
                    storage_backend_extra_config=hicache.EXTRA_CONFIG
                    | hicache.NAMED_WEIGHTS
                    | options,
                )
            stack.callback(controller.detach_storage_backend)
            return controller

        yield opened


def pools_of(controller):
    return {entry.name: entry.host_pool for entry in controller.mem_pool_host.entries}


def pages_of(name):
    """Return the pages that a pool needs for the stored prefix."""
    return range(STORED_PAGES)[-TRAILING.get(name, STORED_PAGES) :]


def side_transfers(controller, keys):
    return [
        PoolTransfer(
            name,
            indices(pool, *pages_of(name)),
            keys=keys[-TRAILING[name] :],
            hit_policy=PoolHitPolicy.TRAILING_PAGES,
        )
        if name in TRAILING
        else PoolTransfer(name, indices_from_pool="kv")
        for name, pool in pools_of(controller).items()
        if name != "kv"
    ]


def back_up(controller):
    tokens = TOKENS[: STORED_PAGES * PAGE_TOKENS]
    keys = get_storage_hash_str(tokens, page_size=PAGE_TOKENS)
    slots = torch.arange(len(tokens))
    controller.write_storage(slots, tokens, keys, extra_pools=side_transfers(controller, keys))
    controller.ack_backup_queue.get(timeout=TIMEOUT_S)


def look_up(controller):
    transfers = side_transfers(controller, ["placeholder"] * STORED_PAGES)
    controller.prefetch(CacheRequestHandle("request", 0), TOKENS, extra_pools=transfers)
    return controller.prefetch_hit_queue.get(timeout=TIMEOUT_S)


def restore(controller):
    """Load the stored prefix into the slots that it was stored from; return all pools' pages."""
    tokens = STORED_PAGES * PAGE_TOKENS
    eventually(lambda: look_up(controller).storage_hit_count == tokens, "the prefix is found")
    operation = look_up(controller)
    operation.host_indices = torch.arange(tokens)
    controller.prefetch_buffer.put(operation)
    loaded_tokens, pool_hits = 0, {}
    while not (ack := controller.ack_prefetch_queue.get(timeout=TIMEOUT_S)).completed_req:
        loaded_tokens = ack.completed_tokens or loaded_tokens
        pool_hits |= ack.pool_hits or {}
    assert loaded_tokens == tokens
    for name in TRAILING.keys() & pools_of(controller):
        assert pool_hits[name] == TRAILING[name]
    return contents(controller)


def contents(controller):
    return {
        name: [page_bytes(pool, number) for number in pages_of(name)]
        for name, pool in pools_of(controller).items()
    }


@pytest.mark.parametrize(
    ("makers", "per_rank"),
    [
        (
            {"kv": hicache.mha_pool, "swa": hicache.mha_pool, "mamba": hicache.mamba_pool},
            {"kv", "swa", "mamba"},
        ),
        (
            {
                "kv": hicache.mla_pool,
                "indexer": hicache.dsa_pool,
                "mamba": hicache.mamba_pool,
                "draft": hicache.mha_pool,
            },
            {"mamba", "draft"},
        ),
        (
            {
                "kv": lambda: LogicalHostPool(8 * PAGE_TOKENS, PAGE_TOKENS),
                "swa": hicache.v4_paged_pool,
                "deepseek_v4_c4": hicache.v4_paged_pool,
            },
            set(),
        ),
    ],
    ids=["mha", "mla", "deepseek_v4"],
)
@pytest.mark.parametrize("cp", [1, 2], ids=["tensor_parallel", "context_parallel"])
def test_each_rank_of_a_new_server_restores_its_own_pages(open_rank, makers, per_rank, cp):
    writers, readers = ([open_rank(rank, makers, cp=cp) for rank in (0, 1)] for _ in range(2))
    assert look_up(readers[0]).storage_hit_count == 0
    for writer in writers:
        back_up(writer)

    stored = [contents(writer) for writer in writers]
    for rank, reader in enumerate(readers):
        assert restore(reader) == {
            name: stored[rank if name in per_rank else 0][name] for name in makers
        }


@pytest.mark.parametrize("cp", [1, 2], ids=["tensor_parallel", "context_parallel"])
@pytest.mark.parametrize("make_pool", [hicache.mha_pool, hicache.mla_pool])
def test_data_parallel_attention_groups_share_pages(open_rank, make_pool, cp):
    ranks = [open_rank(rank, {"kv": make_pool}, tp=4, dp=2, cp=cp) for rank in range(4)]
    readers, writers = ranks[:2], ranks[2:]
    if make_pool is hicache.mla_pool:  # the ranks of a group compute the same latent KV
        pools_of(writers[1])["kv"].kv_buffer.copy_(pools_of(writers[0])["kv"].kv_buffer)
    for writer in writers:
        back_up(writer)
    assert [restore(reader) for reader in readers] == [contents(writer) for writer in writers]


def test_context_parallel_ranks_with_other_heads_miss(open_rank):
    """SGLang calls both rank 1 of 4. Of two KV heads, one has the first and one the second."""
    writer = open_rank(1, {"kv": hicache.mha_pool}, tp=16, dp=2, cp=2)
    reader = open_rank(1, {"kv": hicache.mha_pool}, tp=4, cp=2)
    back_up(writer)
    restore(writer)
    assert look_up(reader).storage_hit_count == 0


@pytest.mark.parametrize(
    ("server", "error", "message"),
    [
        ({"cp": 2, "cp_kv_layout": "plugin"}, InvalidArgumentError, "--cp-kv-layout"),
        ({"cp": 2, "enable_dsa_cache_layer_split": True}, InvalidArgumentError, "layer-split"),
        ({"attn_dcp_size": 2}, NotImplementedError, "DCP requires file or Mooncake"),
    ],
)
def test_context_parallelism_that_divides_the_kv_is_refused(open_rank, server, error, message):
    with pytest.raises(error, match=message):
        open_rank(0, {"kv": hicache.mla_pool}, **server)


def test_shared_kv_without_a_ranks_own_state_is_a_miss(open_rank):
    makers = {"kv": hicache.mla_pool, "mamba": hicache.mamba_pool}
    first, second = (open_rank(rank, makers) for rank in (0, 1))
    back_up(first)
    expected = {"kv": STORED_PAGES, "mamba": 0}
    eventually(lambda: look_up(second).query_pool_hit_pages == expected, "only the KV is found")
    assert look_up(second).storage_hit_count == 0


@pytest.mark.parametrize(
    "update",
    [
        "begin_weight_update",
        "load_weights_from_distributed",
        "update_weights_from_disk",
        "update_weights_from_ipc",
        "update_weights_from_tensor",
    ],
)
def test_a_server_neither_loads_nor_stores_after_an_update(open_rank, caplog, monkeypatch, update):
    monkeypatch.setattr(updates, "_history", updates._History())
    controller = open_rank(0, {"kv": hicache.mha_pool})
    back_up(controller)
    restore(controller)
    with pytest.raises(AttributeError):  # there is no model, but a failed update counts too
        getattr(WeightUpdater, update)(None)

    assert "bypasses Kvorum" in caplog.text
    registry, metric = CollectorRegistry(), "kvorum_client_unverified_tokens_total"
    registry.register(process_metrics())
    before = registry.get_sample_value(metric)
    for outdated in (controller, open_rank(0, {"kv": hicache.mha_pool})):
        backend = outdated.storage_backend
        assert look_up(outdated).storage_hit_count == 0
        assert backend.get(get_storage_hash_str(TOKENS, page_size=PAGE_TOKENS)[0]) is None
        backend.batch_set_v1(["new"], torch.arange(PAGE_TOKENS))
        assert backend._store.sizes(backend._pools["kv"].keys(["new"])) == [0]
    assert registry.get_sample_value(metric) - before == 2 * PAGE_TOKENS
