"""Hit rate and latency of default lookups by prompt length: `python -m bench.lookups`.

With `--baseline`, each installation has its own cluster and client process, and they take turns.
The idle nodes of both use CPU, which slows both on a small machine.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import numpy as np

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client
from kvorum.tools.bench.clients.kvorum import FINGERPRINT
from kvorum.tools.bench.installation import CURRENT, Installation
from tests import machine_lock

_BLOCK_TOKENS = 128
_TURN_TOKENS = 512
_ROUNDS = 10
_START_S = 240.0
CASES = {
    "repeated": "a stored prompt that the client has looked up before",
    "grown": f"the same, followed by {_TURN_TOKENS} tokens that are new and not stored",
    "new": "a stored prompt whose keys the client has to compute",
}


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


class Worker:
    """The client's side. It runs in every installation, so it uses only what 0.3.0 has."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._random = np.random.default_rng(0)
        self._prompts = np.empty((0, 0), np.int64)

    def store(self, tokens: int) -> None:
        """Store the prompts of the next lookups."""
        self._client.connect(_START_S)  # only now, when all clusters have started
        self._prompts = self._random.integers(50_000, size=(4, tokens))
        for prompt in self._prompts:
            self._client.store(prompt, [bytes(4096)] * (tokens // _BLOCK_TOKENS))
        time.sleep(1 + tokens / 32768)  # for replication

    def look_up(self, case: str, count: int, *, busy: bool) -> list[tuple[float, str]]:
        """Return the milliseconds and the outcome of each lookup."""
        samples = []
        with busy_thread() if busy else contextlib.nullcontext():
            for prompt in self._prompts:
                self._client.lookup(prompt)
            for number in range(count):
                stored = self._prompts[number % len(self._prompts)]
                prompt = self._prepare(case, stored)
                started = time.perf_counter()
                hit = self._client.lookup(prompt)
                taken_ms = (time.perf_counter() - started) * 1000
                samples.append(
                    (taken_ms, "whole" if hit.tokens == len(stored) else str(hit.reason))
                )
        return samples

    def _prepare(self, case: str, stored: np.ndarray) -> np.ndarray:
        if case == "grown":
            return np.concatenate((stored, self._random.integers(50_000, size=_TURN_TOKENS)))
        if case == "new" and (meta := self._client.core.operations.meta) is not None:
            object.__setattr__(meta, "key_cache", type(meta.key_cache)())
        return stored


def serve(endpoints: str) -> None:
    """Run the calls of `Worker` that arrive on standard input, one line of JSON each."""
    fingerprint = replace(FINGERPRINT, block_tokens=_BLOCK_TOKENS)
    with Client(endpoints, namespace="bench", fingerprint=fingerprint, zone="a") as client:
        worker = Worker(client)
        for line in sys.stdin:
            method, arguments = json.loads(line)
            print(json.dumps(getattr(worker, method)(**arguments)), flush=True)


@contextlib.contextmanager
def subject(installation: Installation, shards: int) -> Iterator[Callable[..., Any]]:
    """Start a cluster and a worker; yield the function that calls the worker's methods."""
    settings = LocalSettings(
        shards=shards, memory_bytes=64 << 20, start_s=_START_S, wrap=installation.node
    )
    with LocalCluster(settings) as cluster:
        command = [*installation.script(Path(__file__)), "--serve", ",".join(cluster.endpoints)]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as worker:

            def call(method: str, **arguments: object) -> Any:  # noqa: ANN401  # the method's result
                assert worker.stdin and worker.stdout  # noqa: PT018  # for the type checker
                print(json.dumps([method, arguments]), file=worker.stdin, flush=True)
                if not (line := worker.stdout.readline()):
                    raise click.ClickException(f"the client exited with status {worker.wait()}")
                return json.loads(line)

            yield call


def describe(samples: list[tuple[float, str]]) -> str:
    """Return the percentiles and outcomes of some lookups."""
    times_ms, outcomes = zip(*samples, strict=True)
    p50, p99 = np.percentile(times_ms, [50, 99])
    return f"p50 {p50:6.2f} ms  p99 {p99:6.1f} ms  {dict(Counter(outcomes))}"


def compare(calls: list[Callable[..., Any]], case: str, count: int, *, busy: bool) -> str:
    """Measure one case in interleaved rounds; return a line for each installation."""
    samples, ratios = defaultdict(list), []
    for turn in range(_ROUNDS):
        medians = {}
        for at in sorted(range(len(calls)), reverse=bool(turn % 2)):
            taken = calls[at]("look_up", case=case, count=-(-count // _ROUNDS), busy=busy)
            samples[at] += taken
            medians[at] = np.median([taken_ms for taken_ms, _ in taken])
        ratios.append(medians[0] / medians[len(calls) - 1])
    if len(calls) == 1:
        return describe(samples[0])
    indent = " " * 17
    return (
        f"{describe(samples[0])}\n"
        f"{indent}baseline  {describe(samples[1])}  ratio {np.median(ratios):.2f}"
    )


@click.command(epilog="\n\n".join(f"{name}: {text}." for name, text in CASES.items()))
@click.option("--shards", type=click.IntRange(1), default=2, show_default=True)
@click.option("--count", type=click.IntRange(1), default=200, help="Lookups for each row.")
@click.option(
    "--tokens",
    type=click.IntRange(1),
    multiple=True,
    default=(1024, 8192, 32768, 131072),
    help=f"Length of the prompts, rounded up to blocks of {_BLOCK_TOKENS}; repeatable.",
)
@click.option("--busy", is_flag=True, help="Run a busy Python thread in the client.")
@click.option(
    "--baseline",
    type=click.Path(path_type=Path, exists=True),
    metavar="PYTHON",
    help="Compare with the Kvorum of this interpreter or virtual environment.",
)
@click.option("--serve", "endpoints", hidden=True)
def main(
    shards: int,
    count: int,
    tokens: tuple[int, ...],
    baseline: Path | None,
    endpoints: str | None,
    *,
    busy: bool,
) -> None:
    """Measure lookups with default settings on a local cluster of three zones."""
    if endpoints:
        serve(endpoints)
        return
    installations = [CURRENT, Installation.at(baseline)] if baseline else [CURRENT]
    with contextlib.ExitStack() as stack:
        calls = [stack.enter_context(subject(one, shards)) for one in installations]
        for length in tokens:
            for call in calls:
                call("store", tokens=length + -length % _BLOCK_TOKENS)
            for case in CASES:
                result = compare(calls, case, count, busy=busy)
                print(f"{length:>7} tokens   {case:9} {result}", flush=True)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
