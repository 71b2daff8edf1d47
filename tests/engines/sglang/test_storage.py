"""The HiCache backend with SGLang's real factory, host pools and failure injector."""

import itertools
from contextlib import ExitStack, closing
from functools import partial

import pytest

pytest.importorskip("sglang.srt")

import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageFailureInjector,
    PoolHitPolicy,
    PoolTransfer,
    PoolTransferResult,
)
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.runtime_context import get_parallel

from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import FingerprintError, InvalidArgumentError, UnavailableError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.sglang import hicache
from tests.engines.sglang.hicache import (
    attach,
    indices,
    mamba_pool,
    mha_pool,
    mla_pool,
    page_bytes,
    randomized,
    transfer,
)
from tests.integration.support.settling import eventually
from tests.integration.support.supply import supplied

pytestmark = pytest.mark.slow

LAYOUTS = ("layer_first", "page_first", "page_first_direct")
POOLS = [
    *((mha_pool, one) for one in (*LAYOUTS, "page_head")),
    *itertools.product((mla_pool, hicache.nvfp4_pool), LAYOUTS),
]
SIDE_POOLS = [
    *itertools.product(
        (
            mha_pool,
            mla_pool,
            hicache.dsa_pool,
            hicache.qsa_pool,
            hicache.k_only_pool,
            hicache.nvfp4_index_pool,
            hicache.v4_paged_pool,
            hicache.v4_state_pool,
        ),
        LAYOUTS,
    ),
    (mamba_pool, "page_first"),
    (mamba_pool, "page_first_direct"),
    (partial(mamba_pool, state=(0,)), "page_first"),  # only convolution state
    (partial(mamba_pool, dtype=torch.float32, extra=(torch.int64, torch.uint8)), "page_first"),
]
_tests = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(memory_bytes=64 << 20, drain_s=0.1)) as running:
        yield running


@pytest.fixture
def open_backend(cluster):
    """Attach backends to pools, for a model name that no other test uses."""
    model = {"model_name": f"model-{next(_tests)}"}
    server = {"attn_tp_size": 1, "cp_kv_layout": None, "enable_dsa_cache_layer_split": False}
    with ExitStack() as stack, get_parallel().override(**server):
        yield lambda pool, endpoints=cluster.endpoints, **changes: stack.enter_context(
            closing(attach(pool, {"endpoints": endpoints}, **model | changes))
        )


def filled(pool):
    pool.kv_buffer.random_(100)
    return pool


def page(pool, number):
    return pool.get_data_page(indices(pool, number)[0])


@pytest.mark.parametrize("name", ["bfloat16", "float16", "uint8"])
def test_the_nodes_are_told_the_type_of_the_pool(cluster, name):
    pool = mha_pool(dtype=getattr(torch, name))
    with closing(attach(pool, {"endpoints": cluster.endpoints})) as storage:
        assert storage._store._settings.element_type == name


def test_pages_round_trip_on_the_strong_tier_until_they_are_cleared(cluster):
    source, target = filled(mha_pool("page_first")), filled(mha_pool("page_first"))
    options = {"endpoints": cluster.endpoints, "tier": "strong"}
    with (
        closing(attach(source, options, model_name="strong")) as writer,
        closing(attach(target, options, model_name="strong")) as reader,
    ):
        assert all(writer.batch_set_v1(["a", "b"], indices(source, 0, 1)))
        assert reader.batch_exists(["a", "b", "c"]) == 2
        assert all(reader.batch_get_v1(["a", "b"], indices(target, 2, 3)))
        assert reader._store.client.core.operations.meta.strong
        writer.clear()
        assert reader.batch_exists(["a", "b"]) == 0
    assert torch.equal(page(target, 3), page(source, 1))


def test_the_first_rank_counts_the_pages_before_a_gap(open_backend, cluster, capsys):
    pool, before = filled(mha_pool("page_first")), supplied(cluster, capsys)
    for rank in (1, 0):
        with closing(open_backend(pool, tp_rank=rank, tp_size=2)) as backend:
            assert all(backend.batch_set_v1(["a", "b", "c"], indices(pool, 0, 1, 2)))
            eventually(lambda backend=backend: backend.batch_exists(["a", "b", "c"]) == 3)
            backend.batch_get_v1(["a", "b", "gap", "c"], indices(pool, 3, 4, 5, 6))
    tokens = 2 * pool.page_size
    grown = supplied(cluster, capsys) - before
    assert grown == {"tokens": tokens, "memory_tokens": tokens, "prefetched_tokens": tokens}


