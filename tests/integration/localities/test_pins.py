"""The pins of all interfaces overlap without unpinning each other's blocks."""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest

from kvorum.client import AsyncClient, Client
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.ops.blocks import BlockOps
from kvorum.client.ops.pins import registry, tables
from kvorum.client.ops.pins.entries import Pin, label_of
from kvorum.client.prompts import ContextSettings, PinnedPrefixes, PromptStore, SharedContexts
from kvorum.core.errors import (
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    NamespaceNotFoundError,
    OverloadedError,
    QuotaError,
)
from kvorum.core.keys import KnownKeys
from tests.integration.localities.blocks import BLOCK, compute, pinned, text
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.settling import eventually
from tests.integration.support.usage import with_admin

SYSTEM = text(1, 20)


def requests(prefix, count):
    return [[*prefix, *text(50 + number, 1)] for number in range(count)]


def pin_blocks(client, tokens, ttl_ms=0):
    """Pin without an entry, as the `Pin` RPC and the clients of 0.8.0 do."""
    chains = ChainOps(client)
    known = KnownKeys(tuple(chains.keys(tokens, None)), BLOCK)
    assert chains.run(lambda driver: driver.pin(known, pinned=True, ttl_ms=ttl_ms))


def before_next_change(monkeypatch, action):
    """Run `action` when a worker has read the entries, and is about to pin or unpin blocks."""
    apply, actions = registry.PinRegistry._apply, [action]

    def interrupted(*arguments):
        while actions:
            actions.pop()()
        return apply(*arguments)

    monkeypatch.setattr(registry.PinRegistry, "_apply", interrupted)


def versions(client):
    """Return two prompts that share 20 of their 22 blocks."""
    return [compute(client, SYSTEM + text(seed, 2)) for seed in (2, 3)]


def test_pin_prefills_only_what_is_missing(pins, client):
    calls = []

    def prefill(tokens):
        calls.append(compute(client, tokens, "salt"))

    for _ in range(2):
        assert pins.pin("a", [*SYSTEM, 7], prefill=prefill, extras="salt") == len(SYSTEM)
    assert calls == [[*SYSTEM, 7]]
    assert pinned(client, SYSTEM, "salt") == 20
    assert pins.names() == {"a": len(SYSTEM)}
    assert (pins.unpin("a"), pins.unpin("a"), pinned(client, SYSTEM, "salt")) == (True, False, 0)


def test_a_pin_continues_after_a_node_has_ended_its_call_for_time(client, monkeypatch):
    """A node's `call_s_max` is shorter than the time for which a long prompt is written."""
    pin, errors = BlockOps.pin, [DeadlineError("deadline exceeded")] * 2

    async def interrupted(*arguments, **options):
        if options["pinned"] and errors:
            raise errors.pop()
        return await pin(*arguments, **options)

    monkeypatch.setattr(BlockOps, "pin", interrupted)
    assert client.pin(compute(client, SYSTEM)) == pinned(client, SYSTEM) == 20
    assert not errors


def test_a_missing_prefix_does_not_replace_a_pinned_one(pins, client, caplog):
    pins.pin("a", compute(client, SYSTEM))
    assert pins.pin("a", SYSTEM + text(2, 1)) == 0
    assert "prefix is not fully stored" in caplog.text
    assert (pins.names(), pinned(client, SYSTEM)) == ({"a": len(SYSTEM)}, 20)


@pytest.mark.slow
def test_concurrent_versions_under_one_name_leave_one_pinned(pins, client):
    prompts = [compute(client, text(seed, 2)) for seed in range(2, 6)]
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(pins.pin, "aaaa", prompts))
    assert sorted(pinned(client, tokens) for tokens in prompts) == [0, 0, 0, 2]
    assert pins.names() == {"a": 2 * BLOCK}


@pytest.mark.slow
def test_a_version_that_is_replaced_just_before_its_last_pin_does_not_stay(
    pins, client, monkeypatch
):
    old, new = (compute(client, text(seed, 2)) for seed in (2, 3))
    other = PinnedPrefixes(pins.store, client)
    pins.pin("a", old)
    before_next_change(monkeypatch, lambda: other.pin("a", new))
    pins.pin("a", old)
    assert (pinned(client, old), pinned(client, new)) == (0, 2)


