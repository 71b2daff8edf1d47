"""Nodes are found by their ports and with all their processes."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from kvorum.cli.chaos.faults.processes import family, server_at
from kvorum.cli.errors import UnsupportedError
from kvorum.cli.local.ports import LOOPBACK


def test_a_server_is_found_by_its_port_until_it_is_gone() -> None:
    with socket.create_server((LOOPBACK, 0)) as server:
        port = server.getsockname()[1]
        assert server_at(port) == os.getpid()
    with pytest.raises(UnsupportedError, match=f"port {port}"):
        server_at(port)


def test_a_child_belongs_to_the_family_whichever_thread_started_it() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert {os.getpid(), child.pid} <= set(family(os.getpid()))
        child.communicate(b"\n")
