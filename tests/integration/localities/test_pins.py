"""Named pins and shared contexts overlap without unpinning each other's blocks."""

import math
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest

from kvorum.client.prompts import ContextSettings, PinnedPrefixes, SharedContexts
from kvorum.core.errors import InvalidArgumentError, KvorumError, NamespaceNotFoundError
from tests.integration.localities.blocks import BLOCK, compute, pinned, text
from tests.integration.support.settling import eventually

SYSTEM = text(1, 20)


def requests(prefix, count):
    return [[*prefix, *text(50 + number, 1)] for number in range(count)]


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


def test_a_missing_prefix_does_not_replace_a_pinned_one(pins, client, caplog):
    pins.pin("a", compute(client, SYSTEM))
    assert pins.pin("a", SYSTEM + text(2, 1)) == 0
    assert "prefix is not fully stored" in caplog.text
    assert (pins.names(), pinned(client, SYSTEM)) == ({"a": len(SYSTEM)}, 20)


@pytest.mark.slow
def test_concurrent_versions_under_one_name_leave_one_pinned(pins, client):
    versions = [compute(client, text(seed, 2)) for seed in range(2, 6)]
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(pins.pin, "aaaa", versions))
    assert sorted(pinned(client, tokens) for tokens in versions) == [0, 0, 0, 2]
    assert pins.names() == {"a": 2 * BLOCK}


@pytest.mark.slow
def test_a_version_that_is_replaced_just_before_its_last_pin_does_not_stay(pins, client):
    old, new = (compute(client, text(seed, 2)) for seed in (2, 3))
    other, reconcile = PinnedPrefixes(pins.store, client), pins.reconcile

    def replace_first(keys, registry, released=None, first_block=0):
        if released is None or not released.staged_at:
            other.pin("a", new)
        reconcile(keys, registry, released, first_block)

    pins.reconcile = replace_first
    pins.pin("a", old)
    assert (pinned(client, old), pinned(client, new)) == (0, 2)


@pytest.mark.slow
def test_an_entry_that_a_failed_worker_staged_is_released(pins, client):
    pins.pin("a", compute(client, SYSTEM))
    pins.update(lambda old: {"staged/1": msgspec.structs.replace(old["a"], staged_at=1.0)})
    pins.pin("b", compute(client, text(2, 1)))
    assert (pins.names(), pinned(client, SYSTEM)) == ({"b": BLOCK}, 0)


def test_a_removed_external_pin_does_not_return(pins, client):
    client.pin(compute(client, SYSTEM))
    pins.pin("a", SYSTEM)
    client.unpin(SYSTEM)
    pins.unpin("a")
    assert pinned(client, SYSTEM) == 0


def test_a_shared_head_stays_pinned_until_its_last_user_is_unpinned(pins, client, other_store):
    first, second = (compute(client, SYSTEM + text(seed, 2)) for seed in (2, 3))
    other = PinnedPrefixes(other_store, other_store.client(client.namespace))
    pins.pin("first", first)
    other.pin("second", second)
    assert other.unpin("first")
    assert (pinned(client, first), pinned(client, second)) == (20, 22)
    assert pins.unpin("second")
    assert pinned(client, second) == 0


def test_a_new_version_replaces_the_old_one(pins, client):
    old, new = (compute(client, SYSTEM + text(seed, 2)) for seed in (2, 3))
    pins.pin("a", old)
    pins.pin("a", new)
    assert (pinned(client, old), pinned(client, new)) == (20, 22)
    pins.unpin("a")
    assert pinned(client, new) == 0


def test_pins_made_through_the_client_are_kept(pins, client):
    first, second = (compute(client, SYSTEM + text(seed, 2)) for seed in (2, 3))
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
def test_a_concurrent_pin_is_not_mistaken_for_an_external_one(pins, client, store, monkeypatch):
    other, stat = PinnedPrefixes(store, client), pins.chains.stat
    compute(client, SYSTEM)
    monkeypatch.setattr(pins.chains, "stat", lambda keys: other.pin("b", SYSTEM) and stat(keys))
    assert pins.external_blocks(pins.chains.keys(SYSTEM, None)) == 0
    assert pinned(client, SYSTEM) == 20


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
    first, second = (compute(client, SYSTEM + text(seed, 2)) for seed in (2, 3))
    pins.pin("first", first, ttl_s=1e4)
    pins.pin("second", second, ttl_s=1e4)
    assert pins.release_expired() == 0
    pins.pin("second", second)
    pins.pin("first", first, ttl_s=0.001)
    assert eventually(pins.release_expired, "the expiry") == 1
    assert (pinned(client, first), pinned(client, second)) == (20, 22)


def test_the_expiry_of_a_prefix_does_not_end_a_later_pin_of_the_client(pins, client):
    pins.pin("a", compute(client, SYSTEM), ttl_s=0.001)
    client.pin(SYSTEM)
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
