"""Strong puts of 1 MiB over three zones, beside three Redis in the same minutes.

    python -m bench.strong [--json] [--rounds 5] [--seconds 2] [--outstanding 1,4,8] [--folder DIR]
                           [--plain]

All six servers are processes of this machine and sync to the same disk before they acknowledge.
Ours is a three-zone cluster and its client: a put is answered once two zones hold the block durably
and its manifest is in the log. Redis is a primary with two replicas, all with `appendonly yes` and
`appendfsync always`; each client sends SET and `WAIT 1` together over a socket of its own. Ours
speaks mTLS wherever it speaks TCP; Redis is measured both with mTLS and without, or with `--plain`
all do without. Rounds interleave the systems. Times are medians over the rounds of each round's
median; CPU is that of all servers and of the client, a put, what servers take while they idle
included: the rows `idle` say how much that is in a second.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from bench.certificates import Certificates
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.bench.clients.kvorum import FINGERPRINT
from kvorum.cli.local.ports import free_ports
from kvorum.client import Client, NamespacePolicy

SIZE: Final = 1 << 20
KEYS: Final = 16
_START_S: Final = 60.0
_TICKS: Final = os.sysconf("SC_CLK_TCK")

Put = Callable[[int, int], None]
"""Puts one value, given who puts it and its number."""


class System:
    """Something that is measured: what puts, and whose CPU time counts."""

    def __init__(self, name: str, pids: list[int], put: Put) -> None:
        self.name = name
        self.pids = pids
        self.put = put
        self.rounds: dict[int, list[dict[str, float]]] = {}
        self.idle: list[float] = []

    def rest(self, seconds: float) -> None:
        """Measure what the servers take while nobody puts."""
        cpu, start = sum(map(_cpu_s, self.pids)), time.monotonic()
        time.sleep(seconds)
        spent_s = sum(map(_cpu_s, self.pids)) - cpu
        self.idle.append(spent_s / (time.monotonic() - start) * 1e3)

    def measure(self, outstanding: int, seconds: float) -> None:
        """Put for some seconds with so many threads."""
        times: list[float] = []
        end = time.monotonic() + seconds

        def work(who: int) -> None:
            number = 0
            while time.monotonic() < end:
                start = time.perf_counter()
                self.put(who, number)
                times.append(time.perf_counter() - start)
                number += 1

        cpu, own = sum(map(_cpu_s, self.pids)), time.process_time()
        start = time.monotonic()
        threads = [threading.Thread(target=work, args=(who,)) for who in range(outstanding)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        wall_s = time.monotonic() - start
        times.sort()
        self.rounds.setdefault(outstanding, []).append(
            {
                "ops_s": len(times) / wall_s,
                "p50_ms": median(times) * 1e3,
                "p99_ms": times[min(len(times) * 99 // 100, len(times) - 1)] * 1e3,
                "servers_cpu_ms": (sum(map(_cpu_s, self.pids)) - cpu) / len(times) * 1e3,
                "client_cpu_ms": (time.process_time() - own) / len(times) * 1e3,
            }
        )

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the medians, a row for each number of puts outstanding."""
        yield {"system": self.name, "op": "idle", "servers_cpu_ms": round(median(self.idle), 2)}
        for outstanding, rounds in self.rounds.items():
            values = {name: round(median(r[name] for r in rounds), 2) for name in rounds[0]}
            yield {"system": self.name, "op": "put", "outstanding": outstanding, **values}


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


@contextmanager
def ours(folder: Path, certificates: Certificates | None) -> Iterator[System]:
    """Three zones of one node each."""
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
        )
        data = os.urandom(SIZE)

        def put(who: int, number: int) -> None:
            tokens = [who * KEYS + number % KEYS] * 16
            result = client.store(tokens, [data], overwrite=True)
            if not result or len(result.zones) < 2:
                raise RuntimeError(f"not stored: {result.errors}")

        with client:
            client.connect(_START_S)
            _wait(lambda: bool(client.store([0] * 16, [data], overwrite=True)))
            nodes = [psutil.Process(cluster.process(m.name).pid) for m in cluster.members]
            pids = [one.pid for node in nodes for one in (node, *node.children())]
            yield System("kvorum+tls" if certificates else "kvorum", pids, put)


