"""The two processes of a node: their privileges, and that neither outlives the other."""

from __future__ import annotations

import asyncio
import mmap
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.member.server import Node
from kvorum.node.runtime.clock import Clock
from kvorum.tools.errors import ExitCode
from tests.integration.node.conftest import Process, node_process
from tests.integration.node.rig import CALL_S, MIB, Caller, config, local_file, part, running
from tests.integration.support.settling import eventually_async

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

MEMORY = 64 * MIB


@pytest.fixture
def process(tmp_path: Path) -> Iterator[Process]:
    """A node into which a test may inject faults."""
    with node_process(tmp_path, flags=("--memory", str(MEMORY))) as running:
        yield running


def data_process(process: Process) -> psutil.Process:
    [child] = psutil.Process(process.popen.pid).children()
    return child


def test_a_node_ends_when_its_data_process_dies(process: Process) -> None:
    data_process(process).kill()
    assert process.popen.wait(CALL_S) == ExitCode.UNAVAILABLE
    assert "data process exited with status -9; stopping the node" in process.log.read_text()


def test_the_data_process_ends_when_the_node_is_killed(process: Process) -> None:
    child = data_process(process)
    process.end(signal.SIGKILL)
    child.wait(CALL_S)


def test_signals_to_both_let_the_node_drain_first(process: Process) -> None:
    """Method: what a terminal's Ctrl-C does, to the data process first."""
    child = data_process(process)
    child.send_signal(signal.SIGINT)
    child.send_signal(signal.SIGTERM)
    assert process.end(signal.SIGINT) == 0
    child.wait(CALL_S)
    assert "data process" not in process.log.read_text()


def test_node_serves_after_both_processes_are_suspended_and_resumed(process: Process) -> None:
    both = (psutil.Process(process.popen.pid), data_process(process))
    for one in both:
        one.suspend()
    for one in both:
        one.resume()

    async def store() -> None:
        async with Caller(process.address) as caller:
            await caller.create()
            await caller.put([part(b"data")])

    asyncio.run(store())


def test_data_process_loads_no_grpc_and_uses_little_memory(process: Process) -> None:
    """Goal: neither gRPC nor protobuf is in it, and what it has to itself is small."""
    child = data_process(process)
    loaded = Path(f"/proc/{child.pid}/maps").read_text()
    assert "grpc" not in loaded
    assert "upb" not in loaded
    assert child.memory_full_info().uss - MEMORY < 35 * MIB


def test_other_processes_cannot_map_the_arena_for_writing(process: Process) -> None:
    """Method: open the memory file through /proc, as its owner may; map it for writing."""
    pid = data_process(process).pid
    file = next(
        link for link in Path(f"/proc/{pid}/fd").iterdir() if "kvorum-arena" in str(link.readlink())
    )
    descriptor = os.open(file, os.O_RDWR)
    try:
        with pytest.raises(PermissionError):
            mmap.mmap(descriptor, MEMORY)
        with pytest.raises(PermissionError):
            os.ftruncate(descriptor, 0)
        mmap.mmap(descriptor, MEMORY, prot=mmap.PROT_READ).close()
    finally:
        os.close(descriptor)


async def test_the_status_counts_the_arena_once() -> None:
    async with running(local_file(), memory=256 * MIB) as [node], Caller(node.address) as caller:
        await eventually_async(lambda: not node._arena.is_prefaulting)
        own = psutil.Process().memory_info().rss
        status = await caller.status()
        assert own <= status.resident_bytes < own + 128 * MIB


async def test_data_process_startup_failure_is_reported() -> None:
    """Method: the directory for the Unix socket does not exist."""
    node = Node(config(unix_dir="/does/not/exist"), local_file(), Clock(), 1)
    with pytest.raises(InvalidArgumentError) as caught:
        await node.serve()
    assert "bulk server cannot listen" in str(caught.value)


async def test_calls_fail_with_a_typed_error_while_the_data_process_hangs() -> None:
    """Method: stop the data process; a call ends at its deadline, and goes through afterwards."""
    async with running(local_file(), call_s_max=0.5) as [node], Caller(node.address) as caller:
        await caller.create()
        one = part(b"data")
        await caller.put([one])
        alive = [p for p in psutil.Process().children() if p.status() != psutil.STATUS_ZOMBIE]
        [child] = [p for p in alive if "kvorum.node.data" in p.cmdline()]
        child.suspend()
        try:
            with pytest.raises(Exception, match="deadline") as caught:
                await caller.lookup([one.key])
            assert getattr(caught.value, "retryable", False)
        finally:
            child.resume()
        assert (await caller.lookup([one.key])).present_blocks == 1
        assert not isinstance(caught.value, UnavailableError)
