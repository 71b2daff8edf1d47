"""Both LMCache plugins, loaded by LMCache's own factories, against a real cluster."""

import asyncio
import itertools
import logging
import re
import select
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

pytest.importorskip("lmcache")

import torch
from lmcache.inprocess.v1.config import LMCacheEngineConfig
from lmcache.inprocess.v1.event_manager import EventManager
from lmcache.inprocess.v1.metadata import LMCacheMetadata
from lmcache.inprocess.v1.storage_backend.connector import CreateConnector
from lmcache.inprocess.v1.storage_backend.storage_manager import StorageManager
from lmcache.utils import CacheEngineKey
from lmcache.v1.distributed.api import ObjectKey
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
from lmcache.v1.exceptions import IrrecoverableException
from lmcache.v1.memory_management import MemoryFormat, MemoryObjMetadata, TensorMemoryObj
from lmcache.v1.platform import consume_fd
from vllm.v1.core import kv_cache_utils

from kvorum.client.engines.lmcache import l2
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from tests.engines.environments import ROOT, engine_environment
from tests.engines.lmcache.server import kvorum_l2
from tests.integration.support.settling import eventually
from tests.integration.support.supply import supplied

pytestmark = pytest.mark.slow

SHAPE = (2, 4, 256, 64)
KEY = ObjectKey(b"hash", "model", 0)
_namespaces = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(LocalSettings(memory_bytes=256 << 20, drain_s=0.1)) as running:
        yield running


@pytest.fixture
def options(cluster):
    namespace = f"lmcache-{next(_namespaces)}"
    return {"endpoints": cluster.endpoints, "namespace": namespace, "weights_revision": "1"}


def open_adapter(options):
    return closing(create_l2_adapter(PluginL2AdapterConfig.from_dict(kvorum_l2(**options))))


@pytest.fixture
def adapter(options):
    with open_adapter(options) as opened:
        yield opened


def memory_object(seed, dtype=torch.bfloat16, shape=SHAPE):
    data = torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)
    metadata = MemoryObjMetadata(data.shape, dtype, 0, data.nbytes, 1, fmt=MemoryFormat.KV_2LTD)
    return TensorMemoryObj(data.view(torch.uint8).flatten(), metadata, None)


def wait(descriptor):
    assert select.select([descriptor], [], [], 60)[0]
    consume_fd(descriptor)


def store(adapter, keys, objects):
    task = adapter.submit_store_task(keys, objects)
    wait(adapter.get_store_event_fd())
    return adapter.pop_completed_store_tasks()[task].is_successful()


def lookup(adapter, keys):
    task = adapter.submit_lookup_and_lock_task(keys, {})
    wait(adapter.get_lookup_and_lock_event_fd())
    return adapter.query_lookup_and_lock_result(task).get_indices_list()


def load(adapter, keys, objects):
    task = adapter.submit_load_task(keys, objects)
    wait(adapter.get_load_event_fd())
    return adapter.query_load_result(task).get_indices_list()


def test_a_loaded_chunk_counts_once_for_all_ranks_and_groups(adapter, cluster, capsys):
    ranks = [ObjectKey.ComputeKVRank(2, rank, 2, rank) for rank in range(2)]
    keys = [replace(KEY, kv_rank=rank, object_group_id=at) for rank in ranks for at in range(2)]
    objects, before = [memory_object(1) for _ in keys], supplied(cluster, capsys)
    assert store(adapter, keys, objects)
    eventually(lambda: len(lookup(adapter, keys)) == 4)
    assert len(load(adapter, keys, objects)) == 4
    grown = supplied(cluster, capsys, tokens=before["tokens"] + 256) - before
    assert grown == {"tokens": 256, "memory_tokens": 256, "prefetched_tokens": 256}


def test_an_object_round_trips_on_the_strong_tier(options):
    stored, target = memory_object(1), memory_object(2)
    with open_adapter(options | {"tier": "strong"}) as adapter:
        assert store(adapter, [KEY], [stored])
        assert lookup(adapter, [KEY]) == load(adapter, [KEY], [target]) == [0]
        assert adapter._store.client.core.operations.meta.strong
    assert torch.equal(target.raw_data, stored.raw_data)


