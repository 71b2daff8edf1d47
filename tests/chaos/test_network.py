"""The fault injectors work: one-way packet loss, sync failures and clock skew."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.chaos.network import CLIENTS, Network
from tests.chaos.shim import Shim, compile_shim
from tests.chaos.test_chaos import needs_root

pytestmark = pytest.mark.slow

_SEND = """
import socket, sys
socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", (sys.argv[1], 9))
"""
_RECEIVE = """
import socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.bind((sys.argv[1], 9))
print("bound", flush=True)
s.settimeout(float(sys.argv[2]))
try:
    print(s.recvfrom(9)[1][0])
except TimeoutError:
    print("nothing")
"""


def received_from(network: Network, source: str, target: str, wait_s: float) -> str:
    """Send a packet from `source`; return the sender that `target` sees, or "nothing"."""
    address = network.address(target)
    command = [*network.command(target), sys.executable, "-c", _RECEIVE, address, str(wait_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as receiver:
        assert receiver.stdout is not None
        assert receiver.stdout.readline() == "bound\n"
        where = [] if source == CLIENTS else network.command(source)
        subprocess.run([*where, sys.executable, "-c", _SEND, address], check=True, timeout=20)
        return receiver.stdout.readline().strip()


@pytest.mark.smoke
@needs_root
def test_cut_drops_packets_in_one_direction_until_healed() -> None:
    with Network(("a", "b")) as network:
        assert received_from(network, "a", "b", 10.0) == network.address("a")
        assert received_from(network, CLIENTS, "b", 10.0) == network.address(CLIENTS)
        network.cut("a", "b")
        network.cut("a", "b")
        network.cut(CLIENTS, "b")
        assert received_from(network, "a", "b", 0.5) == "nothing"
        assert received_from(network, CLIENTS, "b", 0.5) == "nothing"
        assert received_from(network, "b", "a", 10.0) == network.address("b")
        network.heal()
        assert not network.cuts
        assert received_from(network, "a", "b", 10.0) == network.address("a")
    names = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
    assert f"kvorum-{os.getpid()}-" not in names


@needs_root
def test_only_network_namespaces_of_dead_runs_are_removed() -> None:
    ended = subprocess.Popen(["true"])
    ended.wait()
    names = [f"kvorum-{pid}-x" for pid in (ended.pid, os.getppid())]
    try:
        for name in names:
            subprocess.run(["ip", "netns", "add", name], check=True)
        with Network(()):
            listed = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True)
        assert [name in listed.stdout for name in names] == [False, True]
    finally:
        for name in names:
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)


def test_shim_injects_and_clears_sync_failures_and_clock_skew(
    tmp_path: Path,
) -> None:
    shim = Shim(compile_shim(tmp_path), tmp_path / "faults")
    script = """
import os, sys, time
for line in sys.stdin:
    with open(sys.argv[1], "wb") as file:
        for sync in (os.fsync, os.fdatasync):
            try:
                sync(file.fileno())
            except OSError as error:
                print(error.errno, end=" ")
    print(time.time(), time.monotonic(), flush=True)
"""
    command = ["env", *shim.environment, sys.executable, "-c", script, str(tmp_path / "file")]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def observed() -> tuple[list[str], float, float]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("\n")
            *errors, wall, monotonic = process.stdout.readline().split()
            return errors, float(wall) - time.time(), float(monotonic) - time.monotonic()

        errors, skew_s, _ = observed()
        assert (errors, abs(skew_s) < 10) == ([], True)
        shim.fail_syncs(5)
        shim.skew(-3_600.25)
        errors, skew_s, drift_s = observed()
        assert errors == ["5", "5"]
        assert shim.refused == 2
        assert abs(skew_s + 3_600.25) < 10
        assert abs(drift_s) < 10
        shim.fail_syncs(0)
        shim.skew(0.0)
        errors, skew_s, _ = observed()
        assert (errors, abs(skew_s) < 10) == ([], True)
        process.stdin.close()
