"""The tier route's host cache, at the sizes of real models."""

import re
from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.engine import releases
from kvorum.client.engines.vllm.formats import choice as routes
from kvorum.client.engines.vllm.tier import host_cache
from kvorum.core.errors import InvalidArgumentError
from tests.engines.environments import ROOT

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
    assert host.should_wait("large", 50, now_s=0.0)
    assert not host.promise("small", 1)
    host.end_step()
    assert not host.should_wait("large", 50, now_s=11.0)
    host.release("first", now_s=11.0)
    assert host.promise("large", 50)


def test_the_kubernetes_example_requests_the_memory_of_its_host_cache(default_bytes):
    example = (ROOT / "examples/kubernetes/vllm.yaml").read_text()
    request = int(re.search(r"requests: \{memory: (\d+)Gi", example)[1]) * GIB
    shared = int(re.search(r"sizeLimit: (\d+)Gi", example)[1]) * GIB
    engine_bytes = 9 * GIB
    assert default_bytes(shared=shared, gpus=1, length=1 << 20) + engine_bytes <= request