def test_every_field_of_a_key_separates_objects(adapter):
    changes = {
        "chunk_hash": b"other",
        "model_name": "other",
        "kv_rank": 1,
        "object_group_id": 1,
        "cache_salt": "tenant",
    }
    assert changes.keys() == KEY.identity.__dataclass_fields__.keys()
    keys = [*(replace(KEY, **{name: value}) for name, value in changes.items()), KEY]
    stored, targets = memory_object(1), [memory_object(2) for _ in keys]
    assert store(adapter, [KEY], [stored])

    eventually(lambda: lookup(adapter, keys) == [5], "only the stored key is found")
    assert load(adapter, keys, targets) == [5]
    assert torch.equal(targets[5].raw_data, stored.raw_data)


@pytest.mark.parametrize(
    "other", [{"dtype": torch.float16}, {"dtype": torch.float32}, {"shape": (2, 8, 256, 32)}]
)
def test_an_object_of_another_dtype_or_shape_is_not_loaded(adapter, other):
    assert store(adapter, [KEY], [memory_object(1)])
    assert load(adapter, [KEY], [memory_object(2, **other)]) == []


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float8_e4m3fn])
def test_a_store_ends_before_a_token_of_nans(adapter, dtype):
    keys = [replace(KEY, chunk_hash=bytes([at])) for at in range(3)]
    objects = [memory_object(at, dtype) for at in range(3)]
    objects[1].tensor[1, 3, 77] = torch.nan
    assert not store(adapter, keys, objects)
    eventually(lambda: lookup(adapter, keys) == [0], "only the first chunk is found")


def test_float32_state_in_a_bfloat16_object_is_stored(adapter):
    state = memory_object(1)
    state.raw_data.view(torch.float32).normal_()
    assert state.tensor.isnan().any()
    assert store(adapter, [KEY], [state])


def test_a_chunk_of_a_70b_model_round_trips(adapter):
    stored, target = (memory_object(seed, shape=(2, 80, 256, 1_024)) for seed in (1, 2))
    assert store(adapter, [KEY], [stored])
    eventually(lambda: lookup(adapter, [KEY]), "the chunk is found")
    assert load(adapter, [KEY], [target]) == [0]
    assert torch.equal(target.raw_data, stored.raw_data)
    assert adapter.get_usage().total_bytes_used == 80 << 20

    adapter.delete([KEY])
    eventually(lambda: not lookup(adapter, [KEY]), "the chunk is deleted")


def test_a_task_that_raises_or_finds_the_queue_full_still_has_a_result(adapter, monkeypatch):
    assert load(adapter, [KEY], []) == []

    monkeypatch.setattr(l2, "TASKS_MAX", 1)
    release = threading.Event()
    with closing(l2.TaskQueue("test")) as tasks:
        first = tasks.submit(lambda: release.wait(60), False)
        assert tasks.pop(tasks.submit(lambda: True, False)) is False
        release.set()
        eventually(lambda: tasks.pop(first), "the first task ends")


def test_a_dead_cluster_is_a_miss_and_not_unhealthy():
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=32 << 20)) as cluster,
        open_adapter({"endpoints": cluster.endpoints}) as adapter,
    ):
        assert store(adapter, [KEY], [memory_object(1)])
        cluster.kill_zone("a")
        assert lookup(adapter, [KEY]) == load(adapter, [KEY], [memory_object(2)]) == []
        assert not store(adapter, [KEY], [memory_object(1)])
        assert adapter.report_status()["is_healthy"]


@pytest.mark.parametrize("revision", [None, "", " "])
def test_both_modes_refuse_to_start_with_unnamed_weights(options, revision):
    options |= {"weights_revision": revision}
    with pytest.raises(FingerprintError, match="weights_revision"):
        open_adapter(options)
    with pytest.raises(IrrecoverableException, match="weights_revision"):
        CreateConnector("plugin://kvorum", None, None, engine_config(options), METADATA, "kvorum")


@pytest.mark.parametrize("namespace", [None, "named"])
def test_other_weights_miss(options, namespace):
    options |= {"namespace": namespace}
    with (
        open_adapter(options | {"weights_revision": "old"}) as old,
        open_adapter(options | {"weights_revision": "new"}) as new,
    ):
        assert store(old, [KEY], [memory_object(1)])
        eventually(lambda: lookup(old, [KEY]))
        assert lookup(new, [KEY]) == load(new, [KEY], [memory_object(2)]) == []


