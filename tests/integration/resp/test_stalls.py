"""Nodes that are stopped with SIGSTOP: a command may wait or fail, but no reply is wrong."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psutil
import pytest

from tests.integration.resp.support import MIB, Error, Wire, request, resp_cluster, wait_ready
from tests.integration.resp.test_cluster import KEYS, check_all, wait_replicated, write_and_check

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(300)]

STALL_S = 4.5
"""Longer than `down_after_s`."""


@pytest.fixture(scope="module")
def running():
    with resp_cluster(memory_bytes=32 * MIB, drain_s=10.0) as made:
        yield made


@pytest.fixture
def cluster(running):
    wait_ready(running)
    with Wire(running.resp_endpoints[0]) as wire:
        write_and_check(wire, b"old")
    wait_replicated(running)
    return running


@contextmanager
def stalled(cluster, name, which="both"):
    control = psutil.Process(cluster.process(name).pid)
    data = control.children()
    processes = {"control": [control], "data": data, "both": [control, *data]}[which]
    assert processes
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()


def send_probes(wire):
    """Send a read and a conditional write of each key, and leave the replies unread."""
    probes = [request("GET", key) + request("SETNX", key, "wrong") for key in KEYS]
    wire.socket.sendall(b"".join(probes))


def check_probes(wire, value):
    replies = {wire.reply() for _ in range(2 * len(KEYS))}
    assert {reply for reply in replies if not isinstance(reply, Error)} == {value, 0}


@pytest.mark.parametrize("which", ["both", "data"])
def test_a_resumed_node_does_not_answer_for_keys_that_it_never_held(cluster, which):
    with Wire(cluster.resp_endpoints[0]) as wire:
        check_all(wire, b"old")
        with stalled(cluster, "kvorum-a-0", which):
            send_probes(wire)
            time.sleep(STALL_S)
        check_probes(wire, b"old")


@pytest.mark.parametrize("which", ["both", "control"])
def test_a_resumed_holder_has_the_writes_that_its_peers_accepted(cluster, which):
    with Wire(cluster.resp_endpoints[0]) as wire, Wire(cluster.resp_endpoints[1]) as other:
        check_all(wire, b"old")
        check_all(other, b"old")
        with stalled(cluster, "kvorum-a-0", which):
            write_and_check(other, b"also sent to the stalled node")
            write_and_check(other, b"new")
            send_probes(wire)
        check_probes(wire, b"new")
        wait_replicated(cluster)
        check_all(other, b"new")


def test_commands_wait_while_both_holders_are_stalled(cluster):
    with Wire(cluster.resp_endpoints[2]) as wire:
        with stalled(cluster, "kvorum-a-0"), stalled(cluster, "kvorum-b-0"):
            time.sleep(STALL_S)
            send_probes(wire)
            time.sleep(1)
        check_probes(wire, b"old")


def test_a_stall_during_the_other_holders_graceful_restart_hides_no_write(cluster):
    with Wire(cluster.resp_endpoints[1]) as wire, ThreadPoolExecutor(1) as pool:
        with stalled(cluster, "kvorum-a-0"):
            write_and_check(wire, b"new")
            restart = pool.submit(cluster.restart, "kvorum-c-0")
            time.sleep(1)
            send_probes(wire)
            time.sleep(1)
        check_probes(wire, b"new")
        while not restart.done():
            send_probes(wire)
            check_probes(wire, b"new")
        restart.result()
        wait_ready(cluster)
        check_all(wire, b"new")