@pytest.mark.parametrize(("make_pool", "layout"), POOLS)
def test_pages_move_between_pools_by_both_interfaces(open_backend, make_pool, layout):
    source, target = filled(make_pool(layout)), filled(make_pool(layout))
    writer, reader = open_backend(source), open_backend(target)
    expected = [page(target, number).clone() for number in range(8)]
    assert writer.batch_set_v1(["a", "b"], indices(source, 5, 2)) == [True, True]
    assert writer.batch_set(["c"], [page(source, 7)])

    eventually(lambda: reader.batch_exists(["a", "b", "c", "gap", "a"]) == 3, "a prefix of 3")
    found = reader.batch_get_v1(["c", "gap", "a", "b"], indices(target, 0, 1, 6, 3))
    assert found == [True, False, True, True]
    expected[0], expected[6], expected[3] = page(source, 7), page(source, 5), page(source, 2)
    for number in range(8):
        assert torch.equal(page(target, number), expected[number])

    copy, missing = reader.batch_get(
        ["a", "gap"], [target.get_dummy_flat_data_page() for _ in "ab"]
    )
    assert torch.equal(copy, page(source, 5))
    assert missing is None


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize(
    ("make_pool", "layout"), [pair for pair in POOLS if pair[0] is not hicache.nvfp4_pool]
)
def test_a_backup_ends_before_a_non_finite_page(open_backend, make_pool, layout, value):
    pool = filled(make_pool(layout))
    backend, damaged = open_backend(pool), page(pool, 3).clone()
    damaged[-1] = value
    pool.set_from_flat_data_page(indices(pool, 3)[0], damaged)
    stored = backend.batch_set_v1(list("abcd"), indices(pool, 7, 2, 3, 4))
    assert stored == [True, True, False, False]
    assert not backend.batch_set(list("efg"), [page(pool, number) for number in (2, 3, 4)])
    eventually(lambda: "".join(filter(backend.exists, "abcdefg")) == "abe", "the finite prefixes")


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float8_e5m2])
def test_untyped_fp8_may_have_any_byte_but_no_head_of_nans(open_backend, dtype):
    pool = mha_pool(shape=(3, 2, 64), dtype=torch.uint8)
    pool.kv_buffer.random_()
    pool.kv_buffer[1, 20, 2, 0] = torch.tensor(torch.nan).to(dtype).view(torch.uint8)
    assert open_backend(pool).batch_set_v1(["a", "b"], indices(pool, 0, 1)) == [True, False]


def test_non_finite_mamba_state_is_not_stored(open_backend):
    backend = open_backend(mha_pool())
    pool = randomized(mamba_pool(dtype=torch.float32, extra=(torch.float32,)))
    backend.register_mem_host_pool_v2(pool, "mamba")
    pool.slot_state_buffers[0].fill_(-torch.inf)
    pool.temporal_buffer[2].view(-1)[5] = torch.inf
    assert backend.batch_set_v2([transfer("mamba", pool, a=1, b=2)]) == {"mamba": [True, False]}


def test_single_pages_and_clear(open_backend):
    pool = filled(mha_pool())
    backend = open_backend(pool)
    assert backend.set("a", page(pool, 1))
    assert torch.equal(backend.get("a"), page(pool, 1))

    backend.clear()
    eventually(lambda: not backend.exists("a"), "the page is gone")
    assert backend.get("a") is None


def test_a_page_that_is_present_is_not_sent_again(open_backend):
    pool = filled(mha_pool())
    backend = open_backend(pool)
    assert backend.batch_set_v1(["a"], indices(pool, 0)) == [True]
    eventually(lambda: backend.exists("a"), "the page is stored")
    assert backend.batch_set_v1(["a", "b"], indices(pool, 1, 2)) == [True, True]
    assert torch.equal(backend.get("a"), page(pool, 0))
    assert torch.equal(backend.get("b"), page(pool, 2))


RANKS = {"tp_size": 2, "pp_size": 2, "attn_cp_size": 2}


