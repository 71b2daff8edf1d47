"""Tensor-parallel ranks: a block is complete for every rank, or missing for every rank."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pytest

from kvorum.client import Client, Fingerprint, Hit
from kvorum.core.layout import BlockLayout
from tests.integration.localities.site import Site
from tests.integration.support.prompts import TIMEOUT_S
from tests.integration.support.values import (
    TENSORS,
    draw_tokens,
    generator,
)

BLOCKS = 3
ranks = pytest.mark.parametrize("size", [2, 4])


def fingerprint(size: int) -> Fingerprint:
    """Return the fingerprint of a model on so many tensor-parallel ranks."""
    return replace(TENSORS, tp_size=size)


def part_kv(size: int, *seeds: int) -> npt.NDArray[np.generic]:
    """Return one rank's KV of three blocks."""
    shape = BlockLayout.of(fingerprint(size)).sequence_shape(BLOCKS)
    return generator(*seeds).integers(0, 1 << 16, shape, dtype=np.uint16).view(np.float16)


def engine(site: Site, size: int, writer: str) -> list[Client]:
    """Return one client for each rank of an engine."""
    return [site.client(fingerprint(size), part=part, writer=writer) for part in range(size)]


def lookups(clients: list[Client], tokens: list[int]) -> list[Hit]:
    """Return what each rank finds."""
    return [client.lookup(tokens, budget_s=TIMEOUT_S) for client in clients]


@ranks
def test_a_block_is_visible_only_with_all_its_parts(site: Site, seed: int, size: int) -> None:
    """Goal: until the last rank has stored, every rank misses; then every rank reads its part.

    Method: the ranks of one engine store one after the other; all look up after each step.
    """
    clients = engine(site, size, "engine-1")
    tokens = draw_tokens(BLOCKS * 16, seed)
    for part, client in enumerate(clients):
        assert [hit.tokens for hit in lookups(clients, tokens)] == [0] * size
        result = client.store(tokens, part_kv(size, seed, part), deadline_s=TIMEOUT_S)
        last = part == size - 1
        assert (result.staged, result.stored) == ((0, BLOCKS) if last else (BLOCKS, 0))

    hits = lookups(clients, tokens)
    assert [hit.tokens for hit in hits] == [len(tokens)] * size
    assert len({tuple(block.group for block in hit.blocks) for hit in hits}) == 1
    for part, (client, hit) in enumerate(zip(clients, hits, strict=True)):
        fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
        assert fetched.kv is not None
        assert fetched.kv.tobytes() == part_kv(size, seed, part).tobytes()


@ranks
def test_ranks_in_different_zones_complete_one_block(site: Site, seed: int, size: int) -> None:
    """Goal: an engine whose ranks are spread over zones fills the cache too.

    Method: each rank stores from another zone, or from none; all parts of a block must come to one
    node, or it would never be whole. Then each rank reads from its own zone.
    """
    zones = ["a", "b", None, "c"][:size]
    clients = [
        site.client(
            fingerprint(size),
            part=part,
            writer="engine-1",
            zone=zone,
            settings={"hedge_budget": 0.0, "hedge_burst": 0},
        )
        for part, zone in enumerate(zones)
    ]
    for number in range(6):
        tokens = draw_tokens(BLOCKS * 16, seed, number)
        for part, client in enumerate(clients):
            client.store(tokens, part_kv(size, seed, number, part), deadline_s=TIMEOUT_S)
        for part, client in enumerate(clients):
            [hit] = lookups([client], tokens)
            fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
            assert fetched.kv is not None
            assert fetched.kv.tobytes() == part_kv(size, seed, number, part).tobytes()


@ranks
def test_parts_of_two_engines_never_mix(site: Site, seed: int, size: int) -> None:
    """Goal: a block is one engine's as a whole. Method: two engines store alternately.

    Of both engines all ranks but one store: nothing is visible, although between them every part
    was stored. Then the first completes its group, and every rank reads the first engine's bytes.
    """
    first = engine(site, size, "engine-1")
    second = engine(site, size, "engine-2")
    tokens = draw_tokens(BLOCKS * 16, seed)
    for part in range(size - 1):
        first[part].store(tokens, part_kv(size, seed, 1, part), deadline_s=TIMEOUT_S)
    for part in range(1, size):
        second[part].store(tokens, part_kv(size, seed, 2, part), deadline_s=TIMEOUT_S)
    assert [hit.tokens for hit in lookups(first + second, tokens)] == [0] * (2 * size)

    last = first[-1].store(tokens, part_kv(size, seed, 1, size - 1), deadline_s=TIMEOUT_S)
    assert last.stored == BLOCKS
    for clients in (first, second):
        for part, client in enumerate(clients):
            [hit] = lookups([client], tokens)
            fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
            assert fetched.kv is not None
            assert fetched.kv.tobytes() == part_kv(size, seed, 1, part).tobytes()
    late = second[0].store(tokens, part_kv(size, seed, 2, 0), deadline_s=TIMEOUT_S)
    assert late.already_stored == BLOCKS


@ranks
def test_ranks_that_share_a_hit_read_one_group(site: Site, seed: int, size: int) -> None:
    """Goal: an overwrite between two ranks' reads cannot give them parts of two groups.

    Method: one hit for all ranks; after rank 0 has read, an engine overwrites the blocks; the
    other ranks get their part of the old group, or a miss, and never the new bytes.
    """
    clients = engine(site, size, "engine-1")
    tokens = draw_tokens(BLOCKS * 16, seed)

    for part, client in enumerate(clients):
        client.store(tokens, part_kv(size, seed, 1, part), deadline_s=TIMEOUT_S)
    hit = clients[0].lookup(tokens, budget_s=TIMEOUT_S)
    assert clients[0].fetch(hit, deadline_s=TIMEOUT_S).tokens == len(tokens)
    for part, client in enumerate(clients):
        client.store(tokens, part_kv(size, seed, 2, part), overwrite=True, deadline_s=TIMEOUT_S)
    for part, client in enumerate(clients[1:], start=1):
        fetched = client.fetch(hit, deadline_s=TIMEOUT_S)
        old = part_kv(size, seed, 1, part)[:, :, :, : fetched.tokens]
        assert fetched.kv is not None
        assert fetched.kv.tobytes() == old.tobytes()
        assert fetched.reason is not None or fetched.tokens == len(tokens)
