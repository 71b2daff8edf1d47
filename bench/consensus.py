"""Compares commits and linearizable reads of three embedded replicas with a three-member etcd.

    python -m bench.consensus [--json] [--folder DIR] [--rounds 3] [--seconds 3] [--etcd PATH]
                              [--kills 0]

All six are local processes that sync their logs and use mTLS. Commands are 308 bytes, about the
size of a manifest. One client program measures both systems from another process, over one gRPC
channel with mTLS to the leader. The rows `embedded-in-process` call the backend inside the leader,
as a node does; they have no counterpart in etcd. Rounds interleave the systems, and results are
medians over the rounds. --kills N kills the leader N times and measures the time until another
replica acknowledges a commit.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPSConnection
from pathlib import Path
from statistics import median
from typing import Any, Final

import trustme

NAMES: Final = ("n0", "n1", "n2")
OUTSTANDING: Final = (1, 16, 128)
OPS: Final = ("commit", "read")
_START_S: Final = 30.0


class MemberProcess:
    """A `bench.consensus_member` subprocess."""

    def __init__(self, task: dict[str, object]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "bench.consensus_member", json.dumps(task)],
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


def run(options: argparse.Namespace) -> dict[str, object]:
    """Run all rounds and return the results."""
    folder = Path(tempfile.mkdtemp(prefix="bench-consensus-", dir=options.folder))
    results: dict[tuple[str, str, int], list[dict[str, Any]]] = {}
    try:
        write_certificates(folder)
        with ExitStack() as stack:
            group = stack.enter_context(embedded(folder))
            systems = {"embedded": group.client()}
            stack.callback(systems["embedded"].kill)
            systems["embedded-in-process"] = group.members[group.leader()]
            if options.etcd:
                systems["etcd"] = stack.enter_context(etcd(folder, options.etcd))
            for _ in range(options.rounds):
                for op in OPS:
                    for outstanding in OUTSTANDING:
                        for name, member in systems.items():
                            result = member.request(
                                op=op, outstanding=outstanding, seconds=options.seconds
                            )
                            results.setdefault((name, op, outstanding), []).append(result)
            failovers = sorted(group.fail_over() for _ in range(options.kills))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    rows: list[dict[str, object]] = [
        {"system": system, "op": op, "outstanding": outstanding}
        | {key: median(each[key] for each in found) for key in found[0]}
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
    errors = [str(each["error"]) for found in results.values() for each in found if "error" in each]
    return {"rows": rows, "errors": errors, "rounds": options.rounds, "seconds": options.seconds}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--folder", default=None, help="directory for the logs; use a real disk")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each measurement")
    parser.add_argument("--kills", type=int, default=0, help="number of times to kill the leader")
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
    main()
