"""Compares commits and linearizable reads of Kvorum with those of a three-member etcd.

    python -m bench.consensus [--json] [--folder DIR] [--rounds 3] [--seconds 3] [--etcd PATH]
                              [--kills 0] [--baseline PYTHON] [--ops commit,read,store]

All servers are local processes that sync their logs and use mTLS. Values are 300 bytes, about the
size of a manifest. Each client is a process of its own. The systems are:

    kvorum-at-leader      `AsyncNamedValues` and a cluster of three nodes, from the leader's zone;
                          `store` is `AsyncClient.store` of one 4 KiB block on the strong tier
    kvorum-at-follower    the same from another zone, whose node forwards to the leader
    etcd                  unary gRPC calls to the leader
    embedded              the same client program, and three replicas without the rest of a node
    embedded-in-process   calls inside the leader of those, as a node makes them

With --baseline, the nodes and clients of that interpreter's Kvorum replace the last two.
`over_baseline` and `over_etcd` are medians of the ratios of rates in the same round.
`servers_cpu_us` is per call, and the rows `idle` give it per second, for all three nodes.

Rounds interleave the systems, and results are medians over the rounds. --kills N kills the leader
of `embedded` N times and measures the time until another replica acknowledges a commit.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPSConnection
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import trustme

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.clients.kvorum import FINGERPRINT
from kvorum.tools.bench.installation import CURRENT, Installation
from kvorum.tools.bench.worker_pool import cpu_ns
from tests import machine_lock

NAMES: Final = ("n0", "n1", "n2")
OUTSTANDING: Final = (1, 16, 128)
OPS: Final = ("commit", "read", "store")
_START_S: Final = 30.0
_WARM_UP_S: Final = 0.3

Results = dict[tuple[str, str, int], list[dict[str, Any]]]
"""The result of each round, by system, operation and outstanding calls."""


class MemberProcess:
    """A `bench.consensus_member` subprocess."""

    def __init__(self, task: dict[str, object], installation: Installation = CURRENT) -> None:
        self._process = subprocess.Popen(
            [
                *installation.script(Path(__file__).with_name("consensus_member.py")),
                json.dumps(task),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._line()

    def _line(self) -> dict[str, Any]:
        if self._process.stdout is None:
            raise RuntimeError("member process has no stdout pipe")
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError("member process exited unexpectedly")
        found: dict[str, Any] = json.loads(line)
        return found

    def request(self, **command: object) -> dict[str, Any]:
        """Send a command and return its result."""
        if self._process.stdin is None:
            raise RuntimeError("member process has no stdin pipe")
        self._process.stdin.write(json.dumps(command) + "\n")
        self._process.stdin.flush()
        return self._line()

    def kill(self) -> None:
        """Kill the process and wait for it."""
        self._process.kill()
        self._process.wait()


class System(NamedTuple):
    """A client, and for a Kvorum cluster the processes of its nodes."""

    client: MemberProcess
    nodes: Sequence[int] = ()

    def measure(self, op: str, outstanding: int, seconds: float) -> dict[str, Any]:
        """Keep `outstanding` calls in flight, and return the figures or an `error`."""
        before_ns, started_s = cpu_ns(self.nodes), time.monotonic()
        result = self.client.request(op=op, outstanding=outstanding, seconds=seconds)
        if self.nodes and "error" not in result:
            calls = result["ops_s"] * (time.monotonic() - started_s)
            result["servers_cpu_us"] = round((cpu_ns(self.nodes) - before_ns) / 1e3 / calls, 1)
        return result


def write_certificates(folder: Path) -> None:
    """Write a CA and a certificate for each member."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(folder / "ca.pem"))
    for name in NAMES:
        issued = authority.issue_cert(name, "127.0.0.1", "localhost")
        issued.private_key_pem.write_to_path(str(folder / f"{name}.key"))
        for number, blob in enumerate(issued.cert_chain_pems):
            blob.write_to_path(str(folder / f"{name}.pem"), append=number > 0)