def test_an_unknown_option_is_refused():
    with pytest.raises(InvalidArgumentError, match="unknown Kvorum option 'port'"):
        open_adapter({"port": 6379})


METADATA = LMCacheMetadata("model", 1, 1, 0, 0, torch.bfloat16, (4, 2, 256, 2, 32))


def engine_config(options, **settings):
    plugin = {
        "module_path": "kvorum.client.engines.lmcache",
        "class_name": "KvorumConnectorAdapter",
        **options,
    }
    return LMCacheEngineConfig.from_defaults(
        local_cpu=False,
        max_local_cpu_size=0.05,
        remote_storage_plugins=["kvorum"],
        extra_config={f"remote_storage_plugin.kvorum.{key}": one for key, one in plugin.items()},
        **{"pre_caching_hash_algorithm": "sha256_cbor"} | settings,
    )


@pytest.fixture
def open_manager(options):
    with ExitStack() as stack:

        def opened(metadata=METADATA, **settings):
            manager = StorageManager(engine_config(options, **settings), metadata, EventManager())
            stack.callback(manager.loop.close)  # LMCache only stops it
            return stack.enter_context(closing(manager))

        yield opened


def chunk_key(chunk_hash, **fields):
    return replace(CacheEngineKey("model", 1, 0, chunk_hash, torch.bfloat16), **fields)


def put_chunks(manager, keys, token_counts):
    objects = [
        manager.allocate(METADATA.get_shapes(tokens), METADATA.get_dtypes(), MemoryFormat.KV_2LTD)
        for tokens in token_counts
    ]
    tensors = [memory.tensor.normal_().clone() for memory in objects]
    manager.batched_put(keys, objects)
    eventually(lambda: manager.batched_contains(keys)[0] == len(keys), "the chunks are stored")
    return tensors


def remote_of(manager):
    return manager.storage_backends["RemoteBackend-kvorum"]


def test_in_process_mode_tells_the_nodes_the_type_of_its_chunks(open_manager):
    connection = remote_of(open_manager()).connection.getWrappedConnector()
    assert connection._store._settings.element_type == "bfloat16"


def test_in_process_mode_shares_full_and_partial_chunks(open_manager, cluster, capsys):
    before = supplied(cluster, capsys)["tokens"]
    keys, reader = [chunk_key(1), chunk_key(2)], open_manager()
    tensors = put_chunks(open_manager(), keys, [256, 100])
    remote = remote_of(reader)

    eventually(lambda: remote.batched_contains([*keys, chunk_key(3), keys[0]]) == 2, "a prefix")
    *loaded, missing = remote.batched_get_blocking([*keys, chunk_key(3)])
    assert missing is None
    for memory, tensor in zip(loaded, tensors, strict=True):
        assert torch.equal(memory.tensor, tensor)
        memory.ref_count_down()
    assert supplied(cluster, capsys, tokens=before + 356)["tokens"] == before + 356

    assert remote.remove(keys[0])
    eventually(lambda: not remote.contains(keys[0]), "the chunk is deleted")


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
def test_in_process_stores_end_before_a_non_finite_value(open_manager, value):
    manager, keys = open_manager(), [chunk_key(at) for at in range(3)]
    objects = [memory_object(at) for at in range(3)]
    objects[1].tensor[1, 3, 77, 5] = value
    remote = remote_of(manager)
    asyncio.run(remote.connection.batched_put(keys, objects))
    eventually(lambda: remote.contains(keys[0]), "the first chunk is found")
    assert not any(map(remote.contains, keys[1:]))


def test_in_process_keys_and_layouts_separate_chunks(open_manager):
    manager = open_manager()
    put_chunks(manager, [chunk_key(1)], [256])
    for fields in (
        {"model_name": "other"},
        {"world_size": 2},
        {"worker_id": 1},
        {"dtype": torch.float16},
        {"request_configs": {"lmcache.tag.user": "a"}},
    ):
        assert not remote_of(manager).contains(chunk_key(1, **fields))

    other = open_manager(replace(METADATA, kv_shape=(8, 2, 256, 1, 32)))
    assert remote_of(other).get_blocking(chunk_key(1)) is None