@contextmanager
def redis(folder: Path, certificates: Certificates | None) -> Iterator[System]:
    """A primary with two replicas, all of which sync every write."""
    ports = free_ports(3)
    context = None if certificates is None else certificates.context()
    secure = [] if certificates is None else [
        "--port", "0", "--tls-replication", "yes",
        "--tls-ca-cert-file", str(certificates.paths["ca"]),
        "--tls-cert-file", str(certificates.paths["cert"]),
        "--tls-key-file", str(certificates.paths["key"]),
    ]  # fmt: skip
    with ExitStack() as stack:
        servers = []
        for port in ports:
            (folder / str(port)).mkdir(parents=True)
            command = [
                "redis-server", *secure, "--tls-port" if secure else "--port", str(port),
                "--bind", "127.0.0.1", "--dir", str(folder / str(port)),
                "--appendonly", "yes", "--appendfsync", "always", "--save", "",
                "--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0",
            ]  # fmt: skip
            if port != ports[0]:
                command += ["--replicaof", "127.0.0.1", str(ports[0])]
            server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
            stack.callback(server.kill)
            servers.append(server)
        sockets: dict[int, tuple[socket.socket, Any]] = {}
        data = os.urandom(SIZE)

        def put(who: int, number: int) -> None:
            if who not in sockets:
                made = _connect(ports[0], context)
                stack.callback(made.close)
                sockets[who] = made, made.makefile("rb")
            wire, answers = sockets[who]
            key = b"%d:%d" % (who, number % KEYS)
            head = b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n" % (len(key), key, SIZE)
            wire.sendall(head)
            wire.sendall(data)
            wire.sendall(b"\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$5\r\n10000\r\n")
            stored, zones = answers.readline(), answers.readline()
            if stored != b"+OK\r\n" or zones not in (b":1\r\n", b":2\r\n"):
                raise RuntimeError(f"not stored: {stored!r} {zones!r}")

        _wait(lambda: _synced(ports[0], context))
        put(0, 0)
        yield System("redis+tls" if secure else "redis", [server.pid for server in servers], put)


def _connect(port: int, context: ssl.SSLContext | None) -> socket.socket:
    made = socket.create_connection(("127.0.0.1", port))
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made if context is None else context.wrap_socket(made, server_hostname="127.0.0.1")


def _synced(port: int, context: ssl.SSLContext | None) -> bool:
    try:
        with _connect(port, context) as wire:
            wire.sendall(b"INFO replication\r\n")
            return wire.recv(65_536).count(b"state=online") == 2
    except OSError:
        return False


def _wait(check: Callable[[], bool]) -> None:
    end = time.monotonic() + _START_S
    while not check():
        if time.monotonic() > end:
            raise RuntimeError("a system did not start in time")
        time.sleep(0.1)


def main() -> None:
    """Measure both systems, and print a row for each and each number of puts outstanding."""
    parser = argparse.ArgumentParser(description="Strong puts beside Redis with WAIT 1.")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--outstanding", default="1,4,8")
    parser.add_argument("--folder", type=Path, default=None)
    parser.add_argument("--plain", action="store_true")
    given = parser.parse_args()
    if shutil.which("redis-server") is None:
        sys.exit("redis-server is not installed")
    with tempfile.TemporaryDirectory(dir=given.folder) as scratch, ExitStack() as stack:
        certificates = None if given.plain else Certificates(Path(scratch))
        systems = [
            stack.enter_context(ours(Path(scratch) / "kvorum", certificates)),
            stack.enter_context(redis(Path(scratch) / "redis", None)),
        ]
        if certificates is not None:
            systems.append(stack.enter_context(redis(Path(scratch) / "redis-tls", certificates)))
        for _ in range(given.rounds):
            for system in systems:
                system.rest(given.seconds)
            for outstanding in map(int, given.outstanding.split(",")):
                for system in systems:
                    system.measure(outstanding, given.seconds)
        rows = [row for system in systems for row in system.rows()]
    if given.json:
        print(json.dumps({"rows": rows}))
        return
    for row in rows:
        print("  ".join(f"{name}={value}" for name, value in row.items()))


if __name__ == "__main__":
    main()