def ports(count: int) -> list[int]:
    """Return `count` free ports."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [each.getsockname()[1] for each in sockets]


class Group:
    """Three replica processes."""

    def __init__(self, folder: Path) -> None:
        free = zip(NAMES, ports(len(NAMES)), strict=True)
        self._folder = folder
        self._addresses = {name: f"127.0.0.1:{port}" for name, port in free}
        self.members: dict[str, MemberProcess] = {}

    def start(self, name: str) -> None:
        """Start or restart a replica."""
        self.members[name] = MemberProcess(
            {
                "system": "embedded",
                "node": name,
                "addresses": self._addresses,
                "folder": str(self._folder),
                "certificates": str(self._folder),
            }
        )

    def client(self) -> MemberProcess:
        """Start a client of the leader."""
        address = self._addresses[self.leader()]
        return MemberProcess(
            {"system": "embedded", "address": address, "certificates": str(self._folder)}
        )

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        deadline = time.monotonic() + _START_S
        while time.monotonic() < deadline:
            for name, member in self.members.items():
                if member.request(op="status").get("leads"):
                    return name
            time.sleep(0.1)
        raise RuntimeError(f"no leader elected within {_START_S:.0f} s")

    def fail_over(self) -> float:
        """Kill the leader; return the milliseconds until another replica acknowledges a commit."""
        gone = self.leader()
        self.members.pop(gone).kill()
        begun = time.monotonic()
        while not any(
            "error" not in member.request(op="commit", outstanding=1, seconds=0.0)
            for member in self.members.values()
        ):
            time.sleep(0.005)
        took_ms = (time.monotonic() - begun) * 1000
        self.start(gone)
        applied = self.members[self.leader()].request(op="status")["applied"]
        while self.members[gone].request(op="status")["applied"] < applied:
            time.sleep(0.05)
        return took_ms

    def kill(self) -> None:
        """Kill all replicas."""
        for member in self.members.values():
            member.kill()


@contextmanager
def embedded(folder: Path) -> Iterator[Group]:
    """Run three replicas."""
    group = Group(folder)
    try:
        for name in NAMES:
            group.start(name)
        yield group
    finally:
        group.kill()


@contextmanager
def etcd(folder: Path, program: str) -> Iterator[MemberProcess]:
    """Run three etcd members and yield a client of the leader."""
    free = ports(2 * len(NAMES))
    peers = dict(zip(NAMES, free[:3], strict=True))
    clients = dict(zip(NAMES, free[3:], strict=True))
    cluster = ",".join(f"{name}=https://127.0.0.1:{port}" for name, port in peers.items())
    with ExitStack() as stack:
        for name in NAMES:
            tls = [
                f"--{prefix}{flag}={folder / file}"
                for prefix in ("", "peer-")
                for flag, file in (
                    ("cert-file", f"{name}.pem"),
                    ("key-file", f"{name}.key"),
                    ("trusted-ca-file", "ca.pem"),
                )
            ]
            process = subprocess.Popen(
                [
                    program,
                    f"--name={name}",
                    f"--data-dir={folder / f'etcd-{name}'}",
                    f"--listen-peer-urls=https://127.0.0.1:{peers[name]}",
                    f"--initial-advertise-peer-urls=https://127.0.0.1:{peers[name]}",
                    f"--listen-client-urls=https://127.0.0.1:{clients[name]}",
                    f"--advertise-client-urls=https://127.0.0.1:{clients[name]}",
                    f"--initial-cluster={cluster}",
                    "--client-cert-auth",
                    "--peer-client-cert-auth",
                    "--log-level=error",
                    *tls,
                ],
                stderr=subprocess.DEVNULL,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield _client(stack, folder, clients)


def _client(stack: ExitStack, folder: Path, clients: dict[str, int]) -> MemberProcess:
    """Return a client of the leader."""
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    context.load_cert_chain(folder / "n0.pem", folder / "n0.key")
    deadline = time.monotonic() + _START_S
    for port in itertools.cycle(clients.values()):
        with (
            suppress(OSError),
            closing(HTTPSConnection("127.0.0.1", port, timeout=5, context=context)) as http,
        ):
            http.request("GET", "/metrics")
            if b"\netcd_server_is_leader 1\n" in http.getresponse().read():
                break
        if time.monotonic() > deadline:
            raise RuntimeError(f"etcd elected no leader within {_START_S:.0f} s")
        time.sleep(0.1)
    member = MemberProcess(
        {"system": "etcd", "address": f"127.0.0.1:{port}", "certificates": str(folder)}
    )
    stack.callback(member.kill)
    return member


@contextmanager
def cluster(folder: Path, name: str, installation: Installation) -> Iterator[dict[str, System]]:
    """Run a node in each of three zones; yield a client in the leader's zone and in another."""
    (folder / name).mkdir()
    certificates = Certificates(folder / name)
    settings = LocalSettings(
        memory_bytes=64 << 20,
        directory=folder / name / "cluster",
        drain_s=0.0,
        node_flags=certificates.flags,
        wrap=installation.node,
    )
    with LocalCluster(settings) as running, ExitStack() as stack:
        leader = _shard_leader(running, certificates)
        nodes = [running.process(member.name).pid for member in running.members]
        task = {"endpoints": list(running.endpoints), "tls": certificates.paths}
        zones = {
            "leader": next(one.zone for one in running.members if one.name == leader),
            "follower": next(one.zone for one in running.members if one.name != leader),
        }
        systems = {}
        for role, zone in zones.items():
            client = MemberProcess({**task, "zone": zone}, installation)
            stack.callback(client.kill)
            systems[f"{name}-at-{role}"] = System(client, nodes)
        yield systems


