"""Goal: filters avoid requests for certain misses, and are never staler than configured.

Method: three zones of real nodes, over gRPC alone and over the bulk plane. One client has filters
and another stores. The first must see every block within its configured age, see its own at once,
and send a request whenever its filters cannot decide.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterator

import pytest

from kvorum.client import Client, MissReason
from kvorum.core.structures.bloom import Bloom
from tests.integration.localities.site import Site
from tests.integration.support.prompts import Prompt
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

AGE_S = 4.0


def open_client(site: Site, transport: str, age_s: float) -> Client:
    return site.client(settings={"transport": transport, "filter_age_s": age_s})


def is_filtered(client: Client, prompt: Prompt) -> bool:
    """Look up a prompt that was never stored; return whether the filters answered."""
    before = client.stats.filtered_lookups
    hit = client.lookup(prompt.tokens)
    assert not hit
    assert hit.reason is MissReason.NEVER_STORED
    return client.stats.filtered_lookups > before


def numbers() -> Iterator[int]:
    """Numbers for prompts that have not been used yet."""
    return iter(range(time.monotonic_ns() % 10**9, 10**10))


def fresh(client: Client, number: Iterator[int]) -> None:
    """Wait until a client has filters that it may use."""
    eventually(lambda: is_filtered(client, Prompt.draw(2, 1, next(number))), "filters")


@pytest.mark.parametrize("transport", ["grpc", "auto"])
def test_filtered_miss_sends_no_request_and_new_blocks_become_visible(
    site: Site, transport: str
) -> None:
    number = numbers()
    with open_client(site, transport, AGE_S) as reader, open_client(site, transport, 0) as writer:
        assert not is_filtered(reader, Prompt.draw(2, 1, next(number)))  # it has no filter yet
        fresh(reader, number)
        own, others = Prompt.draw(2, 2, next(number)), Prompt.draw(2, 3, next(number))
        assert reader.store(own.tokens, own.kv)
        assert reader.lookup(own.tokens).tokens == len(own.tokens)
        assert writer.store(others.tokens, others.kv)
        seen = eventually(lambda: reader.lookup(others.tokens), "the other client's blocks")
        assert seen.tokens == len(others.tokens)
        assert writer.stats.filtered_lookups == writer.stats.filters == 0
        stats = reader.stats
        assert stats.filtered_lookups
        assert stats.filter_bytes > 0 == stats.filter_failures
        assert stats.lookups == stats.hits + stats.misses.total()


def test_false_positive_rate_is_below_one_in_a_thousand(site: Site) -> None:
    number = numbers()
    with open_client(site, "auto", AGE_S) as client:
        for _ in range(8):
            prompt = Prompt.draw(8, 4, next(number))
            assert client.store(prompt.tokens, prompt.kv)
        fresh(client, number)
        held = client.core.operations.filters._filters  # what the client knows
        blooms: list[Bloom] = [one.bloom for one in held.values()]
        assert blooms
        absent = [hashlib.sha3_512(str(number).encode()).digest() for number in range(20_000)]
        for bloom in blooms:
            assert sum(key in bloom for key in absent) < 20
