"""CPU time and wake-ups of idle nodes, with and without namespaces: `python -m bench.idle`.

Every case has its own cluster with mutual TLS: three members, and a host node with a disk.
All run at once, so that they are measured in the same seconds. Each namespace has a few blocks.
A wake-up is a voluntary context switch of any thread of a node's two processes.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click
import numpy as np
import psutil

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, NamespacePolicy
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.clients.kvorum import FINGERPRINT
from kvorum.tools.bench.installation import CURRENT, Installation
from tests import machine_lock

_LOCALITIES: Final = ("spread", "local", "host")
_BLOCKS: Final = 4
_START_S: Final = 120.0
_SETTLE_S: Final = 25.0
"""Two rounds of anti-entropy, which compares the new blocks."""


@contextlib.contextmanager
def idle_cluster(installation: Installation, namespaces: int) -> Iterator[LocalCluster]:
    """Start a cluster, and store a prompt in each of its namespaces."""
    with tempfile.TemporaryDirectory() as directory:
        certificates = Certificates(Path(directory))
        settings = LocalSettings(
            hosts=1,
            memory_bytes=64 << 20,
            disk_bytes=1 << 30,
            node_flags=certificates.flags,
            start_s=_START_S,
            drain_s=0.1,
            wrap=installation.node,
        )
        with LocalCluster(settings) as cluster:
            for number in range(namespaces):
                with Client(
                    cluster.endpoints,
                    namespace=f"idle-{number}",
                    fingerprint=FINGERPRINT,
                    zone="a",
                    tls=certificates.tls,
                    policy=NamespacePolicy(locality=_LOCALITIES[number % len(_LOCALITIES)]),
                ) as client:
                    client.connect(_START_S)
                    tokens = np.arange(_BLOCKS * FINGERPRINT.block_tokens)
                    if not client.store(tokens, [bytes(4_096)] * _BLOCKS):
                        raise click.ClickException(f"a store failed in {client.namespace}")
            yield cluster


def _wake_ups(process: psutil.Process) -> int:
    """Linux counts context switches by thread, and accepts a thread's id as that of a process."""
    count = 0
    for thread in process.threads():
        with contextlib.suppress(psutil.NoSuchProcess):
            count += psutil.Process(thread.id).num_ctx_switches().voluntary
    return count


def usage(cluster: LocalCluster) -> np.ndarray:
    """Return the CPU seconds and the wake-ups so far: the members' mean, and the host node's."""

    def of_node(name: str) -> tuple[float, int]:
        node = psutil.Process(cluster.process(name).pid)
        processes = (node, *node.children(recursive=True))
        return sum(sum(one.cpu_times()[:2]) for one in processes), sum(map(_wake_ups, processes))

    groups = cluster.members, cluster.hosts
    return np.array([np.mean([of_node(one.name) for one in nodes], axis=0) for nodes in groups])


@click.command(help=__doc__)
@click.option("--namespaces", type=click.IntRange(0, 1_000), multiple=True, default=(0, 100))
@click.option("--seconds", type=click.FloatRange(1), default=60.0, help="Length of a round.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@click.option(
    "--baseline",
    type=click.Path(path_type=Path, exists=True),
    metavar="PYTHON",
    help="Also measure the nodes of this interpreter or virtual environment.",
)
def main(namespaces: Sequence[int], seconds: float, rounds: int, baseline: Path | None) -> None:
    """Run the benchmark, and print each case's medians in percent of a core and per second."""
    installations = {"kvorum": CURRENT}
    if baseline:
        installations["baseline"] = Installation.at(baseline)
    cases = [(name, count) for name in installations for count in namespaces]
    with contextlib.ExitStack() as stack:
        clusters = [
            stack.enter_context(idle_cluster(installations[name], count)) for name, count in cases
        ]
        time.sleep(_SETTLE_S)
        totals = [[*map(usage, clusters)]]
        for _ in range(rounds):
            time.sleep(seconds)
            totals.append([*map(usage, clusters)])
    rates = np.median(np.diff(totals, axis=0), axis=0) / seconds
    for (name, count), of_case in zip(cases, rates, strict=True):
        member, host = (f"{100 * cpu:5.2f} %, {wakes:4.0f} wake-ups/s" for cpu, wakes in of_case)
        print(f"{name:8} {count:4} namespaces: member {member}; host node {host}")


if __name__ == "__main__":
    machine_lock.acquire()
    main()