@pytest.mark.slow
def test_an_entry_that_a_failed_worker_staged_is_released(pins, client):
    pins.pin("a", compute(client, SYSTEM))
    pins.update(lambda old: {"staged/1": msgspec.structs.replace(old["a"], staged_at=1.0)})
    pins.pin("b", compute(client, text(2, 1)))
    assert (pins.names(), pinned(client, SYSTEM)) == ({"b": BLOCK}, 0)


def test_a_client_unpins_only_what_no_other_prompt_needs(client):
    old, new = versions(client)
    assert client.pin(old) == client.pin(new) == client.pin(new) == 22
    assert client.unpin(old) == client.unpin(old) == client.unpin(SYSTEM) + 2 == 22
    assert (pinned(client, old), pinned(client, new)) == (20, 22)
    client.unpin(new)
    assert pinned(client, new) == 0


@pytest.mark.parametrize("is_client_first", [False, True])
def test_a_client_and_a_named_pin_do_not_end_each_other(pins, client, is_client_first):
    compute(client, SYSTEM)
    calls = [lambda: pins.pin("a", SYSTEM), lambda: client.pin(SYSTEM)]
    assert all(call() for call in calls[:: -1 if is_client_first else 1])
    pins.unpin("a")
    assert pinned(client, SYSTEM) == 20
    pins.pin("a", SYSTEM)
    client.unpin(SYSTEM)
    assert pinned(client, SYSTEM) == 20
    pins.unpin("a")
    assert (pinned(client, SYSTEM), pins.entries()) == (0, [])


def test_stores_of_different_names_keep_each_others_blocks(site, pins, client):
    first, second = versions(client)
    with PromptStore(site.endpoints, timeout_s=TIMEOUT_S) as store:
        other = PinnedPrefixes(store, client)
        assert pins.pin("a", first) == other.pin("a", second)
        assert pins.unpin("a")
        assert (pinned(client, first), pinned(client, second)) == (20, 22)
        assert other.unpin("a")
    assert pinned(client, second) == 0


async def test_an_asyncio_client_counts_overlapping_pins(site, client):
    old, new = versions(client)
    async with AsyncClient(**site.options()) as other:
        assert await asyncio.gather(other.pin(old), other.pin(new)) == [22, 22]
        await other.unpin(old)
        assert (pinned(client, old), pinned(client, new)) == (20, 22)
        await other.unpin(new)
    assert pinned(client, new) == 0


def test_only_a_host_namespace_refuses_pins_beside_an_idle_ttl(site):
    client = site.client(policy={"idle_ttl_s": 3600})
    compute(client, SYSTEM)
    if site.locality == "host":
        with pytest.raises(InvalidArgumentError, match="idle TTL"):
            client.pin(SYSTEM)
        assert pinned(client, SYSTEM) == 0
    else:
        assert client.pin(SYSTEM) == 20


def test_a_pin_without_an_entry_outlasts_other_pins_and_can_be_released(pins, client):
    old, new = versions(client)
    pin_blocks(client, old)
    client.pin(new)
    assert sorted(label_of(entry.name)[0] for entry in pins.entries()) == ["adopted", "client"]
    client.unpin(new)
    assert (pinned(client, old), pinned(client, new)) == (22, 20)
    pins.pin("a", SYSTEM[: 5 * BLOCK])
    client.unpin(old)
    assert (pinned(client, old), [entry.name for entry in pins.entries()]) == (5, ["a"])


def test_pinning_a_prompt_again_takes_over_its_pin_without_an_entry(pins, client):
    pin_blocks(client, compute(client, SYSTEM))
    client.pin(SYSTEM)
    client.unpin(SYSTEM)
    assert (pinned(client, SYSTEM), pins.entries()) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize("is_named_first", [False, True])
def test_the_external_blocks_of_an_earlier_release_stay_pinned(pins, client, is_named_first):
    head = compute(client, SYSTEM)[: 5 * BLOCK]
    pin_blocks(client, SYSTEM)
    pins.update(lambda _: {"a": Pin(pins.chains.keys(SYSTEM, None), external=5)})
    if is_named_first:
        pins.unpin("a")
        assert pinned(client, SYSTEM) == 5
        client.unpin(head)
    else:
        client.unpin(head)
        assert pinned(client, SYSTEM) == 20
        pins.unpin("a")
    assert pinned(client, SYSTEM) == 0


