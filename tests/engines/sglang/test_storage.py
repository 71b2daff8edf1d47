"""The HiCache backend with SGLang's real factory, host pools and failure injector."""

import itertools
from contextlib import ExitStack, closing

import pytest

pytest.importorskip("sglang.srt")

import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageFailureInjector, PoolName

from kvorum.cli.local.cluster import LocalCluster, LocalSettings
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from tests.engines.sglang.hicache import attach, indices, mha_pool, mla_pool
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

POOLS = [
    *((mha_pool, one) for one in ("layer_first", "page_first", "page_first_direct", "page_head")),
    *((mla_pool, one) for one in ("layer_first", "page_first", "page_first_direct")),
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
    with ExitStack() as stack:
        yield lambda pool, endpoints=cluster.endpoints, **changes: stack.enter_context(
            closing(attach(pool, {"endpoints": endpoints}, **model | changes))
        )


def filled(pool):
    pool.kv_buffer.normal_()
    return pool


def page(pool, number):
    return pool.get_data_page(indices(pool, number)[0])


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
        backend = open_backend(pool, cluster.endpoints)
        assert backend.batch_set_v1(["a"], indices(pool, 0)) == [True]
        cluster.kill_zone("a")
        assert backend.batch_exists(["a"]) == 0
        assert backend.batch_get_v1(["a"], indices(pool, 1)) == [False]
        assert backend.batch_set_v1(["b"], indices(pool, 0)) == [False]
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
    with pytest.raises(InvalidArgumentError, match="host pool mamba"):
        backend.register_mem_host_pool_v2(mha_pool(), PoolName.MAMBA)
    with pytest.raises(InvalidArgumentError, match="1 pages for 2 keys"):
        backend.batch_get_v1(["a", "b"], torch.arange(16))