@pytest.mark.parametrize(
    ("pool_options", "changes"),
    [
        ({}, {"model_name": "other"}),
        ({}, {"tp_rank": 1}),
        ({}, {"tp_size": 4}),
        ({}, {"pp_rank": 1}),
        ({}, {"pp_size": 3}),
        ({}, {"attn_cp_rank": 1}),
        ({}, {"attn_cp_size": 4}),
        ({"dtype": torch.float16}, {}),
        ({"layout": "page_first_direct"}, {}),
        ({"shape": (3, 4, 4)}, {}),
        ({"page": 8, "shape": (3, 2, 16)}, {}),
    ],
)
def test_pages_of_equal_size_but_another_meaning_miss(open_backend, pool_options, changes):
    source, target = filled(mha_pool()), mha_pool(**pool_options)
    assert page(source, 0).nbytes == page(target, 0).nbytes
    assert open_backend(source, **RANKS).batch_set_v1(["a"], indices(source, 0)) == [True]
    assert open_backend(target, **RANKS | changes).batch_get_v1(["a"], indices(target, 0)) == [
        False
    ]


def test_mla_ranks_and_data_parallel_ranks_share_pages(open_backend):
    source = filled(mla_pool())
    assert open_backend(source, tp_size=2).batch_set_v1(["a"], indices(source, 3)) == [True]
    reader = open_backend(mla_pool(), tp_size=4, tp_rank=3, dp_rank=1)
    assert torch.equal(reader.get("a"), page(source, 3))
    assert open_backend(mla_pool(), tp_size=2, rank_replicated=False).get("a") is None


def test_decode_context_parallel_ranks_have_their_own_pages(open_backend):
    def open_rank(pool, tp_rank):
        ranks = {"tp_size": 4, "tp_rank": tp_rank, "dcp_size": 2, "dcp_rank": tp_rank % 2}
        return open_backend(pool, logical_page_size=32, **ranks)

    source, target = (filled(mla_pool(dcp_size=2)) for _ in range(2))
    assert open_rank(source, 0).batch_set_v1(["a"], indices(source, 3)) == [True]
    assert open_rank(target, 2).batch_get_v1(["a"], indices(target, 1)) == [True]
    assert torch.equal(page(target, 1), page(source, 3))
    assert open_rank(mla_pool(dcp_size=2, dcp_rank=1), 1).get("a") is None


def test_the_failure_injector_causes_misses_but_no_wrong_page(open_backend, monkeypatch):
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_FAILURE", "0.5")
    monkeypatch.setenv("SGLANG_TEST_HICACHE_BACKEND_RANDOM_DELAY", "0.001")
    source, target = filled(mha_pool()), mha_pool()
    writer, reader, outcomes = open_backend(source), open_backend(target), set()
    assert isinstance(reader, HiCacheStorageFailureInjector)
    reader._thread_local_random().seed(1)

    for at in range(60):
        writer.batch_set_v1([f"page {at}"], indices(source, at % 8))
        (is_found,) = reader.batch_get_v1([f"page {at}"], indices(target, 0))
        assert not is_found or torch.equal(page(target, 0), page(source, at % 8))
        outcomes.add(is_found)
    assert outcomes == {True, False}


def test_a_dead_cluster_is_a_miss_but_clear_raises(open_backend):
    pool = filled(mha_pool())
    with LocalCluster(LocalSettings(zones=1, memory_bytes=32 << 20)) as cluster:
        backend = open_backend(pool, cluster.endpoints, side_pools={"swa": pool})
        assert backend.batch_set_v1(["a"], indices(pool, 0)) == [True]
        cluster.kill_zone("a")
        assert backend.batch_exists(["a"]) == 0
        assert backend.batch_get_v1(["a"], indices(pool, 1)) == [False]
        assert backend.batch_set_v1(["b"], indices(pool, 0)) == [False]
        side = [transfer("swa", pool, a=0)]
        assert backend.batch_exists_v2(["a"], side).restorable_prefix_pages == []
        assert backend.batch_set_v2(side) == backend.batch_get_v2(side) == {"swa": [False]}
        with pytest.raises(UnavailableError):
            backend.clear()


def test_unsupported_configurations_are_refused_at_start(open_backend):
    for changes in ({"should_split_heads": True}, {"unified_suffixes": []}, {"model_name": None}):
        with pytest.raises(InvalidArgumentError, match="does not support"):
            open_backend(mha_pool(), **changes)
    with pytest.raises(InvalidArgumentError, match="host layout page_unified"):
        open_backend(mha_pool("page_unified"))

    derived = mha_pool()
    derived.__class__ = type("ScaledPool", (type(derived),), {})
    with pytest.raises(InvalidArgumentError, match="ScaledPool"):
        open_backend(derived)

    backend = open_backend(mha_pool())
    copying, empty = mha_pool(), mla_pool()
    copying.get_data_page = lambda *_, **__: torch.zeros(8)
    empty.kv_buffer = None
    for pool, what in ((derived, "ScaledPool"), (copying, "copies"), (empty, "without pages")):
        with pytest.raises(InvalidArgumentError, match=f"Kvorum does not support .*{what}"):
            backend.register_mem_host_pool_v2(pool, "swa")
    with pytest.raises(InvalidArgumentError, match="1 pages for 2 keys"):
        backend.batch_get_v1(["a", "b"], torch.arange(16))