def test_an_unpin_corrects_what_it_did_to_a_concurrent_pin(pins, client, monkeypatch):
    old, new = versions(client)
    pins.pin("a", old)
    before_next_change(monkeypatch, lambda: client.pin(new))
    pins.unpin("a")
    assert (pinned(client, old), pinned(client, new)) == (20, 22)


def test_an_unpin_needs_no_room(pins, client, monkeypatch):
    """Neither a larger record, nor a pin: here that of a shorter expiry for the shared blocks."""
    old, new = versions(client)
    pins.pin("old", old)
    pins.pin("new", new, ttl_s=1e4)
    size_bytes = len(msgspec.msgpack.encode(pins.read()))
    driver, write = client.core.operations, tables._write
    set_pins = driver.pin

    def refuse_pins(known, *, pinned, **_):
        if pinned:
            raise OverloadedError("the disk is full")
        return set_pins(known, pinned=False)

    def refuse_growth(store, namespace, record, driver):
        assert len(msgspec.msgpack.encode(record.pins)) <= size_bytes
        return write(store, namespace, record, driver)

    monkeypatch.setattr(driver, "pin", refuse_pins)
    monkeypatch.setattr(tables, "_write", refuse_growth)
    assert pins.unpin("old")
    assert (pinned(client, old), pinned(client, new)) == (20, 22)
    assert pins.unpin("new")
    later = time.time() + 2e4
    monkeypatch.setattr(registry, "time", SimpleNamespace(time=lambda: later))
    assert pins.release_expired() == 1
    assert (pinned(client, new), pins.entries()) == (0, [])


@pytest.mark.slow
def test_a_full_table_drops_the_entries_of_deleted_blocks_and_namespaces(site, store, client):
    store.table("pins", quota_bytes=4_000)  # for two prompts
    other = site.client(namespace=f"{site.namespace}-gone")
    assert PinnedPrefixes(store, other).pin("a", compute(other, SYSTEM))
    own = client.core.pins.of_store(store.name)
    prompts = [compute(client, text(seed, 20)) for seed in (2, 3, 4)]
    deleted, first, second = (ChainOps(client).keys(tokens, None) for tokens in prompts)
    assert client.run(own.pin_prompt(deleted)) == 20
    with pytest.raises(QuotaError):
        client.run(own.pin_prompt(first))
    assert pinned(client, prompts[1]) == 0
    client.delete(prompts[0])
    with_admin(site.endpoints, None, lambda admin: admin.delete(other.namespace))
    assert [client.run(own.pin_prompt(keys)) for keys in (first, second)] == [20, 20]


def test_a_shared_head_stays_pinned_until_its_last_user_is_unpinned(pins, client, other_store):
    first, second = versions(client)
    other = PinnedPrefixes(other_store, other_store.client(client.namespace))
    pins.pin("first", first)
    other.pin("second", second)
    assert other.unpin("first")
    assert (pinned(client, first), pinned(client, second)) == (20, 22)
    assert pins.unpin("second")
    assert pinned(client, second) == 0


def test_a_new_version_replaces_the_old_one(pins, client):
    old, new = versions(client)
    pins.pin("a", old)
    pins.pin("a", new)
    assert (pinned(client, old), pinned(client, new)) == (20, 22)
    pins.unpin("a")
    assert pinned(client, new) == 0


def test_pins_made_through_the_client_are_kept(pins, client):
    first, second = versions(client)
    client.pin(SYSTEM[: 5 * BLOCK])
    pins.pin("first", first)
    pins.pin("second", second)
    pins.unpin("first")
    pins.unpin("second")
    assert pinned(client, second) == 5


@pytest.mark.slow
def test_concurrent_workers_leave_exactly_the_registered_blocks_pinned(pins, client):
    prompts = {f"p{seed}": compute(client, SYSTEM + text(seed, 1)) for seed in range(2, 6)}
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(pins.pin, prompts, prompts.values())) == {21 * BLOCK}
        assert all(pool.map(pins.unpin, prompts))
    assert [pinned(client, tokens) for tokens in prompts.values()] == [0] * 4


