"""Hit rate and latency of default lookups by prompt length: `python -m bench.lookups`."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import click
import numpy as np

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.bench.clients.kvorum import FINGERPRINT
from kvorum.client import Client

_BLOCK_TOKENS = 128
_PROMPTS = 4


@contextlib.contextmanager
def busy_thread() -> Iterator[None]:
    """Compete for the interpreter lock with a pure-Python loop."""
    done = threading.Event()

    def spin() -> None:
        while not done.is_set():
            sum(range(100))

    thread = threading.Thread(target=spin)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def measure(client: Client, tokens: int, count: int, *, busy: bool) -> str:
    """Store some prompts, look them up `count` times in turn, and return a line of results."""
    prompts = np.random.default_rng(tokens).integers(50_000, size=(_PROMPTS, tokens))
    for prompt in prompts:
        client.store(prompt, [bytes(4096)] * (tokens // _BLOCK_TOKENS))
    time.sleep(1 + tokens / 32768)  # for replication
    outcomes, times_ms = Counter[str](), []
    with busy_thread() if busy else contextlib.nullcontext():
        for number in range(count):
            started = time.perf_counter()
            hit = client.lookup(prompts[number % _PROMPTS])
            times_ms.append((time.perf_counter() - started) * 1000)
            outcomes[hit.reason.name if hit.reason else "whole"] += 1
    p50, p99 = np.percentile(times_ms, [50, 99])
    return f"{tokens:>7} tokens  p50 {p50:6.1f} ms  p99 {p99:6.1f} ms  {dict(outcomes)}"


@click.command()
@click.option("--shards", type=click.IntRange(1), default=2, show_default=True)
@click.option("--count", type=click.IntRange(1), default=200, help="Lookups for each length.")
@click.option("--busy", is_flag=True, help="Run a busy Python thread in the client.")
def main(shards: int, count: int, *, busy: bool) -> None:
    """Measure lookups with default settings on a local cluster of three zones."""
    fingerprint = replace(FINGERPRINT, block_tokens=_BLOCK_TOKENS)
    with (
        LocalCluster(LocalSettings(shards=shards, memory_bytes=64 << 20)) as cluster,
        Client(cluster.endpoints, namespace="bench", fingerprint=fingerprint, zone="a") as client,
    ):
        client.connect(60)
        for tokens in (1024, 8192, 32768, 131072):
            print(measure(client, tokens, count, busy=busy), flush=True)


if __name__ == "__main__":
    main()