def _shard_leader(running: LocalCluster, certificates: Certificates) -> str:
    deadline = time.monotonic() + _START_S
    with Client(
        running.endpoints, namespace="status", fingerprint=FINGERPRINT, tls=certificates.tls
    ) as client:
        while time.monotonic() < deadline:
            for node in client.status():
                if any(one.group == "shard-0" and one.role == "leader" for one in node.groups):
                    return node.info.name
            time.sleep(0.1)
    raise RuntimeError(f"the shard elected no leader within {_START_S:.0f} s")


def measure(systems: dict[str, System], options: argparse.Namespace) -> Results:
    """Warm the systems up, and measure them in turn."""
    results: Results = {}
    cases = [
        (name, op, outstanding)
        for op in options.ops.split(",")
        for outstanding in OUTSTANDING
        for name, system in systems.items()
        if system.nodes or op != "store"
    ]
    for name, op in dict.fromkeys(case[:2] for case in cases):
        systems[name].measure(op, 1, _WARM_UP_S)
    clusters = {name.partition("-")[0]: one.nodes for name, one in systems.items() if one.nodes}
    for name, nodes in clusters.items():  # first, because garbage collection follows the stores
        before_ns = cpu_ns(nodes)
        time.sleep(options.seconds)
        idle_us = (cpu_ns(nodes) - before_ns) / 1e3 / options.seconds
        results[name, "idle", 0] = [{"servers_cpu_us": round(idle_us, 1)}]
    for _ in range(options.rounds):
        for name, op, outstanding in cases:
            result = systems[name].measure(op, outstanding, options.seconds)
            results.setdefault((name, op, outstanding), []).append(result)
    return results


def add_ratios(results: Results) -> None:
    """Add to each round of Kvorum its rate over that of the baseline and of etcd."""
    for (name, op, outstanding), rounds in results.items():
        if not name.startswith("kvorum-"):
            continue
        others = {"over_baseline": name.replace("kvorum", "baseline"), "over_etcd": "etcd"}
        for key, other in others.items():
            other_rounds = results.get((other, op, outstanding), [])
            if other_rounds and all("ops_s" in one for one in (*rounds, *other_rounds)):
                for own, theirs in zip(rounds, other_rounds, strict=True):
                    own[key] = own["ops_s"] / theirs["ops_s"]


def run(options: argparse.Namespace) -> dict[str, object]:
    """Run all rounds and return the results."""
    folder = Path(tempfile.mkdtemp(prefix="bench-consensus-", dir=options.folder))
    failovers: list[float] = []
    try:
        write_certificates(folder)
        with ExitStack() as stack:
            systems = stack.enter_context(cluster(folder, "kvorum", CURRENT))
            if options.baseline:
                baseline = Installation.at(options.baseline)
                systems |= stack.enter_context(cluster(folder, "baseline", baseline))
            else:
                group = stack.enter_context(embedded(folder))
                systems["embedded"] = System(group.client())
                stack.callback(systems["embedded"].client.kill)
                systems["embedded-in-process"] = System(group.members[group.leader()])
            if options.etcd:
                systems["etcd"] = System(stack.enter_context(etcd(folder, options.etcd)))
            results = measure(systems, options)
            if not options.baseline:
                failovers = sorted(group.fail_over() for _ in range(options.kills))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    add_ratios(results)
    rows: list[dict[str, object]] = [
        {"system": system, "op": op, "outstanding": outstanding}
        | {key: round(median(each[key] for each in found), 2) for key in found[0]}
        for (system, op, outstanding), found in results.items()
        if not any("error" in each for each in found)
    ]
    if failovers:
        rows.append(
            {
                "system": "embedded",
                "op": "failover",
                "kills": len(failovers),
                "p50_ms": round(median(failovers), 1),
                "max_ms": round(failovers[-1], 1),
            }
        )
    errors = [
        f"{system} {op} {outstanding}: {each['error']}"
        for (system, op, outstanding), found in results.items()
        for each in found
        if "error" in each
    ]
    return {"rows": rows, "errors": errors, "rounds": options.rounds, "seconds": options.seconds}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--folder", default=None, help="directory for the logs; use a real disk")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each measurement")
    parser.add_argument("--ops", default=",".join(OPS), help="the operations to measure")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--kills", type=int, default=0, help="number of times to kill the leader")
    mode.add_argument("--baseline", type=Path, metavar="PYTHON", help="another Kvorum to measure")
    parser.add_argument(
        "--etcd", default=shutil.which("etcd") or "", help="path of the etcd binary"
    )
    options = parser.parse_args()
    found = run(options)
    if options.json:
        print(json.dumps(found))
        return
    rows: Any = found["rows"]
    errors: Any = found["errors"]
    for row in rows:
        print("  ".join(f"{key}={value}" for key, value in row.items()))
    for error in errors:
        print(error)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
