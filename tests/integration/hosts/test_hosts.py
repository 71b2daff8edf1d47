"""Three host nodes without a fault: where bytes go, and that every operation reaches all hosts."""

import asyncio
import itertools
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from unittest import mock

import numpy as np
import pytest

from kvorum.client import AsyncClient, ClientSettings, NamespacePolicy
from kvorum.client.engines.shared.keyed import KeyedStore, Value, keyed_fingerprint
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.fingerprint import opaque_fingerprint
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import (
    BLOCK_BYTES,
    MIB,
    MODEL,
    holders,
    home_of,
    is_restored,
    new_fleet,
    prompt_of,
    wait_found,
)
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.usage import flush

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with new_fleet(tmp_path_factory.mktemp("hosts"), disk_bytes=512 * MIB) as fleet:
        yield fleet


def store_part(client, prompt, first, end):
    kv = np.ascontiguousarray(prompt.kv[:, :, :, first * 128 : end * 128])
    assert client.store(prompt.tokens[: end * 128], kv, first_block=first)


@pytest.mark.smoke
def open_bulk_session(fleet):
    """Until host 1 has a bulk session with host 0, it receives that host's blocks over gRPC."""
    seeds = itertools.count()
    with fleet.engines(0, 1) as (writer, reader):

        def is_pulled():
            prompt, before = prompt_of(4, next(seeds)), fleet.counter(0, "bulk_call_bytes_out")
            store(writer, prompt)
            eventually(lambda: is_restored(reader, prompt))
            return fleet.counter(0, "bulk_call_bytes_out") - before >= 4 * BLOCK_BYTES

        eventually(is_pulled)


def test_a_store_stays_on_its_host_and_a_remote_hit_crosses_once(fleet):
    open_bulk_session(fleet)
    prompt, names = prompt_of(40, 1), ("received_bytes", "remote_hit_blocks", "local_hit_blocks")
    before = {name: fleet.counter(1, name) for name in names}
    staged, pulled = (fleet.counter(0, f"bulk_{x}") for x in ("shared_bytes_in", "call_bytes_out"))
    with fleet.engines(0, 0, 1, 2) as (writer, neighbour, reader, watcher):
        store(writer, prompt)
        assert fleet.counter(0, "bulk_shared_bytes_in") - staged == 40 * BLOCK_BYTES
        assert is_restored(neighbour, prompt)
        assert set(wait_found(watcher, prompt)) == {"host-0"}
        eventually(lambda: len(set(fleet.member_counters("directory_locations"))) == 1)
        for _ in range(2):
            fetched = load(reader, prompt.tokens)
            assert same_kv(fetched, prompt)
            assert fetched.bytes_by_transport == {"shm": 40 * BLOCK_BYTES}
        members = writer.status()
        used = [x.blocks for one in members for x in one.namespaces if x.name == writer.namespace]
    assert used == [0, 0, 0]
    assert [fleet.counter(1, name) - before[name] for name in names] == [40 * BLOCK_BYTES, 40, 40]
    assert (fleet.counter(0, "bulk_call_bytes_out") - pulled) // BLOCK_BYTES == 40


def test_a_lookup_takes_the_longest_prefix_and_joins_the_pieces_of_several_hosts(fleet):
    whole, split = prompt_of(12, 2), prompt_of(40, 3)
    with fleet.engines(0, 1, 2) as (first, second, reader):
        store(first, whole)
        wait_found(reader, whole)
        store_part(second, whole, 0, 3)
        store_part(first, split, 0, 10)
        store_part(reader, split, 10, 20)
        store_part(second, split, 20, 40)
        assert wait_found(reader, split) == ["host-0"] * 10 + ["host-2"] * 10 + ["host-1"] * 20
        assert holders(reader, whole) == ["host-0"] * 12
        assert is_restored(reader, split)
        assert holders(reader, split) == ["host-2"] * 40


