"""Compares strong puts across three zones with replicated Redis.

    python -m bench.strong [--json] [--rounds 5] [--seconds 2] [--outstanding 1,4,8] [--folder DIR]
                           [--plain] [--mib 1]

All servers are local processes that sync to the same disk before they acknowledge. Kvorum
acknowledges a put once the block is durable in two zones and its manifest is in the log. Redis is a
primary and two replicas with `appendonly yes` and `appendfsync always`; each client pipelines SET
and `WAIT 1` on its own socket. Kvorum's client uses TCP as it would from another host, not shared
memory. Both compute the value's CRC-32C. Kvorum uses mTLS on every connection, and Redis is
measured with and without it; `--plain` disables TLS for both. `over_redis` compares the rates with
equal TLS settings.

Rounds interleave the systems, and results are medians over the rounds. CPU time is per put and
includes the servers' idle usage, which the `idle` rows give per second. `control_cpu_ms` is
the part of it in Kvorum's control processes.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.clients.kvorum import FINGERPRINT
from kvorum.tools.bench.clients.redis import command, set_head
from kvorum.tools.bench.servers.launch import redis_flags
from kvorum.tools.bench.stream import Stream, open_stream, send_blocks
from kvorum.tools.local.ports import free_ports
from tests import machine_lock

KEYS: Final = 16
_START_S: Final = 60.0
_TICKS: Final = os.sysconf("SC_CLK_TCK")

Put = Callable[[int, int], None]
"""Puts one value, given the writer's index and a sequence number."""