def test_in_process_prefetch_releases_the_chunks_after_a_gap(open_manager):
    manager, keys = open_manager(), [chunk_key(at) for at in range(3)]
    put_chunks(manager, keys[::2], [256, 256])
    pool = manager.allocator_backend.memory_allocator.pin_allocator

    loading = remote_of(manager).batched_get_non_blocking("id", keys)
    (first,) = asyncio.run_coroutine_threadsafe(loading, manager.loop).result(60)
    first.ref_count_down()
    eventually(lambda: not pool.num_active_allocations, "every object is released")


@pytest.mark.parametrize("settings", [{"use_layerwise": True}, {"remote_serde": "cachegen"}])
def test_in_process_mode_refuses_what_it_cannot_restore(options, settings):
    config = engine_config(options, **settings)
    with pytest.raises(IrrecoverableException, match="remote_serde"):
        CreateConnector("plugin://kvorum", None, None, config, METADATA, "kvorum")


@pytest.mark.parametrize("flags", [(), ("--without-vllm",)])
def test_the_guides_configuration_hits_in_another_process(cluster, tmp_path, flags):
    guide = (ROOT / "docs/guides/lmcache.md").read_text()
    (text,) = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)
    config = tmp_path / "lmcache.yaml"
    config.write_text(text.replace("127.0.0.1:7411", cluster.endpoints[0]))
    environment = engine_environment()
    environment.pop("PYTHONHASHSEED", None)
    for action in ("store", "load"):
        command = [sys.executable, "-m", "tests.engines.lmcache.in_process", config, action, *flags]
        subprocess.run(command, cwd=ROOT, env=environment, timeout=240, check=True)


def set_hash_seed(monkeypatch, seed):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    if seed is not None:
        monkeypatch.setenv("PYTHONHASHSEED", seed)


@pytest.mark.parametrize(
    ("algorithm", "seed"),
    [
        ("builtin", None),
        ("builtin", ""),
        ("builtin", "random"),
        ("blake3", None),
        ("xxhash", None),
        ("xxhash_cbor", None),
    ],
)
def test_a_per_process_hash_is_refused_in_lmcaches_log(
    open_manager, monkeypatch, caplog, algorithm, seed
):
    set_hash_seed(monkeypatch, seed)
    logger = logging.getLogger("lmcache.inprocess.v1.storage_backend")
    monkeypatch.setattr(logger, "propagate", True)
    manager = open_manager(pre_caching_hash_algorithm=algorithm)

    assert "RemoteBackend-kvorum" not in manager.storage_backends
    errors = "".join(one.getMessage() for one in caplog.records if one.levelno == logging.ERROR)
    assert "Failed to create remote backend for plugin kvorum" in errors
    assert "set pre_caching_hash_algorithm: sha256_cbor" in errors


@pytest.mark.parametrize(
    ("algorithm", "seed"), [("sha256", None), ("builtin", "7"), ("xxhash_cbor", "0")]
)
def test_a_stable_hash_is_accepted(open_manager, monkeypatch, algorithm, seed):
    set_hash_seed(monkeypatch, seed)
    assert remote_of(open_manager(pre_caching_hash_algorithm=algorithm)).connection


def assert_seed_is_required(config):
    with pytest.raises(IrrecoverableException, match="export PYTHONHASHSEED=0") as caught:
        CreateConnector("plugin://kvorum", None, None, config, METADATA, "kvorum")
    assert isinstance(caught.value.__cause__, InvalidArgumentError)


def test_a_vllm_without_a_default_seed_requires_one(options, monkeypatch):
    set_hash_seed(monkeypatch, None)
    monkeypatch.delattr(kv_cache_utils, "DEFAULT_NONE_HASH_SEED")
    assert_seed_is_required(engine_config(options))


@pytest.mark.skipif(not sys.flags.hash_randomization, reason="Python started with the seed 0")
def test_a_seed_of_zero_that_is_set_after_the_start_is_refused(options, monkeypatch):
    set_hash_seed(monkeypatch, "0")
    assert_seed_is_required(engine_config(options, pre_caching_hash_algorithm="builtin"))
