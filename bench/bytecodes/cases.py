"""Subprocess of `bench.bytecodes`: runs the named cases and prints each operation's counts as JSON.

It also runs with the Kvorum of `--baseline`, so it uses only what version 0.3.0 has.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from bench.bytecodes.meter import Counts, Meter, cheapest, scaled, without_idle
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import (
    AsyncNamedValues,
    Client,
    ClientSettings,
    Fingerprint,
    Hit,
    NamespacePolicy,
)
from kvorum.client.buffers.tensors import Array
from kvorum.core.layout import BlockLayout
from kvorum.tools.bench.clients.kvorum import BLOCK_TOKENS, FINGERPRINT, Chain, wait_for_copies
from kvorum.tools.bench.cluster import MODELS

Rows = Iterator[tuple[str, Counts]]

_KIB: Final = 1 << 10
_MIB: Final = 1 << 20
_CALL_S: Final = 60.0
_HEDGE_S: Final = 10.0
"""Counting slows the nodes down, which must not cause hedges."""
_SETTINGS: Final = ClientSettings(
    transport="tcp",
    poll_s=0.0,
    bulk_channels_per_node=2,  # no stripes, whose number depends on timing
    hedge_min_s=_HEDGE_S,
    hedge_max_s=_HEDGE_S,
    hedge_lookup_s=_HEDGE_S,
    hedge_fetch_s=_HEDGE_S,
    stall_s=_HEDGE_S,
    call_deadline_s=_CALL_S,
)
_SETTLE_S: Final = 0.03
_REPEATS: Final = 10
_CONCURRENT: Final = 16
_RANDOM: Final = np.random.default_rng(0)


@contextmanager
def _running(
    fingerprint: Fingerprint, policy: NamespacePolicy, zones: int, shards: int = 1
) -> Iterator[tuple[Client, Meter]]:
    settings = LocalSettings(
        zones=zones,
        shards=shards,
        memory_bytes=64 * _MIB if zones > 2 else 320 * _MIB,
        drain_s=0.0,
        start_s=300.0,
        node_flags={"poll-s": "0", "http-listen": "off"},
    )
    with (
        LocalCluster(settings) as cluster,
        Client(
            cluster.endpoints,
            namespace="bytecodes",
            fingerprint=fingerprint,
            zone=cluster.members[0].zone,
            policy=policy,
            settings=_SETTINGS,
        ) as client,
    ):
        client.connect(_CALL_S)
        yield client, Meter(cluster)


def _prompts(count: int, tokens: int) -> list[Chain]:
    return list(_RANDOM.integers(1 << 31, size=(count, tokens), dtype=np.uint32))


def _store(client: Client, kv: Array | list[bytes], tokens: Chain) -> None:
    for error in client.store(tokens, kv, deadline_s=_CALL_S).errors:
        raise error


def _lookup(client: Client, lease_s: float, tokens: Chain) -> Hit:
    hit = client.lookup(tokens, budget_s=_CALL_S, lease_s=lease_s)
    if hit.tokens != len(tokens):
        raise RuntimeError(f"found {hit.tokens} of {len(tokens)} tokens: {hit.reason!r}")
    return hit


def _fetch(client: Client, into: bytearray, hit: Hit) -> None:
    fetched = client.fetch(hit, into=into, deadline_s=_CALL_S)
    if fetched.tokens != hit.tokens or set(fetched.bytes_by_transport) != {"tcp"}:
        raise RuntimeError(f"expected {hit.tokens} tokens over TCP, got {fetched!r}")


def blocks() -> Rows:
    """Put, get and look up on one node."""
    shapes = {"64 KiB": (64 * _KIB, 1), "1 MiB": (_MIB, 1), "256 x 64 KiB": (64 * _KIB, 256)}
    with _running(FINGERPRINT, NamespacePolicy(replicas=1), zones=1) as (client, meter):
        for name, (size, count) in shapes.items():
            prompts = _prompts(_REPEATS, BLOCK_TOKENS * count)
            store = partial(_store, client, [_RANDOM.bytes(size)] * count)
            yield f"put {name}", meter.least(store, prompts, _SETTLE_S)
            lookup = partial(_lookup, client, 0.0)
            if name == "64 KiB":
                yield "lookup", meter.least(lookup, prompts, _SETTLE_S)
            fetch = partial(_fetch, client, bytearray(size * count))
            yield f"get {name}", meter.least(fetch, map(lookup, prompts), _SETTLE_S)


def long_lookup(shards: int) -> Rows:
    """Look up one prompt of 32,768 tokens repeatedly, with leases and two copies."""
    fingerprint = replace(FINGERPRINT, block_tokens=128)
    with _running(fingerprint, NamespacePolicy(replicas=2), 3, shards) as (client, meter):
        (tokens,) = _prompts(1, 32_768)
        _store(client, [bytes(4 * _KIB)] * 256, tokens)
        wait_for_copies(client, tokens, 2)
        lookup = partial(_lookup, client, 10.0)
        name = f"lookup 32k tokens, {shards} shard{'s' if shards > 1 else ''}"
        yield name, meter.least(lookup, [tokens] * _REPEATS, 3 * _SETTLE_S)


def copies() -> Rows:
    """Store prompts of 5 MiB blocks in two full arenas, until the second copy exists."""
    model, count = MODELS["llama-3-70b-tp8"], 32
    kv = _RANDOM.integers(
        1 << 16, size=BlockLayout.of(model).sequence_shape(count), dtype=np.uint16
    )
    with _running(model, NamespacePolicy(replicas=2), zones=2) as (client, meter):
        for tokens in _prompts(3, count * model.block_tokens):  # fills the arenas
            _store(client, kv, tokens)
            wait_for_copies(client, tokens, 2)
        idle, samples, settle_s = meter.idle(), list[Counts](), 1.0
        while len(samples) < 3:
            (tokens,) = _prompts(1, count * model.block_tokens)
            # Polling for the copies would be counted, so wait, and then check that it sufficed.
            window = meter.count(partial(_store, client, kv, tokens), settle_s)
            if all(len(block.zones) == 2 for block in client.stat(tokens)):
                samples.append(without_idle(window, idle))
            else:
                wait_for_copies(client, tokens, 2)
                settle_s *= 2
        yield "store per 5 MiB block, 2 copies", scaled(cheapest(samples), 1 / count)


def strong() -> Rows:
    """Make 16 small strong-tier calls at a time, in three zones."""
    with _running(FINGERPRINT, NamespacePolicy(tier="strong"), zones=3) as (client, meter):
        values, rounds = AsyncNamedValues(client.core), 4

        async def store(number: int) -> None:
            tokens, kv = [number] * BLOCK_TOKENS, [bytes(4 * _KIB)]
            for error in (await client.core.store(tokens, kv, overwrite=True)).errors:
                raise error

        def run(call: Callable[[int], Awaitable[object]]) -> None:
            async def together() -> None:
                for _ in range(rounds):
                    await asyncio.gather(*map(call, range(_CONCURRENT)))

            client.run(together())

        calls: dict[str, Callable[[int], Awaitable[object]]] = {
            "named put": lambda number: values.put(f"name-{number}", bytes(300)),
            "named get": lambda number: values.get(f"name-{number}"),
            "strong put 4 KiB": store,
        }
        for call in calls.values():
            run(call)
        time.sleep(2)  # the zones confirm their payloads
        idle = meter.idle()
        yield "idle second, 3 nodes", idle
        for name, call in calls.items():
            windows = [meter.count(partial(run, call), _SETTLE_S) for _ in range(3)]
            least = cheapest([without_idle(window, idle) for window in windows])
            yield f"{name}, {_CONCURRENT} at a time", scaled(least, 1 / (rounds * _CONCURRENT))


CASES: Final[dict[str, Callable[[], Rows]]] = {
    "blocks": blocks,
    "long1": partial(long_lookup, 1),
    "long4": partial(long_lookup, 4),
    "copies": copies,
    "strong": strong,
}

if __name__ == "__main__":
    print(json.dumps({name: counts for case in sys.argv[1:] for name, counts in CASES[case]()}))
