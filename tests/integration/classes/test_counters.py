"""Counters: hit rates can be trusted, because hits and misses add up to the unit."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import Client
from kvorum.v1.zone_traffic import restored_bytes
from tests.integration.classes.conftest import Connect
from tests.integration.support.prompts import NO_HEDGING, TIMEOUT_S, Prompt, store
from tests.integration.support.values import OPAQUE, draw_bytes, generator, with_field
from tests.integration.support.wire import Block, Wire

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

STEPS = 120
PROMPTS = 12
BLOCKS = 5


def run_workload(client: Client, seed: int) -> tuple[int, int, int]:
    """Store, look up, fetch and delete at random; return lookups, blocks requested and found."""
    draw = generator(seed)
    prompts = [Prompt.draw(BLOCKS, seed, i) for i in range(PROMPTS)]
    lookups = asked = found = 0
    for _ in range(STEPS):
        prompt = prompts[draw.integers(PROMPTS)]
        match draw.choice(["store", "lookup", "lookup", "fetch", "delete"]):
            case "store":
                store(client, prompt)
            case "delete":
                client.delete(prompt.tokens)
            case kind:
                tokens = prompt.tokens[: int(draw.integers(1, len(prompt.tokens) + 1))]
                hit = client.lookup(tokens, budget_s=TIMEOUT_S)
                lookups, asked = lookups + 1, asked + len(tokens) // 16
                found += len(hit.blocks)
                if kind == "fetch":
                    client.fetch(hit, deadline_s=TIMEOUT_S)
    return lookups, asked, found


def test_node_hits_and_misses_add_up_to_its_lookups(
    single: LocalCluster, connect: Connect, wire: Wire, name: str, seed: int
) -> None:
    """Goal: hits + misses = blocks looked up, to the unit, on the node, its namespace, the client.

    Method: a random workload through one client on one node; compare the three sets of counters
    with the tally.
    """
    client = connect(single.endpoints, name)
    client.connect()
    before = wire.status()
    lookups, asked, found = run_workload(client, seed)
    client.status()  # sends its tally first
    after = wire.status()

    hits = after.lookup_hits - before.lookup_hits
    misses = after.lookup_misses - before.lookup_misses
    assert (hits + misses, hits) == (asked, found)
    [own] = [one for one in after.namespaces if one.name == name]
    assert (own.lookup_hits, own.lookup_misses) == (hits, misses)
    stats = client.stats
    assert stats.lookups == lookups == stats.hits + sum(stats.misses.values())
    assert stats.lookup_blocks == asked
    assert stats.found_blocks == found
    assert stats.found_blocks + sum(stats.missing_blocks.values()) == asked


def test_a_miss_at_two_replicas_and_a_shared_memory_read_count_once(
    cluster: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Method: a prompt misses, and is then found three times, fetched once and viewed once."""
    client = connect(cluster.endpoints, name, settings=replace(NO_HEDGING, hedge_max_s=5.0))
    client.connect()
    prompt = Prompt.draw(BLOCKS, seed)

    def totals() -> Counter[str]:
        return sum((Counter(node.counters) for node in client.status()), Counter())

    before = totals()
    client.lookup(prompt.tokens, budget_s=TIMEOUT_S)
    store(client, prompt)
    hits = [client.lookup(prompt.tokens, budget_s=TIMEOUT_S, lease_s=60) for _ in range(3)]
    client.fetch(hits[0])
    with client.view(hits[1]):
        grown = totals() - before
    assert (grown["lookup_hits"], grown["lookup_misses"]) == (3 * BLOCKS, BLOCKS)
    assert restored_bytes(grown) == grown["located_bytes"] == 2 * prompt.kv.nbytes


def test_misses_are_counted_by_reason(wire: Wire, name: str, seed: int) -> None:
    """Goal: every miss has one reason, and the reasons add up.

    Method: cause misses of three reasons by lookup and by get; compare the growth of each.
    """
    scope = wire.create(name, OPAQUE)
    blocks = [Block(draw_bytes(64, seed, i), draw_bytes(1000, seed, i)) for i in range(3)]
    wire.put(scope, blocks[:2])
    wire.delete(scope, blocks[:1])
    before = wire.status()
    for block in blocks:
        wire.lookup(scope, [block.key])
    wire.get_blocks(scope, blocks)
    wire.lookup(scope.under(with_field("adapter", "lora@1")), [blocks[1].key])
    after = wire.status()

    grown = {
        reason: count - before.misses.get(reason, 0)
        for reason, count in after.misses.items()
        if count != before.misses.get(reason, 0)
    }
    assert grown == {"NEVER_STORED": 2, "INVALIDATED": 2, "FINGERPRINT": 1}
    assert after.lookup_hits - before.lookup_hits == 1
    assert after.lookup_misses - before.lookup_misses == 3
