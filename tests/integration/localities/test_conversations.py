"""The conversation index lists, prefetches and deletes without harming shared prefixes."""

import random
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import MissReason
from kvorum.client.prompts import (
    ConversationIndex,
    PinnedPrefixes,
    PromptStore,
    SharedContexts,
    delete_salt,
)
from kvorum.core.errors import InvalidArgumentError, KvorumError, QuotaError
from tests.integration.localities.blocks import BLOCK, compute, open_client, present, text
from tests.integration.support.settling import eventually
from tests.integration.support.usage import billed, flush
from tests.integration.support.values import OPAQUE

pytestmark = pytest.mark.slow

SYSTEM = text(1, 4)


@pytest.fixture
def index(pins):
    return ConversationIndex(pins)


def chat(index, client, user, conversation, tokens, **options):
    compute(client, tokens, options.get("extras"))
    assert index.record(user, conversation, tokens, **options)
    return tokens


def entries(store):
    return store.table("conversations", quota_bytes=1).list()


def test_other_workers_list_and_prefetch_the_latest_turn(index, client, store, other_store):
    chat(index, client, "ann", "trip", SYSTEM + text(2, 1))
    chat(index, client, "ann", "税/../=1", SYSTEM + text(3, 1))
    latest = chat(index, client, "ann", "trip", SYSTEM + text(2, 3))
    chat(index, client, "ann/trip", "x", SYSTEM)
    other = ConversationIndex(PinnedPrefixes(other_store, client))
    listed = [(one.id, one.tokens) for one in other.conversations("ann")]
    assert listed == [("trip", 7 * BLOCK), ("税/../=1", 5 * BLOCK)]
    assert len(entries(store)) == 2 * 3  # a later turn replaces the earlier one
    hit = other.prefetch("ann", "trip")
    assert hit.lease_until is not None
    assert client.fetch(hit).tokens == len(latest)
    assert other.prefetch("ann", "absent").reason is MissReason.NEVER_STORED


def test_a_prefetch_is_not_billed(site, cluster, store):
    with site.client(OPAQUE, namespace=store.name) as client:
        assert not client.store(SYSTEM, [b"kv"] * 4).refused
        index = ConversationIndex(PinnedPrefixes(store, client))
        index.record("ann", "1", SYSTEM)
        hit = eventually(lambda: index.prefetch("ann", "1"), "a hit")
        flush(client)
        assert billed(cluster, store.name)[:2] == (0, 0)
        client.fetch(hit)
        flush(client)
        assert billed(cluster, store.name)[:2] == (1, len(SYSTEM))


@pytest.mark.parametrize("tier", ["eventual", "strong"])
def test_deleting_a_user_keeps_what_another_one_shares(site, store, tier):
    with site.client(policy={"tier": tier}) as client:
        index = ConversationIndex(PinnedPrefixes(store, client))
        first = chat(index, client, "ann", "1", SYSTEM + text(2, 140))  # spans two segments
        edited = chat(index, client, "ann", "1", SYSTEM + text(2, 1) + text(3, 2))
        salted = chat(index, client, "ann", "2", SYSTEM, extras="salt")
        kept = chat(index, client, "bob", "1", SYSTEM + text(4, 2))
        assert index.delete_user("ann") > 0
        assert [present(client, tokens) for tokens in (first, edited, kept)] == [4, 4, 6]
        assert present(client, salted, "salt") == 0
        assert index.conversations("ann") == []
        assert len(entries(store)) == 2
        assert index.delete_user("ann") == 0


def test_deleting_a_conversation_keeps_the_users_other_ones(index, client):
    first = chat(index, client, "ann", "1", SYSTEM + text(2, 3))
    second = chat(index, client, "ann", "2", SYSTEM + text(2, 1) + text(3, 1))
    index.delete_conversation("ann", "1")
    assert (present(client, first), present(client, second)) == (5, 6)


@pytest.mark.parametrize("protection", ["named pin", "client pin", "shared_tokens", "none"])
def test_a_system_prompt_with_one_user_is_kept_if_it_is_declared(index, pins, client, protection):
    shared_tokens = len(SYSTEM) * (protection == "shared_tokens")
    tokens = chat(index, client, "ann", "1", SYSTEM + text(2, 3), shared_tokens=shared_tokens)
    if protection == "named pin":
        pins.pin("system", SYSTEM)
    elif protection == "client pin":
        client.pin(SYSTEM)
    index.delete_user("ann")
    assert present(client, tokens) == (0 if protection == "none" else 4)


