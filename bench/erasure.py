"""What naming a user and a salt costs, and how long an erasure takes: `python -m bench.erasure`.

The engine is the tests' stand-in for vLLM, with the connector's real scheduler
side and worker, but without a model. bench/README.md has the method.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import json
import math
import secrets
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import click
import numpy as np

from bench.serving.systems import tree_cpu_s
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.client.engines.shared.request_owners import RequestOwners
from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.client.ops.calls import writing_as
from kvorum.client.prompts import PromptStore, delete_user
from kvorum.core.owners import with_owner
from tests import machine_lock
from tests.integration.vllm import fake_engine, fake_scheduler
from tests.integration.vllm.fakes import PAGE_TOKENS, FakeBlocks, FakeCache, FakePage, FakeRequest

_BLOCK = fake_engine.BLOCK
_PROMPT_TOKENS = 313 * _BLOCK - 1
"""The answer's first token completes a block, so a request has two saves, like a long one."""
_PROMPT_BLOCKS = _PROMPT_TOKENS // _BLOCK
_LOOKUPS_PER_SAVE = 25
_NEW_TOKENS = 1_024
_PAGES = 16_384
_USERS = 1_000
_START_S = 120.0


class Traffic:
    """Requests that continue one long prefix with their own tokens."""

    def __init__(self, *, is_named: bool) -> None:
        self._is_named = is_named
        self._random = np.random.default_rng(int(is_named))
        self._numbers = itertools.count()
        prefix = self._tokens(_PROMPT_TOKENS - _NEW_TOKENS)
        self._first = FakeRequest(prefix, cache_salt="salt" if is_named else None, max_tokens=3)

    def _tokens(self, count: int) -> list[int]:
        tokens: list[int] = self._random.integers(8, 50_000, count).tolist()
        return tokens

    def next_request(self) -> FakeRequest:
        """Return a request, without hashing its prefix again."""
        request, number = copy.copy(self._first), next(self._numbers)
        request.request_id = f"{self._is_named}-{number}"
        request.all_token_ids = self._first.all_token_ids + self._tokens(_NEW_TOKENS)
        request.num_prompt_tokens = _PROMPT_TOKENS
        request.block_hashes = self._first.block_hashes.copy()
        request.update_block_hashes()
        if self._is_named:
            request.kv_transfer_params = {"kvorum": {"user": f"user-{number % _USERS}"}}
        return request


class PrefixCache(FakeCache):
    """Hits only the prefix of each `Traffic`. The tests' cache would take most of the time."""

    def __init__(self, pages: int) -> None:
        super().__init__(pages)
        self._prefixes: dict[str | None, list[FakePage]] = {}

    def get_computed_blocks(self, request: FakeRequest) -> tuple[FakeBlocks, int]:
        """Return the prefix, from the second request on."""
        pages = self._prefixes.get(request.cache_salt, [])
        return FakeBlocks(pages), len(pages) * PAGE_TOKENS

    def cache_blocks(self, request: FakeRequest, num_computed_tokens: int) -> None:
        """Keep the first request's prefix for good."""
        count = (_PROMPT_TOKENS - _NEW_TOKENS) // PAGE_TOKENS
        if request.cache_salt not in self._prefixes and num_computed_tokens >= _PROMPT_TOKENS:
            pages = self._prefixes[request.cache_salt] = self._tables[request.request_id][:count]
            self.block_pool.touch(pages)


def serve(engine: fake_engine.Engine, traffic: Traffic, count: int, rate: float) -> None:
    """Run requests that arrive at a steady rate, and their saves."""
    started_s, sent = time.monotonic(), 0
    while sent < count or engine.scheduler.has_requests():
        wait_s = started_s + sent / rate - time.monotonic()
        if sent < count and wait_s <= 0:
            engine.scheduler.add_request(traffic.next_request())
            sent += 1
        elif engine.scheduler.has_requests():
            engine.step()
        else:
            time.sleep(wait_s)


def _compute_nothing(*_: object) -> None:
    """Stand for the model, whose KV is then all zeros."""


def stored_blocks(engine: fake_engine.Engine) -> int:
    """Return the blocks that the engine's worker has stored so far."""
    client = engine.ranks[0].worker._context.client.result()  # noqa: SLF001  # no accessor
    return sum(client.stats.stored_blocks.values())


def request_costs(
    cluster: LocalCluster, rounds: int, requests: int, rate: float
) -> Iterator[dict[str, Any]]:
    """Yield the median costs per request of each kind, whose rounds take turns."""
    members = [cluster.process(node.name).pid for node in cluster.members]
    hosts = [cluster.process(node.name).pid for node in cluster.hosts]
    clocks = {
        "scheduler_ms": time.thread_time,
        "engine_ms": time.process_time,
        "members_ms": lambda: tree_cpu_s(members),
        "hosts_ms": lambda: tree_cpu_s(hosts),
    }
    kinds = {"neither": Traffic(is_named=False), "user and salt": Traffic(is_named=True)}
    samples = defaultdict[tuple[str, str], list[float]](list)
    with contextlib.closing(open_engine(cluster)) as engine:
        for traffic in kinds.values():
            serve(engine, traffic, 1, rate)
            serve(engine, traffic, 20, rate)
        for _, (kind, traffic) in itertools.product(range(rounds), kinds.items()):
            before = {name: clock() for name, clock in clocks.items()}
            started_s, blocks = time.monotonic(), stored_blocks(engine)
            serve(engine, traffic, requests, rate)
            samples[kind, "per_s"].append(requests / (time.monotonic() - started_s))
            samples[kind, "saved_blocks"].append((stored_blocks(engine) - blocks) / requests)
            for name, clock in clocks.items():
                samples[kind, name].append(1000 * (clock() - before[name]) / requests)
    for kind in kinds:
        medians = {name: statistics.median(x) for (of, name), x in samples.items() if of == kind}
        yield {"requests": kind} | {name: round(value, 2) for name, value in medians.items()}


