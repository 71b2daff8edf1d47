"""`KeyedStore` against real nodes: independent keys, caller's memory, large values, failures."""

import functools
import itertools
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import trustme

from kvorum.client import Client, ClientSettings
from kvorum.client.buffers.sources import BufferSource
from kvorum.client.engines.sglang.resets import Resets
from kvorum.client.engines.shared import keyed
from kvorum.client.engines.shared import settings as connector_settings
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from kvorum.core.errors import FingerprintError, InvalidArgumentError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings
from kvorum.tools.local.ports import free_ports
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes

MIB = 1 << 20
_namespaces = itertools.count()


@pytest.fixture
def open_at(monkeypatch):
    """Open stores of one namespace, with a lookup budget long enough for a busy machine."""
    namespace = f"keyed-{next(_namespaces)}"
    with ExitStack() as stack:

        def opened(transport="auto", lookup_budget_s=10.0, **options):
            settings = functools.partial(ClientSettings, lookup_budget_s=lookup_budget_s)
            monkeypatch.setattr(connector_settings, "ClientSettings", settings)
            options = {"namespace": namespace} | options
            options["transport"] = transport
            store = KeyedStore(ConnectorSettings.parse(options), keyed_fingerprint("m", "f"), 64)
            return stack.enter_context(closing(store))

        yield opened


@pytest.fixture
def open_store(site, open_at):
    """Like `open_at`, in the shared cluster."""

    def opened(transport="auto", **options):
        placement = {"locality": site.locality, "zone": "a", "host": site.host("a")}
        store = open_at(transport, endpoints=site.endpoints, **placement, **options)
        site.check_route(store.client, "a")
        return store

    return opened


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(keyed, "PIECE_BYTES", 1_000)


def names(count):
    return [b"key %d" % at for at in range(count)]


def value(key, data, cuts=(), layout=""):
    view, ends = memoryview(data), [0, *cuts, len(data)]
    return Value(key, [view[begin:end] for begin, end in itertools.pairwise(ends)], layout)


def read(store, keys, size, cuts=(), layout=""):
    """Return each value's bytes, or None for a miss."""
    buffers = [bytearray(size) for _ in keys]
    found = store.get([value(*pair, cuts, layout) for pair in zip(keys, buffers, strict=True)])
    return [bytes(data) if ok else None for data, ok in zip(buffers, found, strict=True)]


def fill(store, keys, size):
    data = [draw_bytes(size, at) for at in range(len(keys))]
    assert all(store.put([value(*pair) for pair in zip(keys, data, strict=True)]))
    return data


def wait_for_replicas(store, keys):
    """Wait until two zones hold each value."""

    def copies():
        statuses = store.client.status()
        return sum(status.blocks for status in statuses)

    eventually(copies, "replication", holds=lambda count: count >= 2 * len(keys))


@pytest.mark.parametrize("transport", ["shm", "tcp", "grpc"])
def test_a_miss_does_not_hide_the_keys_after_it(open_store, transport):
    writer, reader, keys = open_store(transport), open_store(transport), names(40)
    expected = [None] * 40
    expected[1::2] = fill(writer, keys[1::2], 5_000)

    assert reader.exists(keys) == [False, True] * 20
    assert read(reader, keys, 5_000, cuts=(1, 4_096)) == expected
    stats = reader.client.stats
    assert (stats.hit_tokens, stats.fetched_blocks, stats.corrupt_blocks) == (20 * 64, 20, 0)
    assert stats.fetched_bytes_by_transport[transport] >= 20 * 5_000


def test_a_batch_may_exceed_the_item_limit_of_a_request(open_store):
    store, keys = open_store(), names(1_100)
    data = fill(store, keys, 8)
    assert all(store.exists(keys))
    assert read(store, keys, 8) == data
    assert store.exists([]) == store.get([]) == store.put([]) == []


