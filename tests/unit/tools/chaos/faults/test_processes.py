"""Finding a node's processes, and corrupting its arena."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from kvorum.node.bulk.shm import shared_file
from kvorum.node.runtime.arena import Arena
from kvorum.tools.chaos.faults.processes import flip_in_arena, server_at
from kvorum.tools.errors import UnsupportedError
from kvorum.tools.local.ports import LOOPBACK
from kvorum.tools.processes import family


def test_a_server_is_found_by_its_port_until_it_is_gone() -> None:
    with socket.create_server((LOOPBACK, 0)) as server:
        port = server.getsockname()[1]
        assert server_at(port) == os.getpid()
    with pytest.raises(UnsupportedError, match=f"port {port}"):
        server_at(port)


def test_family_includes_child_processes() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert {os.getpid(), child.pid} <= set(family(os.getpid()))
        child.communicate(b"\n")


def test_a_bit_is_flipped_only_in_the_arena() -> None:
    marker, arena = os.urandom(32), Arena(1 << 16)
    descriptor, other = shared_file("kvorum-calls", 1 << 16, writable=True)
    os.close(descriptor)
    arena.view(100, 32)[:] = other[:32] = marker
    assert flip_in_arena(os.getpid(), marker) == 1
    assert bytes(arena.view(100, 32)) == bytes([marker[0] ^ 1]) + marker[1:]
    assert other[:32] == marker
    arena.close()
