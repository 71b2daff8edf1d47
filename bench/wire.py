"""Compares the bulk plane's throughput with raw sockets, using one blocking client.

    python -m bench.wire [--json] [--rounds N] [--profile FILE]

Each round runs every case on every subject, so noise affects all of them equally; results are
medians over the rounds. The client and the servers have one core each. The bulk client and the node
verify the CRC-32C of every frame they receive; the raw sockets verify nothing.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from bench.wire_client import BulkClient, RawClient
from bench.wire_server import UNIX_SEND_BYTES
from kvorum.cli.output import Table

MIB: Final = 1 << 20
CASES: Final = ((MIB, 1), (4 * MIB, 1), (16 * MIB, 1), (65_536, 256))
LOOKUPS: Final = 300
ROUNDS_DEFAULT: Final = 9
Samples: TypeAlias = "dict[tuple[str, str, int, int], list[float]]"
"""Seconds by (subject, operation, block bytes, blocks), one for each round."""

_ROOT: Final = Path(__file__).parents[1]


@contextlib.contextmanager
def server(*arguments: str) -> Iterator[dict[str, str]]:
    """Run a server subprocess and yield its addresses."""
    command = [sys.executable, "-m", "bench.wire_server", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=_ROOT)
    try:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())
    finally:
        process.terminate()
        process.wait()


def connect(where: str) -> socket.socket:
    """Connect to `host:port` or to the path of a Unix socket."""
    if where.startswith("/"):
        connection = socket.socket(socket.AF_UNIX)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BYTES)
        connection.connect(where)
        return connection
    host, _, port = where.rpartition(":")
    connection = socket.create_connection((host, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def timed(work: Callable[..., None], *arguments: object) -> float:
    """Return the wall time of a call, in seconds."""
    start = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - start


def measure(subjects: dict[str, BulkClient | RawClient], rounds: int) -> Samples:
    """Measure every case with every subject, after one warm-up round."""
    samples: Samples = defaultdict(list)
    buffer = memoryview(bytearray(os.urandom(16 * MIB)))
    into = memoryview(bytearray(16 * MIB))
    for number in range(rounds + 1):
        for size, count in CASES:
            blocks = [buffer[i * size : (i + 1) * size] for i in range(count)]
            targets = [into[i * size : (i + 1) * size] for i in range(count)]
            names = list(subjects)
            turn = number % len(names)
            for name in names[turn:] + names[:turn]:
                subject = subjects[name]
                subject.prepare(blocks)
                repeats = max(1, 16 * MIB // (size * count))
                put = statistics.median(timed(subject.put) for _ in range(repeats))
                get = statistics.median(timed(subject.get, targets) for _ in range(repeats))
                if number:
                    samples[name, "put", size, count].append(put)
                    samples[name, "get", size, count].append(get)
        print(f"round {number} of {rounds}", file=sys.stderr, flush=True)
    if into != buffer:
        raise RuntimeError("received bytes differ from those sent")
    return samples


class Row(NamedTuple):
    """The result of one case; rates are in GB/s."""

    path: str
    op: str
    size_bytes: int
    count: int  # type: ignore[assignment]  # shadows tuple.count, which is unused
    kvorum: float
    raw: float
    ratio: float


def row(samples: Samples, path: str, operation: str, size: int, count: int) -> Row:
    """Return the medians of one case over one kind of socket."""
    rates = [
        size * count / statistics.median(samples[f"{name} {path}", operation, size, count]) / 1e9
        for name in ("kvorum", "raw")
    ]
    return Row._make((path, operation, size, count, *rates, rates[0] / rates[1]))


def lookups(client: BulkClient) -> tuple[float, float]:
    """Return p50 and p99 of a lookup of one block, in microseconds."""
    taken = sorted(timed(client.lookup) for _ in range(LOOKUPS))
    return taken[len(taken) // 2] * 1e6, taken[len(taken) * 99 // 100] * 1e6


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="python -m bench.wire", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--rounds", type=int, default=ROUNDS_DEFAULT, help="measured rounds")
    parser.add_argument("--profile", default="", help="write a profile of the server's loop here")
    arguments = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) > 1:
        os.sched_setaffinity(0, {cores[0]})
    core = str(cores[-1])
    with contextlib.ExitStack() as stack:
        bulk = stack.enter_context(server("bulk", core, arguments.profile))
        raw = stack.enter_context(server("raw", core))
        subjects: dict[str, BulkClient | RawClient] = {}
        for kind in ("tcp", "unix"):
            subjects[f"raw {kind}"] = RawClient(stack.enter_context(connect(raw[kind])))
            subjects[f"kvorum {kind}"] = BulkClient(stack.enter_context(connect(bulk[kind])))
        samples = measure(subjects, arguments.rounds)
        client = subjects["kvorum unix"]
        assert isinstance(client, BulkClient)
        p50_us, p99_us = lookups(client)
    rows = [
        row(samples, kind, operation, size, count)
        for kind in ("tcp", "unix")
        for size, count in CASES
        for operation in ("get", "put")
    ]
    result: dict[str, object] = {
        "rounds": arguments.rounds,
        "rows": [one._asdict() for one in rows],
    }
    result["lookup_us"] = {"p50": p50_us, "p99": p99_us}
    if arguments.json:
        print(json.dumps(result))
        return
    cells: list[tuple[str, ...]] = [
        (
            one.path,
            one.op,
            f"{one.count} x {one.size_bytes >> 10} KiB",
            f"{one.kvorum:.2f}",
            f"{one.raw:.2f}",
            f"{one.ratio:.2f}",
        )
        for one in rows
    ]
    columns = ("path", "op", "blocks", "kvorum", "raw", "ratio")
    print(Table("GB/s, medians", columns, cells, left=("path", "op", "blocks")).plain())
    print(f"lookup over the Unix socket: p50 {p50_us:.0f} us, p99 {p99_us:.0f} us")


if __name__ == "__main__":
    main()