@pytest.mark.parametrize(
    ("make_pool", "kind", "tp", "shape"),
    [(mha_pool, "mha", "0/1", [2, 3, 16, 2, 8]), (mla_pool, "mla", "all", [3, 16, 1, 40])],
)
@pytest.mark.parametrize("namespace", [None, "named"])
def test_pages_that_only_a_name_identified_are_not_read(
    cluster, make_pool, kind, tp, shape, namespace
):
    """Releases up to 0.7.0 stored these. A server with a fixed namespace must still start."""
    source, target = randomized(make_pool("layer_first")), make_pool("layer_first")
    page_format = f"sglang {kind} torch.bfloat16 layer_first format=None page=16"
    key = f"tp={tp} pp=0/1 cp=0/1 dcp=0/1 layers=0-3 shape={shape} a"
    options = {"endpoints": cluster.endpoints, "namespace": namespace and f"{namespace}-{kind}"}
    settings = ConnectorSettings.parse(options)
    with closing(KeyedStore(settings, keyed_fingerprint("old", page_format), 16)) as store:
        assert store.put([Value(key.encode(), [memoryview(page_bytes(source, 2))])]) == [True]
    with closing(attach(target, options, model_name="old")) as backend:
        assert backend.batch_get_v1(["a"], indices(target, 5)) == [False]
        assert (backend._store.client.namespace == store.client.namespace) == bool(namespace)


def test_a_backend_that_cannot_identify_the_weights_does_not_start(cluster):
    with pytest.raises(FingerprintError, match="weights_revision"):
        attach(mha_pool(), {"endpoints": cluster.endpoints, "weights_revision": None})


@pytest.mark.parametrize(("make_pool", "layout"), SIDE_POOLS)
def test_side_pages_move_between_pools_and_leave_other_pages(open_backend, make_pool, layout):
    source, target = (randomized(make_pool(layout)) for _ in range(2))
    writer, reader = (open_backend(mha_pool(), side_pools={"x": one}) for one in (source, target))
    expected = [page_bytes(target, number) for number in range(8)]
    assert writer.batch_set_v2([transfer("x", source, a=5, b=2)]) == {"x": [True, True]}

    found = reader.batch_get_v2([transfer("x", target, b=7, gap=1, a=0)])
    assert found == {"x": [True, False, True]}
    expected[7], expected[0] = page_bytes(source, 2), page_bytes(source, 5)
    assert [page_bytes(target, number) for number in range(8)] == expected


def test_a_state_larger_than_a_block_round_trips(open_backend):
    source, target = randomized(mamba_pool(state=(3 << 19,))), mamba_pool(state=(3 << 19,))
    writer, reader = (open_backend(mha_pool(), side_pools={"x": one}) for one in (source, target))
    assert writer.batch_set_v2([transfer("x", source, a=1)]) == {"x": [True]}
    assert reader.batch_get_v2([transfer("x", target, a=6)]) == {"x": [True]}
    assert page_bytes(target, 6) == page_bytes(source, 1)


@pytest.mark.parametrize(
    ("make_pool", "options"),
    [
        (mamba_pool, {"dtype": torch.float16}),
        (mamba_pool, {"state": (2, 8, 4)}),
        (mamba_pool, {"layout": "page_first_direct"}),
        (mha_pool, {"dtype": torch.float16}),
        (mha_pool, {"shape": (3, 4, 4)}),
        (mha_pool, {"layout": "layer_first"}),
        (hicache.v4_state_pool, {"dtype": torch.float32}),
    ],
)
def test_side_pages_of_equal_size_but_another_format_miss(open_backend, make_pool, options):
    source, target = make_pool(), make_pool(**options)
    assert len(page_bytes(source, 0)) == len(page_bytes(target, 0))
    writer, reader = (open_backend(mha_pool(), side_pools={"x": one}) for one in (source, target))
    assert writer.batch_set_v2([transfer("x", source, a=0)]) == {"x": [True]}
    assert reader.batch_get_v2([transfer("x", target, a=0)]) == {"x": [False]}