class System:
    """A system under test: its put function, server processes and results."""

    def __init__(self, name: str, pids: list[int], put: Put, control: Sequence[int] = ()) -> None:
        self.control = control
        self.name = name
        self.pids = pids
        self.put = put
        self.rounds: dict[int, list[dict[str, float]]] = {}
        self.idle: list[float] = []

    def measure_idle(self, seconds: float) -> None:
        """Measure the servers' idle CPU usage."""
        cpu, start = sum(map(_cpu_s, self.pids)), time.monotonic()
        time.sleep(seconds)
        spent_s = sum(map(_cpu_s, self.pids)) - cpu
        self.idle.append(spent_s / (time.monotonic() - start) * 1e3)

    def measure(self, outstanding: int, seconds: float) -> None:
        """Run puts on `outstanding` threads for `seconds`."""
        times: list[float] = []
        end = time.monotonic() + seconds

        def work(writer: int) -> None:
            number = 0
            while time.monotonic() < end:
                start = time.perf_counter()
                self.put(writer, number)
                times.append(time.perf_counter() - start)
                number += 1

        cpu, own = sum(map(_cpu_s, self.pids)), time.process_time()
        control, start = sum(map(_cpu_s, self.control)), time.monotonic()
        with ThreadPoolExecutor(outstanding) as pool:
            list(pool.map(work, range(outstanding)))  # raises a writer's error
        wall_s = time.monotonic() - start
        times.sort()
        self.rounds.setdefault(outstanding, []).append(
            {
                "ops_s": len(times) / wall_s,
                "p50_ms": median(times) * 1e3,
                "p99_ms": times[min(len(times) * 99 // 100, len(times) - 1)] * 1e3,
                "servers_cpu_ms": (sum(map(_cpu_s, self.pids)) - cpu) / len(times) * 1e3,
                "control_cpu_ms": (sum(map(_cpu_s, self.control)) - control) / len(times) * 1e3,
                "client_cpu_ms": (time.process_time() - own) / len(times) * 1e3,
            }
        )

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the idle row, then the medians for each number of outstanding puts."""
        yield {"system": self.name, "op": "idle", "servers_cpu_ms": round(median(self.idle), 2)}
        for outstanding, rounds in self.rounds.items():
            values = {name: round(median(r[name] for r in rounds), 2) for name in rounds[0]}
            yield {"system": self.name, "op": "put", "outstanding": outstanding, **values}


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


@contextmanager
def kvorum_cluster(folder: Path, certificates: Certificates | None, size: int) -> Iterator[System]:
    """Run a Kvorum cluster with one node in each of three zones."""
    settings = LocalSettings(
        memory_bytes=64 << 20,
        directory=folder,
        drain_s=0.0,
        node_flags=certificates.flags if certificates else {},
    )
    with LocalCluster(settings) as cluster:
        client = Client(
            cluster.endpoints,
            namespace="bench",
            fingerprint=FINGERPRINT,
            policy=NamespacePolicy(tier="strong"),
            zone=cluster.members[0].zone,
            tls=certificates.tls if certificates else None,
            settings=ClientSettings(transport="tcp"),
        )
        data = os.urandom(size)

        def put(writer: int, number: int) -> None:
            tokens = [writer * KEYS + number % KEYS] * 16
            result = client.store(tokens, [data], overwrite=True)
            if not result or len(result.zones) < 2:
                raise RuntimeError(f"put not stored in two zones: {result.errors}")

        with client:
            client.connect(_START_S)
            _wait(lambda: bool(client.store([0] * 16, [data], overwrite=True)))
            nodes = [psutil.Process(cluster.process(m.name).pid) for m in cluster.members]
            pids = [one.pid for node in nodes for one in (node, *node.children())]
            yield System(
                "kvorum+tls" if certificates else "kvorum", pids, put, [node.pid for node in nodes]
            )


@contextmanager
def redis(folder: Path, certificates: Certificates | None, size: int) -> Iterator[System]:
    """Run a Redis primary and two replicas that sync every write."""
    ports = free_ports(3)
    tls = certificates.paths if certificates else {}
    target = {"port": ports[0], "tls": tls}
    with ExitStack() as stack:
        servers = []
        for port in ports:
            (folder / str(port)).mkdir(parents=True)
            program = [
                "redis-server", *redis_flags(port, tls), "--dir", str(folder / str(port)),
                "--appendonly", "yes", "--appendfsync", "always",
                "--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0",
            ]  # fmt: skip
            if port != ports[0]:
                program += ["--replicaof", "127.0.0.1", str(ports[0])]
            server = stack.enter_context(subprocess.Popen(program, stdout=subprocess.DEVNULL))
            stack.callback(server.kill)
            servers.append(server)
        streams: dict[int, Stream] = {}
        data = memoryview(os.urandom(size))
        wait = b"\r\n" + command(b"WAIT", b"1", b"10000")

        def put(writer: int, number: int) -> None:
            if writer not in streams:
                streams[writer] = stack.enter_context(closing(open_stream(target)))
            head = set_head(b"%d:%d" % (writer, number % KEYS), size)
            send_blocks(streams[writer], (data,), (head, wait), crc=True)
            streams[writer].expect(b"+OK\r\n")
            if (replicas := _count(streams[writer])) < 1:
                raise RuntimeError(f"Redis put reached {replicas} replicas")

        _wait(lambda: _synced(target))
        put(0, 0)
        yield System("redis+tls" if tls else "redis", [server.pid for server in servers], put)


def _count(stream: Stream) -> int:
    """Receive the response to a WAIT, which has one digit."""
    response = bytearray(len(b":0\r\n"))
    stream.receive((memoryview(response),))
    return int(response[1:])


def _synced(target: dict[str, Any]) -> bool:
    try:
        with closing(open_stream(target)) as stream:
            stream.send((command(b"SET", b"ready", b"1"), command(b"WAIT", b"2", b"100")))
            stream.expect(b"+OK\r\n")
            return _count(stream) == 2
    except OSError:
        return False


def _wait(check: Callable[[], bool]) -> None:
    end = time.monotonic() + _START_S
    while not check():
        if time.monotonic() > end:
            raise RuntimeError(f"servers not ready within {_START_S:.0f} s")
        time.sleep(0.1)


def compare(rows: list[dict[str, Any]]) -> None:
    """Add `over_redis` to Kvorum's rows."""
    puts = {(row["system"], row["outstanding"]): row for row in rows if row["op"] == "put"}
    for (name, outstanding), row in puts.items():
        if name.startswith("kvorum"):
            other = puts[name.replace("kvorum", "redis"), outstanding]
            row["over_redis"] = round(row["ops_s"] / other["ops_s"], 2)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Compare strong puts with Redis and WAIT 1.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--outstanding", default="1,4,8")
    parser.add_argument("--folder", type=Path, default=None)
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--mib", type=int, default=1, help="size of a value")
    given = parser.parse_args()
    size = given.mib << 20
    if shutil.which("redis-server") is None:
        sys.exit("redis-server is not installed")
    with tempfile.TemporaryDirectory(dir=given.folder) as scratch, ExitStack() as stack:
        certificates = None if given.plain else Certificates(Path(scratch))
        systems = [
            stack.enter_context(kvorum_cluster(Path(scratch) / "kvorum", certificates, size)),
            stack.enter_context(redis(Path(scratch) / "redis", None, size)),
        ]
        if certificates is not None:
            systems.append(
                stack.enter_context(redis(Path(scratch) / "redis-tls", certificates, size))
            )
        for _ in range(given.rounds):
            for system in systems:
                system.measure_idle(given.seconds)
            for outstanding in map(int, given.outstanding.split(",")):
                for system in systems:
                    system.measure(outstanding, given.seconds)
        rows = [row for system in systems for row in system.rows()]
    compare(rows)
    if given.json:
        print(json.dumps({"rows": rows}))
        return
    for row in rows:
        print("  ".join(f"{name}={value}" for name, value in row.items()))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