def test_a_remote_hit_includes_the_homes_own_version_of_blocks_after_a_gap(fleet):
    prompt = prompt_of(12, 20)
    with fleet.engines(0, 1) as (holder, reader):
        store(holder, prompt)
        store_part(reader, prompt, 4, 8)
        assert wait_found(reader, prompt) == ["host-0"] * 4 + ["host-1"] * 4 + ["host-0"] * 4
        assert is_restored(reader, prompt)


def test_ranks_that_fetch_windows_in_any_order_cause_one_copy(fleet):
    model = replace(
        opaque_fingerprint(
            "ranks", weights_revision="1", tokenizer="t", adapter="a", block_tokens=128
        ),
        tp_size=2,
    )
    options = {"fingerprint": model, "namespace": "ranks", "writer": "engine"}
    options["policy"] = NamespacePolicy(locality="auto")
    prompt = Prompt(list(range(24 * 128)), None)
    parts = [[secrets.token_bytes(BLOCK_BYTES) for _ in range(24)] for _ in range(2)]
    with (
        fleet.engines(0, 1, part=0, **options) as low,
        fleet.engines(0, 1, part=1, **options) as high,
    ):
        for (writer, _), blocks in zip((low, high), parts, strict=True):
            assert writer.store(prompt.tokens, blocks)
        wait_found(low[1], prompt)
        hit = eventually(lambda: low[1].lookup(prompt.tokens, budget_s=TIMEOUT_S))
        before = fleet.counter(1, "received_bytes")

        def fetch(number):
            rank, window = number % 2, slice(number // 2 * 4, number // 2 * 4 + 4)
            fetched = (low, high)[rank][1].fetch(
                replace(hit, tokens=512, blocks=hit.blocks[window])
            )
            return list(map(bytes, fetched.blocks)) == parts[rank][window]

        with ThreadPoolExecutor(6) as threads:
            assert all(threads.map(fetch, reversed(range(12))))
    assert fleet.counter(1, "received_bytes") - before == 48 * BLOCK_BYTES


def test_values_by_key_are_found_and_read_on_another_host(fleet, tmp_path):
    (tmp_path / "token").write_text(TOKENS["alpha"])
    files = {f"tls_{name}": path for name, path in fleet.tls_files.items()}
    settings = ConnectorSettings(
        endpoints=fleet.cluster.endpoints, token_file=tmp_path / "token", **files
    )
    model = keyed_fingerprint("model", "pages")
    stores = [KeyedStore(replace(settings, host=f"host-{n}"), model, 256) for n in range(3)]
    values = {key: secrets.token_bytes(BLOCK_BYTES) for key in (b"a", b"b", b"c")}
    try:
        for one, (key, value) in zip(stores, values.items(), strict=True):
            assert one.put([Value(key, [memoryview(value)])]) == [True]
        keys, expected = [b"a", b"none", b"b", b"c"], [True, False, True, True]
        eventually(lambda: stores[0].exists(keys) == expected)
        buffers = {key: bytearray(BLOCK_BYTES) for key in keys}
        wanted = [Value(key, [memoryview(buffer)]) for key, buffer in buffers.items()]
        eventually(lambda: stores[1].get(wanted) == expected, "a read without a lookup")
        assert all(buffers[key] == value for key, value in values.items())
        assert stores[2].delete([b"a"])
        assert stores[1].exists([b"a", b"c"]) == [False, True]
    finally:
        for one in stores:
            one.close()


def test_the_async_client_grpc_and_views_get_remote_hits(fleet):
    prompt = prompt_of(3, 4)
    with fleet.engines(0, 1, transport="grpc") as (writer, reader):
        store(writer, prompt)
        eventually(lambda: is_restored(reader, prompt))
        options = fleet.options(namespace=writer.namespace, fingerprint=MODEL)

    async def view():
        async with AsyncClient(
            fleet.cluster.endpoints, settings=ClientSettings(host="host-2"), **options
        ) as client:
            with await client.view(await client.lookup(prompt.tokens, budget_s=TIMEOUT_S)) as seen:
                return seen.tokens

    assert asyncio.run(view()) == 3 * 128


def test_a_delete_has_reached_every_host_when_it_returns(fleet):
    prompt = prompt_of(20, 5)
    with fleet.engines(0, 1, 2) as engines:
        for _ in range(3):  # a store that follows the delete at once must survive it
            store(engines[0], prompt)
            eventually(lambda: is_restored(engines[1], prompt))
            assert engines[2].delete(prompt.tokens) == 20
            assert [holders(one, prompt) for one in engines] == [[], [], []]


def test_an_invalidation_has_reached_every_host_when_it_returns(fleet):
    prompt = prompt_of(4, 6)
    with fleet.engines(0, 1) as (writer, reader):
        store(writer, prompt)
        wait_found(reader, prompt)
        assert not fleet.admin(lambda admin: admin.invalidate(writer.namespace), "alpha").behind
        assert holders(writer, prompt) == holders(reader, prompt) == []


def test_an_overwrite_replaces_the_copies_of_other_hosts(fleet):
    old = prompt_of(4, 7)
    new = old.other_kv(8, fingerprint=MODEL)
    with fleet.engines(0, 1, 2) as (first, second, third):
        store(first, old)
        eventually(lambda: is_restored(second, old))
        store(third, new, overwrite=True)
        eventually(lambda: is_restored(first, new) and is_restored(second, new))


def test_a_copy_keeps_the_age_of_its_block_and_expires(fleet):
    prompt, policy = prompt_of(2, 9), NamespacePolicy(locality="host", ttl_s=3_600)
    with fleet.engines(0, 1, policy=policy) as (writer, reader):
        store(writer, prompt)
        eventually(lambda: writer.stat(prompt.tokens)[0].age_s > 1)
        assert is_restored(reader, prompt)
        fleet.admin(lambda admin: admin.update(writer.namespace, replace(policy, ttl_s=1)), "alpha")
        assert holders(reader, prompt) == []


def test_remote_hits_are_billed_once_through_the_host(fleet):
    prompt = prompt_of(5, 11)
    with fleet.engines(0, 1) as (writer, reader):
        store(writer, prompt)
        eventually(lambda: is_restored(reader, prompt))
        rpc = reader.core.operations.rpc
        with mock.patch.object(rpc, "unary_untracked", wraps=rpc.unary_untracked) as calls:
            flush(reader)
    requests = [(call.args[0], type(call.args[2]).__name__) for call in calls.call_args_list]
    assert [node for node, kind in requests if kind == "GetHotKeysRequest"][-1] == "host-1"
    rows = fleet.admin(lambda admin: admin.billing.usage(namespace=reader.namespace), "alpha")
    assert sum(row.cached_tokens for row in rows) == 5 * 128


def test_full_arenas_exchange_prompts_from_their_disks(fleet):
    prompts = [prompt_of(256, 12, number) for number in range(6)]  # 96 MiB
    with fleet.engines(0, 1) as (writer, reader):
        for prompt in prompts:
            store(writer, prompt)
            fleet.wait_for_disk(0)
        wait_found(reader, prompts[-1])
        for prompt in prompts:
            # Whatever the budget, a holder that takes over a second to respond is a miss.
            look_up = partial(reader.lookup, prompt.tokens, budget_s=TIMEOUT_S)
            hit = eventually(look_up, holds=lambda hit: hit.reason is None)
            fetched = reader.fetch(hit, deadline_s=TIMEOUT_S)
            assert fetched.reason is None, (fetched.tokens, reader.stats.errors)
            assert same_kv(fetched, prompt)
    assert fleet.counter(0, "cold_read_bytes")


def test_a_spread_namespace_uses_host_nodes_only_once_it_is_moved(fleet):
    with fleet.engines(0, policy=NamespacePolicy(locality="spread")) as (client,):
        assert home_of(client) is None
    fleet.admin(lambda x: x.update(client.namespace, NamespacePolicy(locality="host")), "alpha")
    with fleet.client(namespace=client.namespace, fingerprint=MODEL) as unnamed:
        assert home_of(unnamed) == "host-0"  # by its boot id
    strong = NamespacePolicy(locality="host", tier="strong")
    with pytest.raises(InvalidArgumentError, match="eventual"), fleet.engines(0, policy=strong):
        pass
