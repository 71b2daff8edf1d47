"""Calibration worker: a process that runs client operations in a closed loop.

    python -m bench.scale.worker OWNER ZONE ENDPOINT...

Each input line is `KIND SECONDS`. The response is one JSON object with the process's CPU time and
the thread CPU time of each operation. `mixed` is the workload of `bench.scale.work`; `lookup`,
`fetch` and `store` isolate one operation's cost.
"""

from __future__ import annotations

import gc
import json
import random
import sys
import time
from collections.abc import Callable
from typing import Final

import numpy as np

from bench.scale.work import BLOCK_BYTES, BLOCKS, FINGERPRINT, NAMESPACE, NEW, prompt
from kvorum.client import Client, ClientSettings

PROMPTS: Final = 32
"""Preloaded prompts per worker."""
_START_S: Final = 60.0
_SETTINGS: Final = ClientSettings(transport="tcp", poll_s=0.0, lookup_budget_s=5.0)
"""TCP because nodes of a large cluster are remote; no busy polling, which would count as work."""


class Worker:
    """Runs the workload's operations on one client."""

    def __init__(self, owner: int, client: Client) -> None:
        self._owner = owner
        self._client = client
        self._rng = random.Random(owner)
        self._data = [np.full(BLOCK_BYTES, owner, np.uint8) for _ in range(BLOCKS)]
        self._into = np.empty(BLOCKS * BLOCK_BYTES, np.uint8)
        self._into.fill(1)
        self._next = PROMPTS
        self._known = [prompt(number, owner) for number in range(PROMPTS)]

    def prepare(self) -> None:
        """Store the preloaded prompts."""
        end = time.monotonic() + _START_S
        for tokens in self._known:
            while not self._client.store(tokens, self._data):  # nodes that just started are busy
                if time.monotonic() > end:
                    raise RuntimeError(f"failed to preload prompts within {_START_S:.0f} s")
        self.fetch()  # warm-up, to exclude first-call costs

    def lookup(self) -> None:
        """Look up a known prompt."""
        if self._client.lookup(self._rng.choice(self._known)).tokens == 0:
            raise RuntimeError("lookup of a known prompt missed")

    def fetch(self) -> None:
        """Look up and fetch a known prompt."""
        hit = self._client.lookup(self._rng.choice(self._known))
        if self._client.fetch(hit, into=self._into).tokens == 0:
            raise RuntimeError("fetch of a known prompt missed")

    def store(self) -> None:
        """Look up and store a new prompt."""
        tokens = prompt(self._next, self._owner)
        self._next += 1
        self._client.lookup(tokens)
        if not self._client.store(tokens, self._data):
            raise RuntimeError("failed to store a new prompt")

    def mixed(self) -> None:
        """Store a new prompt with probability `NEW`; otherwise fetch a known one."""
        (self.store if self._rng.random() < NEW else self.fetch)()

    def run(self, act: Callable[[], None], seconds: float) -> dict[str, object]:
        """Repeat an operation for `seconds` and return its CPU times."""
        work, end = [], time.monotonic() + seconds
        cpu_s, spent = time.process_time(), time.thread_time()
        while time.monotonic() < end:
            act()
            before, spent = spent, time.thread_time()
            work.append(spent - before)
        return {"cpu_s": time.process_time() - cpu_s, "work_s": work}


def main() -> None:
    """Connect and run the commands from stdin."""
    owner, zone, *endpoints = sys.argv[1:]
    client = Client(
        endpoints, namespace=NAMESPACE, fingerprint=FINGERPRINT, zone=zone, settings=_SETTINGS
    )
    with client:
        client.connect(_START_S)
        worker = Worker(int(owner), client)
        worker.prepare()
        gc.freeze()  # exclude startup objects from collections, as nodes do
        print("ready", flush=True)
        for line in sys.stdin:
            kind, seconds = line.split()
            acts = {
                "lookup": worker.lookup,
                "fetch": worker.fetch,
                "store": worker.store,
                "mixed": worker.mixed,
            }
            print(json.dumps(worker.run(acts[kind], float(seconds))), flush=True)


if __name__ == "__main__":
    main()