@pytest.mark.parametrize("size", [1, 999, 1_000, 1_001, 2_000, 3_500])
@pytest.mark.usefixtures("small_pieces")
def test_only_a_buffer_of_the_stored_size_hits(open_store, size):
    store, data = open_store(), draw_bytes(size, 1)
    assert store.put([value(b"k", data, cuts=(size // 3,))]) == [True]

    assert store.sizes([b"k", b"other"]) == [size, 0]
    assert read(store, [b"k"], size, cuts=(size // 2,)) == [data]
    for other in {size + 1, size + 1_000, max(size - 1, 2), 1_000} - {size}:
        assert read(store, [b"k"], other) == [None]
    assert store.exists([b"k"]) == [True]
    stats = store.client.stats
    assert (stats.corrupt_blocks, stats.hit_tokens) == (0, 64)


def test_another_layout_of_equal_size_misses_until_it_is_stored(open_store, caplog):
    store = open_store()
    store.put([value(b"k", b"ab", layout="float16")])
    assert read(store, [b"k"], 2, layout="bfloat16") == [None]
    assert "another layout" in caplog.text

    store.put([value(b"k", b"cd", layout="bfloat16")])
    eventually(lambda: read(store, [b"k"], 2, layout="bfloat16") == [b"cd"], "the new value")


@pytest.mark.usefixtures("small_pieces")
def test_pieces_of_different_puts_never_mix(open_store, monkeypatch):
    store = open_store()
    store.put([value(b"k", b"a" * 2_500)])
    with monkeypatch.context() as patch:  # the second writer dies after its first piece
        send = store._ops.store
        patch.setattr(store._ops, "store", lambda blocks, tokens: send(blocks[:1], tokens))
        assert store.put([value(b"k", b"b" * 2_500)]) == [False]
    eventually(lambda: read(store, [b"k"], 2_500) == [None], "a miss")
    eventually(lambda: store.exists([b"k"]) == [False], "it can be stored again")


@pytest.mark.usefixtures("small_pieces")
def test_a_value_without_one_of_its_pieces_is_missing(open_store):
    store = open_store()
    fill(store, [b"k"], 2_500)
    store._ops.delete([keyed._name(b"k", 2)])
    eventually(lambda: store.exists([b"k"]) == [False], "the deletion")
    assert read(store, [b"k"], 2_500) == [None]


def store_as_prompt(store, keys, data, after=()):
    """Store blocks as vLLM's connector stores packs, and return how many were accepted."""
    source = BufferSource([(len(data),)] * len(keys), [[memoryview(data)]] * len(keys))
    options = {"deadline": time.monotonic() + 60, "overwrite": False}
    return len(store._ops.store_source(keys, source, 100 * len(keys), after, **options))


@pytest.mark.parametrize("transport", ["shm", "grpc"])
def test_the_prefix_of_a_prompt_ends_at_its_first_missing_block(open_store, transport):
    store, keys, data = open_store(transport), names(6), draw_bytes(2_500, 0)

    def prefix():
        return len(store._ops.lookup_prefix(keys, 600, None).blocks)

    assert store_as_prompt(store, keys[:2], data) == 2
    assert store_as_prompt(store, keys[3:], data, keys[:3]) == 3
    assert (prefix(), store.client.stats.hit_tokens) == (2, 200)
    assert store_as_prompt(store, keys[2:3], data, keys[:2]) == 1
    assert prefix() == 6
    store._ops.delete(keys[4:5])
    assert prefix() == 4


@pytest.mark.slow
def test_eviction_takes_the_tail_of_a_prompt_first(open_at, monkeypatch):
    # Announcements are best effort: a node that is slow or lacks the namespace misses them.
    monkeypatch.setattr("kvorum.client.ops.planner.requests.QUIET_S", 10.0)
    settings = LocalSettings(zones=1, shards=2, memory_bytes=16 * MIB, drain_s=0.1)
    with LocalCluster(settings) as cluster:
        store, data = open_at(endpoints=cluster.endpoints), bytes(MIB // 4)
        prompts = [[b"%d %d" % (prompt, at) for at in range(40)] for prompt in range(5)]
        store.client.connect(30)
        eventually(lambda: all(node.namespaces for node in store.client.status()), "the namespace")
        for keys in prompts:  # 50 MiB
            store_as_prompt(store, keys, data)

        def gaps():
            time.sleep(3)  # a lookup counts as a use, and pruning skips blocks that were just used
            present = [[*map(bool, store._ops.lookup(keys, 0, 0.0))] for keys in prompts]
            assert 0 < sum(map(sum, present)) < 200
            return [flags for flags in present if flags != sorted(flags, reverse=True)]

        eventually(gaps, "every stored value is in a prefix", holds=lambda found: not found)


def test_delete_removes_every_piece_and_no_other_key(open_store):
    store, keys = open_store(), names(3)
    data = fill(store, keys, 2_500)
    assert store.delete([keys[0], b"never stored"])

    pieces = [keyed._name(keys[0], at) for at in range(3)]
    eventually(lambda: store._ops.lookup(pieces, 0, 0.0) == [None] * 3, "the deletion")
    assert read(store, keys, 2_500) == [None, *data[1:]]


def test_clear_invalidates_the_namespace(open_store):
    store, keys = open_store(), names(8)
    fill(store, keys, 100)
    store.clear()
    eventually(lambda: not any(store.exists(keys)), "the invalidation")
    assert fill(store, keys, 200) == read(store, keys, 200)


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_value_above_the_part_limit_moves_without_a_copy(open_store, transport):
    store, data, into = open_store(transport), draw_bytes(80 * MIB, 1), bytearray(80 * MIB)
    tracemalloc.start()
    try:
        assert store.put([value(b"k", data)]) == store.get([value(b"k", into)]) == [True]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert into == data
    assert store.sizes([b"k"]) == [80 * MIB]
    assert peak < 4 * MIB
    assert store.delete([b"k"])


def test_memory_bytes_bounds_the_bytes_in_transfer(open_store, monkeypatch):
    store, keys = open_store(memory_bytes="1MiB"), names(12)
    data, fetch = fill(store, keys, 100_000), store._ops.fetch
    lock, active, peaks = threading.Lock(), [], []

    def measured(blocks, tokens, until_s):
        size = sum(block.size for block in blocks)
        with lock:
            active.append(size)
            peaks.append(sum(active))
        try:
            return fetch(blocks, tokens, until_s)
        finally:
            with lock:
                active.remove(size)

    monkeypatch.setattr(store._ops, "fetch", measured)
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda _: read(store, keys, 100_000), range(8))) == [data] * 8
    assert max(peaks) <= MIB // 2  # the other half is for stores


def test_bad_buffers_and_fingerprints_are_typed_errors(open_store, cluster):
    store = open_store()
    with pytest.raises(InvalidArgumentError, match="empty"):
        store.put([value(b"k", b"")])
    with pytest.raises(InvalidArgumentError, match="read-only"):
        store.get([value(b"k", b"abc")])
    with (
        closing(Client(cluster.endpoints, namespace="n", fingerprint=OPAQUE)) as client,
        pytest.raises(FingerprintError, match="block_tokens"),
    ):
        OpaqueOps(client).store([OpaqueBlock(b"k", [memoryview(b"a")], 1)], 1)


def test_model_names_of_any_length_have_distinct_fingerprints():
    assert keyed_fingerprint("a" + "x" * 2_000, "f") != keyed_fingerprint("b" + "x" * 2_000, "f")


def test_a_cluster_that_never_started_is_a_miss(open_at, monkeypatch):
    monkeypatch.setattr(Client, "connect", functools.partialmethod(Client.connect, 0.1))
    store = open_at(endpoints=f"127.0.0.1:{free_ports(1)[0]}")
    assert store.put([value(b"k", b"a")]) == store.exists([b"k"]) == [False]
    assert read(store, [b"k"], 1) == [None]
    assert not store.delete([b"k"])


@pytest.mark.slow
def test_values_survive_a_hung_or_dead_zone_and_a_dead_cluster_is_a_miss(open_at):
    with LocalCluster(LocalSettings(shards=2, memory_bytes=32 * MIB, drain_s=0.1)) as cluster:
        store, keys = open_at(endpoints=cluster.endpoints, zone="a"), names(64)
        data = fill(store, keys, 20_000)
        wait_for_replicas(store, keys)

        cluster.pause(cluster.members[0].name)
        assert read(store, keys, 20_000) == data
        assert all(store.exists(keys))

        cluster.kill_zone(cluster.members[0].zone)
        assert read(store, keys, 20_000) == data
        more = [key + b" again" for key in keys]
        assert fill(store, more, 300) == read(store, more, 300)

        cluster.kill_zone("b")
        cluster.kill_zone("c")
        assert not any(read(store, keys, 20_000))
        assert not any(store.exists(keys))
        assert store.put([value(b"k", b"a")]) == [False]


@pytest.mark.slow
def test_a_tenant_fills_the_arena_twice_and_clears_it_over_tls(open_at, tmp_path):
    authority, pem, ca = trustme.CA(), tmp_path / "node.pem", tmp_path / "ca.pem"
    issued = authority.issue_cert("127.0.0.1", "kvorum-a-0")
    issued.private_key_and_cert_chain_pem.write_to_path(pem)
    authority.cert_pem.write_to_path(ca)
    (token_file := tmp_path / "token").write_text("the-token-of-the-tenant")
    settings = LocalSettings(
        zones=1,
        memory_bytes=32 * MIB,
        tenants={"acme": token_file.read_text()},
        node_flags={"tls-ca": str(ca), "tls-cert": str(pem), "tls-key": str(pem)},
    )
    with LocalCluster(settings) as cluster:
        files = {"tls_ca": ca, "tls_cert": pem, "tls_key": pem, "token_file": token_file}
        store = open_at("tcp", endpoints=cluster.endpoints, **files)
        for batch in range(16):
            keys = [b"%d %d" % (batch, at) for at in range(4)]
            assert fill(store, keys, MIB) == read(store, keys, MIB, cuts=(70_000,))
        store.clear()
        assert not any(store.exists(keys))


def test_values_are_not_billed_because_they_have_no_requests(open_store):
    store = open_store()
    data = fill(store, names(2), 100)
    assert read(store, names(2), 100) == data
    assert not store.client.core.operations.usage._has_usage


def test_sglang_stores_nothing_between_an_invalidation_of_its_loads_and_a_flush(open_store):
    store, flushes = open_store(), []
    loaded, idle = (Resets(store.client, flushes.__len__) for _ in range(2))
    eventually(lambda: loaded._reading.done() and idle._reading.done(), "the first generation")
    loaded.record_load()
    assert loaded.may_store()
    store.clear()
    eventually(lambda: not loaded.may_store(), "the invalidation is noticed")
    assert idle.may_store()
    flushes.append("flush")
    assert loaded.may_store()
    loaded.record_load()
    assert loaded.may_store()
