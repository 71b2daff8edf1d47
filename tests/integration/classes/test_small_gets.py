"""Small gets: no TCP timer delays a response."""

from __future__ import annotations

import itertools
import statistics
import timeit
from collections.abc import Callable

import pytest

from kvorum.cli import LocalCluster
from kvorum.v1 import cache_pb2
from tests.integration.classes.conftest import Connect
from tests.integration.support.prompts import Prompt, load, same_kv, store
from tests.integration.support.settling import eventually
from tests.integration.support.values import OPAQUE, draw_bytes
from tests.integration.support.wire import Block, Wire

pytestmark = pytest.mark.slow

GETS = 100
STALL_S = 0.038
"""What Nagle's algorithm and delayed acknowledgements cost together: 40 ms, every time."""


def wait_until_fast(step: Callable[[], None], requests: int) -> None:
    """Repeat a step of `requests` requests until most of a batch runs without the stall.

    Load on the machine only delays such a batch; with the stall there is never one.
    """
    eventually(
        lambda: statistics.median(timeit.repeat(step, number=1, repeat=GETS // requests)),
        "a batch of requests without the stall",
        holds=lambda seconds: seconds < requests * STALL_S,
        deadline_s=90.0,
    )


def test_small_gets_do_not_stall(wire: Wire, name: str, seed: int) -> None:
    """Goal: no 40 ms stall in gets of 4 KiB."""
    scope = wire.create(name, OPAQUE)
    block = Block(draw_bytes(64, seed), draw_bytes(4096, seed))
    assert [r.outcome for r in wire.put(scope, [block])] == [cache_pb2.PUT_OUTCOME_STORED]

    def get() -> None:
        [got] = wire.get_blocks(scope, [block])
        assert bytes(got.data) == block.payload

    wait_until_fast(get, requests=1)


def test_small_stores_and_fetches_do_not_stall(
    single: LocalCluster, connect: Connect, name: str, seed: int
) -> None:
    """Goal: the same through the client: a store, a lookup and a fetch of one block each."""
    client = connect(single.endpoints, name)
    client.connect()
    numbers = itertools.count()

    def store_and_load() -> None:
        prompt = Prompt.draw(1, seed, next(numbers))
        store(client, prompt)
        assert same_kv(load(client, prompt.tokens), prompt)

    wait_until_fast(store_and_load, requests=3)
