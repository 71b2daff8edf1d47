"""The tier route's host cache and lookups, at the sizes of real models."""

from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm import releases, routes
from kvorum.client.engines.vllm.tier import host_cache
from kvorum.client.engines.vllm.tier.rows import Row, RowGroup, RowStore
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import KeyExtras

GIB = 1 << 30
GEMMA4_ROW_BYTES = 10 << 20
GEMMA4 = [releases.Group(frozenset({"SlidingWindow"}), 64, 0, 1024)] * 5 + [
    releases.Group(frozenset({"FullAttention"}), 128, 0, 0)
]


@pytest.fixture
def default_bytes(monkeypatch):
    def size(*, shared, gpus, ranks=1, length=131_072, memory_limit=None):
        def devices(_, pattern):
            return range(gpus) if pattern.startswith("nvidia") else ()

        # As vLLM configures each data-parallel engine of a dense model.
        parallel = SimpleNamespace(world_size=ranks, data_parallel_size_local=1)
        config = SimpleNamespace(
            parallel_config=parallel,
            model_config=SimpleNamespace(max_model_len=length),
            scheduler_config=SimpleNamespace(max_num_batched_tokens=8192),
        )
        layout = SimpleNamespace(
            cache=SimpleNamespace(blocks_per_chunk=1),
            parallel=parallel,
            worker_kv_bytes_per_block=GEMMA4_ROW_BYTES // ranks,
            replicated_layout=False,
            groups=GEMMA4,
        )
        caches = SimpleNamespace(prefix_cacheable_group_ids=range(len(GEMMA4)))
        with monkeypatch.context() as patch:
            patch.setattr(releases, "groups_of", lambda *_: GEMMA4)
            patch.setattr(host_cache.Path, "glob", devices)
            patch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=shared))
            return host_cache.cache_bytes(config, caches, layout, None, memory_limit)

    return size


def test_the_engines_of_a_host_fit_in_its_shared_memory(default_bytes):
    assert default_bytes(shared=32 * GIB, gpus=8) == 3 * GIB
    assert default_bytes(shared=32 * GIB, gpus=8, ranks=2) == 6 * GIB
    assert default_bytes(shared=512 * GIB, gpus=8, memory_limit=64 * GIB) == 4 * GIB
    assert default_bytes(shared=GIB, gpus=8) == 24 * GEMMA4_ROW_BYTES
    with pytest.raises(InvalidArgumentError, match=routes.SHARED_MEMORY):
        default_bytes(shared=GIB // 2, gpus=8)


def test_the_longest_prompt_fits_if_there_is_room(default_bytes):
    rows = default_bytes(shared=32 * GIB, gpus=1) // GEMMA4_ROW_BYTES
    assert 1024 + 5 * 16 <= host_cache.HIT_SHARE * rows < 1200
    assert default_bytes(shared=1024 * GIB, gpus=1, length=1 << 20) == 32 * GIB


def test_requests_get_room_in_order_and_wait_while_loads_advance():
    host = host_cache.HostCache(100, lambda: 100)
    assert host.promise("first", 50)
    assert not host.promise("large", 50)
    assert host.wait("large", 50, now_s=0.0)
    assert not host.promise("small", 1)
    host.end_step()
    assert not host.wait("large", 50, now_s=11.0)
    host.release("first", now_s=11.0)
    assert host.promise("large", 50)


@pytest.mark.parametrize(
    ("name", "base", "kind"),
    [
        ("NVFP4AttentionSpec", "AttentionSpec", "AttentionSpec"),
        ("HiddenStateCacheSpec", "AttentionSpec", "HiddenStateCacheSpec"),
        ("MambaSpec", "KVCacheSpec", "MambaSpec"),
    ],
)
def test_a_subclass_of_attention_counts_as_attention(name, base, kind):
    assert releases._spec_name(type(name, (type(base, (), {}),), {})()) == kind


def test_a_lookup_probes_few_rows_of_small_windows():
    """DeepSeek V4 has rows of 4 tokens."""
    groups = {
        0: RowGroup(256, is_sparse=False, extra_rows=0),
        1: RowGroup(64, is_sparse=True, extra_rows=0),
        2: RowGroup(4, is_sparse=True, extra_rows=0),
    }
    stored, probes = set(), []

    def locate(names):
        probes.append(len(names))
        return [[name] if name in stored else [] for name in names]

    store = SimpleNamespace(locate_prefix=lambda names, *_: names, locate=locate)
    rows, prompt = RowStore(store, groups, 1, 0, {1: 2, 2: 2}), [7] * 100_000
    names = rows.names(prompt, KeyExtras())
    for end in (25_600, 99_840):
        stored.update(names[at][end // groups[at].tokens - n] for at in (1, 2) for n in (1, 2))
    found = rows.find(prompt, KeyExtras())
    assert (found.restorable(99_999), probes) == (99_840, [390, 6])
    found.discard(Row(2, 99_840 // 4 - 2))
    assert found.restorable(99_999) == 25_600