def test_side_pages_are_separate_by_pool_name_and_by_gpu(open_backend, monkeypatch):
    pool = mha_pool()
    backend = open_backend(pool, side_pools={"swa": pool, "draft": pool})
    transfers = [transfer(name, pool, a=0) for name in ("swa", "draft", "kv")]
    backend.batch_set_v2(transfers[:1])
    assert backend.batch_get_v2(transfers) == {"swa": [True], "draft": [False], "kv": [False]}

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (9, 4))
    other = open_backend(pool, side_pools={"swa": pool})
    assert other.batch_get_v2(transfers[:1]) == {"swa": [False]}


@pytest.mark.parametrize("make_kv_pool", [mla_pool, mha_pool])
def test_only_index_and_mla_pools_beside_mla_are_shared_by_ranks(open_backend, make_kv_pool):
    pools = {
        "indexer": hicache.dsa_pool(),
        "swa": mla_pool(),
        "mamba": mamba_pool(),
        "draft": mha_pool(),
    }
    first, second = (
        open_backend(make_kv_pool(), side_pools=pools, tp_size=2, tp_rank=rank) for rank in (0, 1)
    )
    transfers = [transfer(name, pool, a=0) for name, pool in pools.items()]
    first.batch_set_v2(transfers)
    shared = [name for name, found in second.batch_get_v2(transfers).items() if all(found)]
    assert shared == (["indexer", "swa"] if make_kv_pool is mla_pool else [])


def test_a_prefix_is_restorable_if_every_pools_policy_holds(open_backend):
    kv, keys = mha_pool(), list("abcdefgh")
    pools = {"mamba": mamba_pool(), "swa": mha_pool(), "indexer": hicache.dsa_pool()}
    backend = open_backend(kv, side_pools=pools)
    for name, present in {
        "kv": "abcdefg",
        "mamba": "bdegh",
        "swa": "abdefg",
        "indexer": "abcdfg",
    }.items():
        backend.batch_set_v2([transfer(name, pools.get(name, kv), **dict.fromkeys(present, 0))])
    mamba = PoolTransfer("mamba", keys=["?"], hit_policy=PoolHitPolicy.TRAILING_PAGES)
    swa = PoolTransfer("swa", keys=["?"] * 3, hit_policy=PoolHitPolicy.TRAILING_PAGES)
    indexer = PoolTransfer("indexer")

    def restorable(*transfers):
        return backend.batch_exists_v2(keys, transfers).restorable_prefix_pages

    expected = PoolTransferResult(2, {"kv": 7, "mamba": 7, "swa": 7, "indexer": 4}, [2])
    eventually(lambda: backend.batch_exists_v2(keys, [mamba, swa, indexer]) == expected, "a hit")
    assert restorable() == [1, 2, 3, 4, 5, 6, 7]
    assert restorable(mamba) == [2, 4, 5, 7]
    assert restorable(swa) == [1, 2, 6, 7]
    assert restorable(indexer) == [1, 2, 3, 4]
    assert restorable(mamba, swa) == [2, 7]
    assert restorable(PoolTransfer("unknown")) == []
    assert restorable(PoolTransfer("swa", hit_policy=PoolHitPolicy.BLOCK_GROUPS)) == []


def test_a_kv_pool_without_bytes_records_its_pages(open_backend):
    kv = LogicalHostPool(8 * 16, 16)
    backend = open_backend(kv, is_mla_model=True)
    assert backend.batch_set_v1(["a"], indices(kv, 0)) == [True]
    assert backend.batch_set(["b"], [kv.get_data_page(0)])
    eventually(lambda: backend.batch_exists(["a", "b", "c"]) == 2, "a prefix of 2")
    assert backend.batch_get_v1(["b", "c"], indices(kv, 1, 2)) == [True, False]
    assert backend.get("a") is not None


def test_an_invalid_transfer_fails_without_an_error(open_backend):
    pool = mha_pool()
    backend = open_backend(pool, side_pools={"swa": pool})
    transfers = [
        transfer("unknown", pool, a=0),
        PoolTransfer("swa", indices(pool, 0), keys=["a", "b"]),
        PoolTransfer("swa", keys=["a"]),
        PoolTransfer("swa"),
        transfer("swa", pool, a=0),
    ]
    expected = {"unknown": [False], "swa": [False, False, False, True]}
    assert backend.batch_set_v2(transfers) == backend.batch_get_v2(transfers) == expected
