"""Ports for a cluster are free, distinct and below the ephemeral range."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.http.listener import PORT_OFFSET
from kvorum.tools.local import ports


def test_ports_are_consecutive_and_can_be_bound() -> None:
    found = ports.free_ports(20)
    assert found == list(range(found[0], found[0] + 20))
    assert ports.taken_ports(found) == []


def test_no_port_is_allocated_twice_or_as_an_http_port_in_any_process() -> None:
    code = (
        "import os; from kvorum.tools.local.ports import free_ports\n"
        "first = free_ports(1); child = os.fork()\n"
        "found = [port for _ in range(5) for port in free_ports(30)]\n"
        "os.write(1, f'{found}\\n'.encode())\n"
        "if child: os.wait(); print(*first)\n"
        "else: input()"
    )
    own = [port for _ in range(5) for port in ports.free_ports(30)]
    command = [sys.executable, "-W", "ignore", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        lines = process.stdout.readline() + process.stdout.readline()
        lines += process.communicate(b"\n")[0]
    found = own + [int(port) for port in re.findall(rb"\d+", lines)]
    assert len({*found, *(port + PORT_OFFSET for port in found)}) == 2 * 451


def test_a_port_is_skipped_if_it_or_its_http_port_is_in_use() -> None:
    ports.free_ports(99)  # a whole range, so that the next port starts a new one
    (last,) = ports.free_ports(1)
    with (
        socket.create_server((ports.LOOPBACK, last + 1)),
        socket.create_server((ports.LOOPBACK, last + 2 + PORT_OFFSET)),
    ):
        assert ports.free_ports(1) == [last + 3]


def test_too_many_ports_are_refused() -> None:
    with pytest.raises(UnavailableError, match="100 consecutive"):
        ports.free_ports(100)


def test_ports_are_below_the_ephemeral_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = int(ports._RANGE_FILE.read_text().split()[0])
    assert max(ports.free_ports(20)) < first
    odd = tmp_path / "range"
    odd.write_text("1024 65000")  # no room below: the usual start is taken
    monkeypatch.setattr(ports, "_RANGE_FILE", odd)
    assert max(ports.free_ports(20)) < 32_768


def test_taken_ports_reports_a_port_in_use() -> None:
    (port,) = ports.free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        assert ports.taken_ports([port]) == [port]
    assert ports.taken_ports([port]) == []