@pytest.mark.slow
def test_a_concurrent_pin_is_not_adopted(pins, client, monkeypatch):
    """It exists while the blocks are described, and has ended when the entries are read."""
    compute(client, SYSTEM)
    stat = pins._registry._stat

    async def during_a_pin(keys):
        monkeypatch.setattr(pins._registry, "_stat", stat)
        client.pin(SYSTEM)
        stats = await stat(keys)
        client.unpin(SYSTEM)
        return stats

    monkeypatch.setattr(pins._registry, "_stat", during_a_pin)
    pins.pin("a", SYSTEM)
    assert [entry.name for entry in pins.entries()] == ["a"]


def test_a_failed_cluster_is_a_miss_for_pin_and_an_error_for_unpin(dead_store, client):
    pins = PinnedPrefixes(dead_store, client)
    assert pins.pin("a", SYSTEM) == 0
    with pytest.raises(KvorumError):
        pins.unpin("a")
    with SharedContexts(pins) as contexts:
        assert [contexts.observe(tokens) for tokens in requests(SYSTEM, 11)] == [None] * 11


def test_a_client_needs_an_existing_namespace(store):
    with pytest.raises(NamespaceNotFoundError):
        store.client("absent")


def observe_all(contexts, batch, **options):
    for tokens in batch:
        contexts.observe(tokens, **options)
    contexts.sync()


def test_the_tenth_consecutive_similar_request_pins_the_prefix(pins, client):
    compute(client, SYSTEM)
    with SharedContexts(pins) as contexts:
        observe_all(contexts, [*requests(SYSTEM, 9), text(2, 20), *requests(SYSTEM, 9)])
        assert pinned(client, SYSTEM) == 0
        contexts.observe([*SYSTEM, 1])
        eventually(lambda: pinned(client, SYSTEM) == 20, "the background thread pins it")


@pytest.mark.parametrize(("shared", "expected"), [(34, 0), (35, 32)])
@pytest.mark.slow
def test_the_jaccard_index_must_exceed_the_threshold(pins, client, shared, expected):
    """Requests with 34 shared and 3 own tokens each have an index of exactly 34 / 40 = 0.85."""
    compute(client, SYSTEM)
    with SharedContexts(pins) as contexts:
        observe_all(contexts, [SYSTEM[:shared] + text(50 + n, 1)[:3] for n in range(10)])
    assert pinned(client, SYSTEM) * BLOCK == expected


@pytest.mark.slow
def test_other_workers_assign_requests_to_the_nearest_context(pins, client, other_store):
    legal = SYSTEM[:100] + text(2, 20)
    with (
        SharedContexts(pins) as contexts,
        SharedContexts(PinnedPrefixes(other_store, client)) as other,
    ):
        for pair in zip(requests(SYSTEM, 10), requests(legal, 10), strict=True):
            contexts.observe(pair[0], stream="support")
            contexts.observe(pair[1], stream="legal")
        contexts.sync()
        other.sync()
        exact, shifted = other.observe([*SYSTEM, 5]), other.observe([5, *SYSTEM])
        assert (exact.prefix_tokens, shifted.prefix_tokens) == (len(SYSTEM), 0)
        assert exact.name == shifted.name == contexts.observe(SYSTEM).name
        assert other.observe(legal).name != exact.name
        assert other.observe(SYSTEM, extras="salt") is None
        assert other.observe(text(3, 20)) is None


@pytest.mark.slow
def test_contexts_share_one_quota(pins, client):
    prefixes = [compute(client, x) for x in (SYSTEM, text(2, 20), SYSTEM + text(3, 5))]
    with SharedContexts(pins, ContextSettings(quota_tokens=30 * BLOCK)) as contexts:
        for number, prefix in enumerate(prefixes):
            observe_all(contexts, requests(prefix, 10), stream=str(number))
    assert [pinned(client, prefix) for prefix in prefixes] == [20, 0, 25]


@pytest.mark.slow
def test_idle_contexts_are_released_and_used_ones_are_kept(pins, client, monkeypatch):
    used, idle = compute(client, text(2, 20)), compute(client, SYSTEM)
    pins.pin("template", SYSTEM[: 5 * BLOCK])
    now = [time.time()]
    monkeypatch.setattr("kvorum.client.prompts.contexts.time", SimpleNamespace(time=lambda: now[0]))
    with SharedContexts(pins) as contexts:
        observe_all(contexts, requests(used, 10) + requests(idle, 10))
        for _ in range(3):
            assert pinned(client, idle) == 20
            now[0] += 300
            observe_all(contexts, [used])
        assert (pinned(client, used), pinned(client, idle)) == (20, 5)
        assert contexts.observe(idle) is None