def open_engine(cluster: LocalCluster) -> fake_engine.Engine:
    """Return an engine on the first host."""
    return fake_engine.Engine(
        secrets.token_hex(8),
        pages=_PAGES,
        step_tokens=8_192,
        endpoints=cluster.endpoints,
        host=cluster.hosts[0].name,
        weights_revision="bench",
    )


def store_prompt(client: Client, seed: int, user: str) -> int:
    """Store a new prompt of a user as the connector does; return how many blocks were refused."""
    tokens = np.random.default_rng(seed).integers(50_000, size=_PROMPT_BLOCKS * _BLOCK)
    owner = RequestOwners.of(RequestParams(user=user), None).private
    with writing_as(with_owner("bench", owner)):
        result = client.store(tokens, [bytes(64)] * _PROMPT_BLOCKS, deadline_s=_START_S / 2)
    return _PROMPT_BLOCKS - result.stored


def probe(clients: Sequence[Client], is_done: Callable[[], bool]) -> dict[str, Any]:
    """Send lookups and another user's saves to the hosts in turn, and return their worst times."""
    lookups_s, saves_s, refused = [], [], 0
    tokens = list(range(_BLOCK))
    for client in clients:
        client.store(tokens, [bytes(64)])
    for number in itertools.count():
        client, started_s = clients[number % len(clients)], time.monotonic()
        if number % _LOOKUPS_PER_SAVE:
            client.lookup(tokens, budget_s=10.0, lease_s=0)
            lookups_s.append(time.monotonic() - started_s)
        else:
            refused += store_prompt(client, secrets.randbits(63), "other")
            saves_s.append(time.monotonic() - started_s)
        if lookups_s and is_done():
            break
        time.sleep(0.002)
    return {
        "longest_lookup_ms": round(1000 * max(lookups_s), 1),
        "saves": len(saves_s),
        "longest_save_ms": round(1000 * max(saves_s), 1),
        "refused_blocks": refused,
    }


def erasure_time(cluster: LocalCluster, blocks: int, users: int) -> dict[str, Any]:
    """Store prompts on all hosts, and time the erasure of one of their users."""
    fingerprint = fake_engine.session_of("erased", "writer").fingerprint
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(PromptStore(cluster.endpoints, timeout_s=_START_S))
        clients = [
            stack.enter_context(
                Client(
                    cluster.endpoints,
                    namespace="erased",
                    fingerprint=fingerprint,
                    policy=NamespacePolicy(locality="host"),
                    settings=ClientSettings(host=host.name),
                )
            )
            for host in cluster.hosts
        ]
        for number in range(math.ceil(blocks / _PROMPT_BLOCKS)):
            turn, host = divmod(number, len(clients))
            store_prompt(clients[host], number, f"user-{turn % users}")
        time.sleep(5.0)  # for the hosts' listings
        ends_s = time.monotonic() + 5.0
        before = probe(clients, lambda: time.monotonic() > ends_s)
        started_s = time.monotonic()
        erasing = stack.enter_context(ThreadPoolExecutor(1)).submit(delete_user, store, "user-0")
        during = probe(clients, erasing.done)
        seconds = time.monotonic() - started_s
    return {
        "erased_blocks": int(erasing.result()),
        "unconfirmed": erasing.result().unconfirmed,
        "seconds": round(seconds, 2),
        "before": before,
        "during": during,
    }


@click.command()
@click.option("--rounds", default=5, show_default=True, help="Rounds of each kind of request.")
@click.option("--requests", default=300, show_default=True, help="Requests per round.")
@click.option("--rate", default=100.0, show_default=True, help="Requests per second.")
@click.option("--blocks", default=6_000_000, show_default=True, help="Blocks to store.")
@click.option("--users", default=10, show_default=True, help="Their owners, of whom one is erased.")
def main(rounds: int, requests: int, rate: float, blocks: int, users: int) -> None:
    """Print one line of JSON for each kind of request, and one for the erasure."""
    # Each host gets half of the blocks, of which each takes 512 bytes, and as much of the index.
    size_bytes = (512 + blocks // 3_000) << 20
    flags = {"poll-s": "0", "index-max": str(size_bytes)}  # busy polling would count as work
    settings = LocalSettings(hosts=2, memory_bytes=size_bytes, start_s=_START_S, node_flags=flags)
    with (
        LocalCluster(settings) as cluster,
        mock.patch.object(fake_engine.Rank, "compute", _compute_nothing),
        mock.patch.object(fake_scheduler, "FakeCache", PrefixCache),
    ):
        for costs in request_costs(cluster, rounds, requests, rate) if rounds else ():
            print(json.dumps(costs), flush=True)
        if blocks:
            print(json.dumps(erasure_time(cluster, blocks, users)))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