def test_a_context_made_of_one_users_turns_does_not_protect_them(index, pins, client):
    tokens = chat(index, client, "ann", "1", text(2, 20))
    with SharedContexts(pins) as contexts:
        for _ in range(10):
            contexts.observe(tokens)
        contexts.sync()
    assert all(stat.pinned for stat in client.stat(tokens))
    index.delete_user("ann")
    assert (present(client, tokens), pins.names()) == (0, {})


def test_an_expired_conversation_is_not_listed_but_still_erased(pins, client):
    index = ConversationIndex(pins, ttl_s=0.001)
    tokens = chat(index, client, "ann", "1", SYSTEM + text(2, 3))
    eventually(lambda: not index.conversations("ann"))
    index.delete_user("ann")
    assert present(client, tokens) == 0


def test_a_salt_erases_what_was_recorded_also_after_its_user(index, client, store):
    salt, shared = store.name, {"shared_tokens": len(SYSTEM)}
    first = chat(index, client, "ann", "1", SYSTEM + text(2, 3), extras=salt, **shared)
    second = chat(index, client, "bob", "1", text(3, 2), extras=salt)
    index.delete_user("ann")
    assert present(client, first, salt) == 4
    delete_salt(store, salt)
    assert (present(client, first, salt), present(client, second, salt)) == (0, 0)


def test_a_full_table_drops_only_expired_branches_without_cached_blocks(pins, client, monkeypatch):
    index = ConversationIndex(pins, ttl_s=0.001)
    cached = chat(index, client, "ann", "1", SYSTEM + text(2, 3))
    assert index.record("bob", "1", SYSTEM + text(3, 3))
    put, refusals = index._table.put, [QuotaError("the table is full")]

    def refuse_once(*arguments, **options):
        if refusals:
            raise refusals.pop()
        return put(*arguments, **options)

    monkeypatch.setattr(index._table, "put", refuse_once)
    assert index.record("cy", "1", text(4, 1))
    assert len(entries(pins.store)) == 2 * 2
    assert index.delete_user("ann") == len(cached) // BLOCK


def test_concurrent_deletions_leave_nothing(index, client, store):
    users = ["ann", "bob", "cy"]
    for user in users:
        chat(index, client, user, "1", SYSTEM)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(index.delete_user, users))
    assert (present(client, SYSTEM), entries(store)) == (0, [])


@pytest.mark.slow
def test_deletion_keeps_exactly_the_longest_prefix_in_use(index, client):
    rng, document = random.Random(0), text(1, 150)
    shared = {f"u{n}": rng.randrange(150) for n in range(12)}
    prompts = {
        user: chat(index, client, user, "1", document[: blocks * BLOCK] + text(n + 2, 2))
        for n, (user, blocks) in enumerate(shared.items())
    }
    for user, tokens in prompts.items():
        index.delete_user(user)
        own = shared.pop(user)
        assert present(client, tokens) == min(own, max(shared.values(), default=0))


def test_a_failed_cluster_is_a_miss_except_for_deletions(dead_store, client):
    index = ConversationIndex(PinnedPrefixes(dead_store, client))
    assert not index.record("ann", "1", SYSTEM)
    assert index.conversations("ann") == []
    assert index.prefetch("ann", "1").reason is MissReason.NODE_DOWN
    with pytest.raises(KvorumError):
        index.delete_user("ann")


def test_an_integer_id_equals_its_text(index):
    assert index.record(7, 1, SYSTEM)
    assert [one.id for one in index.conversations("7")] == ["1"]


@pytest.mark.parametrize("ids", [("", "1"), ("ann", ""), (None, "1"), ("ann", "x" * 257)])
def test_invalid_ids_are_refused(index, ids):
    with pytest.raises(InvalidArgumentError):
        index.record(*ids, SYSTEM)


@pytest.mark.slow
def test_prefetch_promotes_blocks_from_the_cold_tier(tmp_path):
    flags = {"cold-dir": str(tmp_path), "cold-max": "256MiB", "eviction": "radix-lru"}
    with (
        LocalCluster(LocalSettings(zones=1, memory_bytes=8 << 20, node_flags=flags)) as cluster,
        open_client(cluster) as client,
        PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):

        def count(name):
            return client.status()[0].counters[name]

        index = ConversationIndex(PinnedPrefixes(store, client))
        kv = np.ones((2, 2, 4, 128 * BLOCK, 8), np.float16)
        for seed in range(1, 25):
            client.store(text(seed, 128), kv)
            if seed > 9:
                eventually(lambda n=seed: count("cold_records") >= (n - 9) * 128, "demotion")
        assert index.record("ann", "1", text(1, 128))
        assert count("cold_promotion_promoted_blocks") == 0
        assert index.prefetch("ann", "1").tokens == 128 * BLOCK
        eventually(lambda: count("cold_promotion_promoted_blocks") == 128, "promotion")