@pytest.mark.parametrize("is_first", [False, True])
def test_a_context_neither_shortens_nor_ends_a_pin_of_the_client(pins, client, is_first):
    head = compute(client, SYSTEM)[: 5 * BLOCK]
    with SharedContexts(pins) as contexts:
        if is_first:
            client.pin(head)
        observe_all(contexts, requests(SYSTEM, 10))
        client.pin(head)
        observe_all(contexts, requests(SYSTEM, 10))  # pins it again
    assert [stat.pin_s for stat in client.stat(head)] == [math.inf] * 5
    (name,) = pins.names()
    pins.unpin(name)
    assert pinned(client, SYSTEM) == 5


@pytest.mark.parametrize("setting", [{"jaccard": 85}, {"idle_s": 0}, {"quota_tokens": "1"}])
def test_invalid_context_settings_are_refused(setting):
    with pytest.raises(InvalidArgumentError, match=next(iter(setting))):
        ContextSettings(**setting)


def test_one_owners_unpin_does_not_end_anothers_pin(pins, client):
    compute(client, SYSTEM)
    for owner in ("support", "sales"):
        assert pins.pin("a", SYSTEM, owner=owner) == len(SYSTEM)
    assert (pins.unpin("a"), pins.unpin("a", owner="sales")) == (False, True)
    assert pinned(client, SYSTEM) == 20
    assert pins.unpin("a", owner="support")
    assert pinned(client, SYSTEM) == 0


def test_a_pin_expires_unless_it_is_renewed(pins, client):
    first, second = versions(client)
    pins.pin("first", first, ttl_s=1e4)
    pins.pin("second", second, ttl_s=1e4)
    assert pins.release_expired() == 0
    pins.pin("second", second)
    pins.pin("first", first, ttl_s=0.001)
    assert eventually(pins.release_expired, "the expiry") == 1
    assert (pinned(client, first), pinned(client, second)) == (20, 22)


@pytest.mark.parametrize("pin", [Client.pin, pin_blocks])
def test_the_expiry_of_a_prefix_does_not_end_a_later_pin(pins, client, pin):
    pins.pin("a", compute(client, SYSTEM), ttl_s=0.001)
    pin(client, SYSTEM)
    assert eventually(pins.release_expired, "the expiry") == 1
    assert (pinned(client, SYSTEM), pins.names()) == (20, {})


@pytest.mark.slow
def test_expired_pins_of_a_namespace_without_workers_are_released(site, pins, client, store):
    pins.pin("a", compute(client, SYSTEM), ttl_s=0.001)
    with site.client(namespace="upgraded") as other:
        upgraded = PinnedPrefixes(store, other)
        upgraded.release_abandoned(1e4)
        assert pins.names() == {"a": len(SYSTEM)}
        upgraded.release_abandoned(0.0)
    assert (pinned(client, SYSTEM), pins.names()) == (0, {})


@pytest.mark.slow
def test_nodes_expire_the_blocks_that_no_longer_pin_needs(pins, client):
    """Nothing calls `release_expired` after the last pin, as if the worker were gone."""
    long = compute(client, SYSTEM + text(2, 3))
    renewed, released = compute(client, text(3, 2)), compute(client, text(4, 2))
    pins.pin("system", SYSTEM)
    pins.pin("released", released)
    assert pins.pin("renewed", renewed, ttl_s=3)
    assert pins.pin("renewed", renewed, ttl_s=3_600)
    assert pins.pin("outlives", released, ttl_s=3)
    assert pins.pin("long", long, ttl_s=3)
    pins.unpin("released")
    eventually(lambda: (pinned(client, long), pinned(client, released)) == (20, 0), "expiry")
    assert pinned(client, renewed) == 2


@pytest.mark.slow
def test_nodes_expire_a_context_whose_workers_are_gone(pins, client):
    compute(client, SYSTEM)
    with SharedContexts(pins, ContextSettings(idle_s=2)) as contexts:
        for tokens in requests(SYSTEM, 10):
            contexts.observe(tokens)
        contexts.sync()
        assert pinned(client, SYSTEM) == 20
    eventually(lambda: not pinned(client, SYSTEM), "expiry")
