"""Measures store and fetch rates of a prompt's KV tensor per transport, with and without mTLS.

    python -m bench.tensors [--json] [--rounds 7] [--model smollm2-135m|llama-3-8b] [--tokens 8k]
                            [--path tcp,tls] [--clients 1,16] [--baseline PYTHON] [--shared-cores]

`kvorum bench` moves contiguous buffers, but a real worker's blocks are strided runs of one tensor.
Settings and deadlines are the defaults.

- `smollm2-135m` is 2,048 tokens (47 MB in runs of 16 KiB) with one replica. Each prompt is deleted
  after its round.
- `llama-3-8b` is 8k tokens (1 GiB in runs of 32 KiB) with two replicas. Each arena holds 1.25
  prompts and is full, so stores evict; they come first, and the fetches read the last prompt.
  `--tokens 32k` needs 14 GiB of memory for one path.
- Rounds interleave the paths and the baseline. `over_baseline` is the geometric mean of the store's
  and the fetch's ratio to it. Processes are pinned as in `kvorum bench`.
- With `--clients 16`, each client has a prompt of a sixteenth of the tokens, so that all fit.
- `put_gb_s` ends at the acknowledgement, and `replicated_gb_s` at the last block's second copy.
- `stored_ratio`, `replicated_ratio` and `hit_ratio` are shares of the tokens in the worst round.
  Rates count only those tokens. Every fetched byte is compared.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, Final

import numpy as np
import psutil

from kvorum.cli.bench.certificates import Certificates
from kvorum.cli.bench.clients.kvorum import FINGERPRINT
from kvorum.cli.bench.installation import CURRENT, Installation
from kvorum.cli.bench.results import CLIENTS_MAX, MIB
from kvorum.cli.bench.runner import stoppable
from kvorum.cli.bench.servers import launch
from kvorum.cli.bench.worker_pool import Subject, running_workers, separate
from kvorum.client import Fingerprint
from kvorum.core.errors import KvorumError
from kvorum.core.layout import BlockLayout
from kvorum.system import memfd

PATHS: Final = ("shm", "tcp", "grpc", "tcp+tls", "grpc+tls")
_WORKER: Final = Path(__file__).with_name("tensors_worker.py")
_ARENA_BYTES_MIN: Final = 256 * MIB
_ARENA_PROMPTS: Final = 1.25

Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Workload:
    """A model and how it is cached. Arenas are full with `evicts`; else prompts are deleted."""

    model: Fingerprint
    tokens: int
    replicas: int
    evicts: bool
    paths: tuple[str, ...]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of a prompt's tensor of 16-bit values."""
        return BlockLayout.of(self.model).sequence_shape(self.tokens // self.model.block_tokens)

    @property
    def prompt_bytes(self) -> int:
        """The size of that tensor."""
        return 2 * math.prod(self.shape)

    @property
    def arena_bytes(self) -> int:
        """The size of each node's arena."""
        return max(int(self.prompt_bytes * _ARENA_PROMPTS), _ARENA_BYTES_MIN)


_MODEL: Final = replace(FINGERPRINT, kv_dtype="bfloat16", layout="LKHTD", block_tokens=128)
WORKLOADS: Final = {
    "smollm2-135m": Workload(
        replace(_MODEL, layers=30, kv_heads=3, head_size=64), 2_048, 1, False, PATHS
    ),
    "llama-3-8b": Workload(
        replace(_MODEL, layers=32, kv_heads=8, head_size=128), 8_192, 2, True, ("tcp", "tcp+tls")
    ),
}


class SharedTensor:
    """The one tensor that all workers store from and fetch into; two would not fit in memory."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.path = f"/proc/{os.getpid()}/fd/{memfd.create('bench-tensor')}"
        self._kv = np.asarray(np.memmap(self.path, np.uint16, "w+", shape=shape))
        self._noise = np.random.default_rng(0).integers(1 << 16, size=shape[-2:], dtype=np.uint16)
        self.verify([0])

    def clear(self) -> None:
        """Zero the tensor before a fetch."""
        self._kv.fill(0)

    def verify(self, tokens: list[int]) -> None:
        """Compare the tokens that each worker fetched with what was stored; restore the others."""
        for number, head in enumerate(self._kv.reshape(-1, *self._noise.shape)):
            wanted = self._noise ^ np.uint16(number)
            parts = (np.split(whole, len(tokens)) for whole in (head, wanted))
            for count, found, stored in zip(tokens, *parts, strict=True):
                if not np.array_equal(found[:count], stored[:count]):
                    raise RuntimeError(f"fetched and stored tensors differ in head {number}")
                found[count:] = stored[count:]


class Measurement:
    """The rounds of one subject with one number of clients."""

    def __init__(self, subject: Subject, clients: int, workload: Workload) -> None:
        self.subject = subject
        self.samples: dict[str, list[float]] = defaultdict(list)
        self._clients = clients
        self._workload = workload

    def store(self, prompt: int) -> None:
        """Store a new prompt, and wait for its replicas so that they slow nothing else."""
        self.subject.call(self._clients, "open", prompt=prompt, ranks=self._clients)
        answers = self._timed("store", "put", "stored_ratio")
        if (replicas := self._workload.replicas) > 1:
            done = self.subject.call(
                self._clients, "wait_replicated", replicas=replicas, ranks=self._clients
            )
            taken_ns = max(a["end_ns"] for a in done) - min(a["begin_ns"] for a in answers)
            moved_bytes = sum(answer["moved_bytes"] for answer in done)
            self.samples["replicated_gb_s"].append(moved_bytes / taken_ns)
            self.samples["replicated_ratio"].append(moved_bytes / self._workload.prompt_bytes)

    def fetch(self, prompt: int, tensor: SharedTensor) -> None:
        """Fetch a prompt and compare every byte."""
        self.subject.call(self._clients, "open", prompt=prompt, ranks=self._clients)
        self.subject.call(self._clients, "lookup")
        tensor.clear()
        answers = self._timed("fetch", "get", "hit_ratio")
        tensor.verify([answer["tokens"] for answer in answers])

    def delete(self) -> None:
        """Delete the prompts of the last store or fetch."""
        self.subject.call(self._clients, "delete")

    def row(self) -> Row:
        """Return the medians of rates and the lowest ratios, without the first round."""
        names = {"system": self.subject.system, "path": self.subject.path, "clients": self._clients}
        return names | {
            name: round(min(values[1:]), 4)
            if name.endswith("_ratio")
            else round(median(values[1:]), 2)
            for name, values in self.samples.items()
        }

    def _timed(self, do: str, op: str, ratio: str) -> list[Row]:
        answers, server_ns = self.subject.timed(self._clients, do)
        moved_bytes = sum(answer["moved_bytes"] for answer in answers)
        taken_ns = max(a["end_ns"] for a in answers) - min(a["begin_ns"] for a in answers)
        cpu_ns = server_ns + sum(answer["cpu_ns"] for answer in answers)
        self.samples[f"{op}_gb_s"].append(moved_bytes / taken_ns)
        self.samples[f"{op}_cpu_s_gb"].append(cpu_ns / (moved_bytes or self._workload.prompt_bytes))
        self.samples[ratio].append(moved_bytes / self._workload.prompt_bytes)
        return answers


def start_subjects(
    stack: ExitStack,
    workload: Workload,
    systems: dict[str, Installation],
    tensor: SharedTensor,
    clients: int,
) -> list[Subject]:
    """Start a cluster with TLS and one without for each system, and the workers of each path."""
    scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    certificates = Certificates(scratch)
    servers: dict[str, launch.Server] = {}
    subjects = []
    for (system, installation), path in itertools.product(systems.items(), workload.paths):
        transport, _, tls = path.partition("+")
        if (name := system + tls) not in servers:
            setup = launch.Setup(
                scratch / name,
                workload.arena_bytes,
                certificates.paths if tls else {},
                copies=workload.replicas,
            )
            servers[name] = stack.enter_context(launch.kvorum(setup, installation))
        subject = Subject(system, path, servers[name].pids)
        stack.enter_context(
            running_workers(subject, clients, scratch, installation.script(_WORKER))
        )
        for rank, worker in enumerate(subject.workers):
            worker.send(
                "connect",
                target=servers[name].target,
                transport=transport,
                model=asdict(workload.model),
                replicas=workload.replicas,
                tensor=tensor.path,
                shape=workload.shape,
                rank=rank,
            )
        for worker in subject.workers:
            worker.receive()
        subjects.append(subject)
    return subjects


def measure(
    prompts: Iterator[int],
    cells: list[Measurement],
    workload: Workload,
    tensor: SharedTensor,
    rounds: int,
) -> None:
    """Run a warm-up round and the measured ones, each with all cells in rotating order."""
    turns = [
        cells[(turn + at) % len(cells)] for turn in range(1 + rounds) for at in range(len(cells))
    ]
    if not workload.evicts:
        for cell, prompt in zip(turns, prompts, strict=False):
            cell.store(prompt)
            cell.fetch(prompt, tensor)
            cell.delete()
        return
    # With the warm-up round's prompt, these leave no space for the next one.
    for cell in {cell.subject.server_pids: cell for cell in cells}.values():
        for _ in range((workload.arena_bytes - 1) // workload.prompt_bytes - 1):
            Measurement(cell.subject, 1, workload).store(next(prompts))
    # Fetches come last, because eviction would keep a prompt that was read over a new one.
    latest = {}
    for cell, prompt in zip(turns, prompts, strict=False):
        cell.store(prompt)
        latest[cell.subject.server_pids] = prompt
    for cell in turns:
        cell.fetch(latest[cell.subject.server_pids], tensor)
    for cell in cells:
        cell.delete()


def compare(rows: list[Row]) -> None:
    """Add `over_baseline`: the geometric mean of the put's and the get's ratio to the baseline."""
    baselines = {(row["path"], row["clients"]): row for row in rows if row["system"] == "baseline"}
    for row in rows:
        other = baselines.get((row["path"], row["clients"]), row)
        names = ("put_gb_s", "get_gb_s")
        if other is not row and all(row[name] and other[name] for name in names):
            row["over_baseline"] = round(geometric_mean(row[n] / other[n] for n in names), 2)


def _tokens(text: str) -> int:
    return int(text[:-1]) << 10 if text.lower().endswith("k") else int(text)


def _paths(text: str) -> list[str]:
    paths = ["tcp+tls" if path == "tls" else path for path in text.split(",")]
    if not set(paths) <= set(PATHS):
        raise argparse.ArgumentTypeError(f"expected some of tls, {', '.join(PATHS)}")
    return paths


def _counts(text: str) -> list[int]:
    return [int(count) for count in text.split(",")]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Measure KV tensor transfer rates per transport.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--model", type=str.lower, choices=WORKLOADS, default="smollm2-135m")
    parser.add_argument("--tokens", type=_tokens, help="prompt length, such as 8192 or 32k")
    parser.add_argument("--path", type=_paths, action="extend", help="such as tcp,tls")
    parser.add_argument("--clients", type=_counts, action="extend", help="such as 1,16")
    parser.add_argument("--baseline", type=Path, help="interpreter of another Kvorum to measure")
    parser.add_argument("--shared-cores", action="store_true", help="do not pin processes to cores")
    given = parser.parse_args()
    workload = WORKLOADS[given.model]
    workload = replace(
        workload,
        tokens=workload.tokens if given.tokens is None else given.tokens,
        paths=tuple(dict.fromkeys(given.path or workload.paths)),
    )
    clients, block_tokens = sorted(set(given.clients or [1])), workload.model.block_tokens
    if given.rounds < 1 or not 1 <= clients[0] <= clients[-1] <= CLIENTS_MAX:
        parser.error(f"expected at least one round, and 1 to {CLIENTS_MAX} clients")
    if workload.tokens < 1 or any(workload.tokens % (count * block_tokens) for count in clients):
        parser.error(f"--tokens must divide into whole blocks of {block_tokens} for each client")
    systems = {"kvorum": CURRENT}
    if given.baseline:
        systems["baseline"] = Installation.at(given.baseline)
    clusters = len(systems) * len({path.endswith("+tls") for path in workload.paths})
    needed = workload.prompt_bytes + clusters * workload.replicas * workload.arena_bytes
    if needed > (available := psutil.virtual_memory().available):
        parser.error(
            f"the tensor and {clusters} clusters need {needed >> 20} MiB, but {available >> 20} "
            "MiB are available; measure one --path at a time"
        )
    with stoppable(), ExitStack() as stack:
        tensor = SharedTensor(workload.shape)
        subjects = start_subjects(stack, workload, systems, tensor, clients[-1])
        if not given.shared_cores:
            workers = [worker.pid for subject in subjects for worker in subject.workers]
            separate(workers, {pid for subject in subjects for pid in subject.server_pids})
        rows, prompts = [], itertools.count()
        for count in clients:
            cells = [Measurement(subject, count, workload) for subject in subjects]
            measure(prompts, cells, workload, tensor, given.rounds)
            rows += [cell.row() for cell in cells]
    compare(rows)
    if given.json:
        shape = {"model": given.model, "tokens": workload.tokens, "replicas": workload.replicas}
        print(json.dumps({**shape, "rows": rows}))
        return
    for row in rows:
        print("  ".join(f"{name}={value}" for name, value in row.items()))


if __name__ == "__main__":
    try:
        main()
    except KvorumError as error:
        sys.exit(str(error))
