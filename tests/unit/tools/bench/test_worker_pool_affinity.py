"""CPU affinity: clients run on the first core, servers and their children on the others."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time

import pytest

from kvorum.tools.bench.worker_pool import cpu_ns, separate
from kvorum.tools.processes import family

CHILD = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'input()'])"


def test_server_and_its_children_are_pinned_apart_from_the_client() -> None:
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("there is one core only")
    client = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    server = subprocess.Popen([sys.executable, "-c", CHILD], stdin=subprocess.PIPE)
    try:
        while len(members := list(family(server.pid))) < 2:
            assert server.poll() is None
        assert separate([client.pid], [server.pid])
        first, *others = sorted(os.sched_getaffinity(0))
        assert os.sched_getaffinity(client.pid) == {first}
        assert [os.sched_getaffinity(pid) for pid in members] == [set(others)] * 2
    finally:
        for process in (client, server):
            process.communicate(b"\n")


def test_cpu_ns_grows_with_work() -> None:
    before = cpu_ns([os.getpid()])
    sum(range(300_000))
    assert cpu_ns([os.getpid()]) > before > 0


def test_exited_process_is_ignored() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    assert list(family(ended.pid)) == [ended.pid]
    separate([ended.pid], [ended.pid])


def test_cpu_ns_includes_threads_that_have_ended() -> None:
    spent_ns = []

    def work() -> None:
        sum(range(1_000_000))
        spent_ns.append(time.thread_time_ns())

    before = cpu_ns([os.getpid()])
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert cpu_ns([os.getpid()]) - before >= spent_ns[0]
