"""A stop of `kvorum up --state-dir` takes its time, shows its progress, and reports a loss."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from kvorum.node.ipc.client import CALL_TICKS
from tests.integration.cli.commands import gone
from tests.integration.cli.single_host import FIRST, OTHER, connect, has, pids, up
from tests.integration.support.prompts import store
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_scratch_directory")]

HELD = Path("held")
HOLDING = {"PYTHONPATH": str(Path(__file__).with_name("held_writes"))}


def store_unwritten(running):
    HELD.touch()
    with connect(running) as client:
        store(client, OTHER)


def wait_for_progress(reports):
    log = Path("state/host.log")
    eventually(lambda: log.read_text().count("writing to disk") >= reports, deadline_s=120)


def is_kept():
    with up() as running, connect(running) as client:
        return has(client, OTHER)


def test_a_closed_terminal_and_a_logout_leave_the_drain_more_time_than_a_call_has():
    with up(*FIRST, "--drain", "90s", variables=HOLDING, stderr=subprocess.PIPE) as running:
        store_unwritten(running)
        process = running["process"]
        process.send_signal(signal.SIGHUP)
        assert any(b"host-0 is writing to disk: 4 blocks" in line for line in process.stderr)
        process.stdout.close()
        process.stderr.close()
        process.send_signal(signal.SIGHUP)
        for pid in (process.pid, *pids(running)):
            os.kill(pid, signal.SIGTERM)
        wait_for_progress(CALL_TICKS)
        HELD.unlink()
        assert process.wait() == 0
    assert is_kept()


def test_a_stop_fails_if_its_time_was_too_short():
    with up(*FIRST, "--drain", "1s", variables=HOLDING) as running:
        store_unwritten(running)
        running["process"].terminate()
        assert b"4 blocks are not on disk" in running["process"].stdout.read()
        assert running["process"].wait() == 1


def test_a_stop_fails_if_a_second_interrupt_ends_the_writes():
    with up(*FIRST, variables=HOLDING) as running:
        store_unwritten(running)
        running["process"].send_signal(signal.SIGINT)
        wait_for_progress(1)
        running["process"].send_signal(signal.SIGINT)
        assert b"host-0 was killed" in running["process"].stdout.read()
        assert running["process"].wait() == 1


def test_the_nodes_of_a_killed_command_have_the_same_time():
    with up(*FIRST, variables=HOLDING) as running:
        store_unwritten(running)
        running["process"].kill()
        wait_for_progress(18)  # longer than `watchdog.LAST_S`
        HELD.unlink()
        eventually(lambda: all(map(gone, pids(running))))
    assert is_kept()
