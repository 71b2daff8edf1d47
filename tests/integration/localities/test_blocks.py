"""Prefixes, overwrites, counters, leases, TTLs and key extras."""

import time

import pytest

from kvorum.client import KeyExtras, MediaHash, MissReason
from tests.integration.classes.test_counters import run_workload
from tests.integration.client.test_token_api import read
from tests.integration.localities.site import Site
from tests.integration.support.prompts import TIMEOUT_S, Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, generator


def test_changed_token_ends_the_hit_before_its_block(site: Site, seed: int) -> None:
    """Goal: a key names the whole prefix. Method: change one token at many positions.

    The hit ends with the block before the change, and its bytes are right.
    """
    prompt = Prompt.draw(6, seed)
    client = site.client()
    store(client, prompt)
    positions = generator(seed, 1).integers(0, len(prompt.tokens), 12).tolist()
    for position in [0, 15, 16, len(prompt.tokens) - 1, *positions]:
        tokens = list(prompt.tokens)
        tokens[position] ^= 1
        fetched = load(client, tokens)
        assert fetched.tokens == position // 16 * 16
        assert fetched.tokens == 0 or same_kv(fetched, prompt)


def test_an_overwrite_reaches_every_replica(site: Site, seed: int) -> None:
    """Goal: no replica keeps the old group forever. Method: overwrite, then read every zone."""
    policy = {"replicas": 3}
    client = site.client(policy=policy)
    old = Prompt.draw(3, seed)
    new = old.other_kv(seed, 1)
    store(client, old)
    assert client.store(new.tokens, new.kv, deadline_s=TIMEOUT_S).already_stored == 3
    assert same_kv(load(client, old.tokens), old)
    assert store(client, new, overwrite=True).stored == 3
    for zone in "abc":
        reader = site.client(zone=zone, create=False)
        eventually(
            lambda: same_kv(load(reader, new.tokens), new),  # noqa: B023  # used at once
            f"zone {zone} serves the new value",
        )


def test_client_counters_add_up_on_three_zones(site: Site, seed: int) -> None:
    """Goal: the client's numbers add up whatever nodes, hedges and retries did.

    Method: a random workload on three zones; lookups and fetches balance to the unit.
    """
    client = site.client()
    lookups, asked, found = run_workload(client, seed)
    stats = client.stats
    assert (stats.lookups, stats.lookup_blocks, stats.found_blocks) == (lookups, asked, found)
    assert stats.lookups == stats.hits + sum(stats.misses.values())
    assert stats.lookup_blocks == stats.found_blocks + sum(stats.missing_blocks.values())
    assert stats.fetch_blocks == stats.fetched_blocks + sum(stats.unfetched_blocks.values())
    assert set(stats.missing_blocks) <= {reason.name for reason in MissReason}


def test_a_lease_does_not_outlast_the_namespaces_ttl(site: Site, seed: int) -> None:
    """Goal: the TTL overrides a lease, and the fetch reports EXPIRED."""
    client = site.client(policy={"ttl_s": 0.5})
    prompt = Prompt.draw(8, seed)
    store(client, prompt)
    hit = client.lookup(prompt.tokens, budget_s=TIMEOUT_S, lease_s=60)
    assert hit.lease_until is None or hit.lease_until <= time.monotonic() + 0.5
    gone = eventually(
        lambda: client.fetch(hit, deadline_s=TIMEOUT_S),
        "the blocks expire",
        holds=lambda fetched: not fetched,
    )
    assert (gone.reason, gone.blocks) == (MissReason.EXPIRED, [])
    late = client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
    assert (late.tokens, late.reason) == (0, MissReason.EXPIRED)


def test_lease_is_reported_by_stat_and_bounded(site: Site, seed: int) -> None:
    """Goal: a lease is observable. Method: stat the blocks under a lease of 30 s."""
    client = site.client()
    prompt = Prompt.draw(8, seed)
    store(client, prompt)
    hit = client.lookup(prompt.tokens, lease_s=30)
    assert hit.lease_until is not None
    assert hit.lease_until - time.monotonic() <= 30
    assert all(0 < stat.lease_s <= 30 for stat in client.stat(prompt.tokens))


@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_every_method_uses_the_extras(site, transport):
    tokens = range(32)
    cat, dog = (KeyExtras(media=[MediaHash(20, 4, name)]) for name in ("cat", "dog"))
    with site.client(OPAQUE, settings={"transport": transport}) as client:
        client.store(tokens, [b"a", b"b"], extras="one")
        assert client.pin(tokens) == 0
        assert client.pin(tokens, extras="one") == client.unpin(tokens, extras="one") == 2
        client.store(tokens, [b"c", b"d"], extras=cat)
        found = [read(client, tokens, extras) for extras in ("one", "two", cat, dog, None)]
        assert found == [b"ab", b"", b"cd", b"c", b"c"]
        assert client.delete(tokens, extras="one") == 2
        assert (read(client, tokens, "one"), read(client, tokens, cat)) == (b"", b"cd")
