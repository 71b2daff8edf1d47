"""Measures how long each process holds its GIL per GB of whole prompts over TCP.

    python -m bench.gil [--json] [--model llama-3-8b|llama-3-70b-tp8] [--tls] [--prompts 16]

That time is serial, so its inverse bounds a process's GB/s on any number of cores. It needs
`pip install py-spy`, and permission to trace processes.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import numpy as np
import psutil

from kvorum.cli.bench.certificates import Certificates
from kvorum.cli.bench.clients.kvorum import wait_for_copies
from kvorum.cli.bench.cluster import MODELS
from kvorum.cli.bench.runner import stoppable
from kvorum.cli.bench.servers import launch
from kvorum.client import Client, ClientSettings, Tls
from kvorum.core.layout import BlockLayout

_PROFILER: Final = shutil.which("py-spy", path=Path(sys.executable).parent) or "py-spy"
_SAMPLES_PER_S: Final = 200
_PROMPT_BYTES: Final = 512 << 20
_IDLE_S: Final = 5.0
_CALL_S: Final = 30.0


def profile(pids: Sequence[int], work: Callable[[], None]) -> tuple[float, dict[int, float]]:
    """Return the seconds sampled around `work`, and those in which each process held its GIL."""
    with tempfile.TemporaryDirectory() as directory:
        with ExitStack() as stack:
            for pid in pids:
                command = [_PROFILER, "record", f"--pid={pid}", f"--output={directory}/{pid}"]
                command += [f"--rate={_SAMPLES_PER_S}", "--format=raw", "--nonblocking", "--gil"]
                profiler = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
                stack.callback(profiler.communicate)  # it fails if its output is closed
                stack.callback(profiler.send_signal, signal.SIGINT)
                if profiler.stdout is None or not profiler.stdout.readline():
                    sys.exit(f"py-spy cannot attach to process {pid}")
            started_s = time.monotonic()
            work()
            took_s = time.monotonic() - started_s
        stacks = {pid: Path(directory, str(pid)).read_text().splitlines() for pid in pids}
    counts = {pid: sum(int(line.split()[-1]) for line in stacks[pid]) for pid in pids}
    return took_s, {pid: count / _SAMPLES_PER_S for pid, count in counts.items()}


def measure(client: Client, nodes: Sequence[int], prompts: int) -> dict[str, dict[str, float]]:
    """Return GIL seconds per GB of the busiest process of each role, without its idle use."""
    layout, draw = BlockLayout.of(client.fingerprint), np.random.default_rng(0)
    shape = layout.sequence_shape(_PROMPT_BYTES // layout.part_bytes)
    kv = draw.integers(1 << 16, size=shape, dtype=np.uint16)
    into, tokens = np.ones_like(kv), np.zeros(shape[3], np.uint32)

    def store() -> None:
        for _ in range(prompts):
            tokens[0] += 1
            client.store(tokens, kv)
            wait_for_copies(client, tokens, 2)

    def fetch() -> None:
        for _ in range(prompts):
            if client.fetch(client.lookup(tokens), into=into).tokens < len(tokens):
                sys.exit("a fetch was incomplete")

    data = [child.pid for pid in nodes for child in psutil.Process(pid).children()]
    roles = {"client": [psutil.Process().pid], "control": nodes, "data": data}
    pids, result = [pid for group in roles.values() for pid in group], {}
    idle_s, idle = profile(pids, lambda: time.sleep(_IDLE_S))
    for work in (store, fetch):
        took_s, held = profile(pids, work)
        extra = {pid: max(held[pid] - idle[pid] * took_s / idle_s, 0.0) for pid in pids}
        result[work.__name__] = {
            role: round(max(extra[pid] for pid in group) * 1e9 / (prompts * kv.nbytes), 3)
            for role, group in roles.items()
        }
    if not np.array_equal(kv, into):
        sys.exit("the fetched KV differs from the stored KV")
    return result


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Measure GIL seconds per GB.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--model", type=str.lower, choices=MODELS, default="llama-3-8b")
    parser.add_argument("--tls", action="store_true", help="use mutual TLS")
    parser.add_argument("--prompts", type=int, default=16, help="of 512 MiB each")
    given = parser.parse_args()
    if given.prompts < 1:
        parser.error("expected at least one prompt")
    if shutil.which(_PROFILER) is None:
        parser.error("py-spy is not installed: pip install py-spy")
    with stoppable(), tempfile.TemporaryDirectory() as directory:
        tls = Certificates(Path(directory)).paths if given.tls else {}
        setup = launch.Setup(Path(directory, "nodes"), 3 * _PROMPT_BYTES, tls, copies=2)
        with (
            launch.kvorum(setup) as server,
            Client(
                server.target["endpoints"],
                namespace="bench",
                fingerprint=MODELS[given.model],
                zone="a",
                settings=ClientSettings(transport="tcp"),
                tls=Tls.from_files(**tls) if tls else None,
            ) as client,
        ):
            client.connect(_CALL_S)
            result = measure(client, server.pids, given.prompts)
    print(json.dumps(result, indent=None if given.json else 2))


if __name__ == "__main__":
    main()
