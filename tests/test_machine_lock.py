"""The machine's lock, on a file of the test's own."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests import machine_lock

ROOT = Path(__file__).parents[1]
HOLD = "print(flush=True); input()"
NOT_BENCHMARKS = {
    "cases",
    "consensus_member",
    "plain_grpc",
    "plot",
    "plot_prompts",
    "publish",
    "vllm_fs",
    "worker",
}
"""Plots and tables, and the children of benchmarks."""
TESTS = """
import os, pytest

def test_quick():
    assert os.environ["MACHINE_LOCK"] == "off"

@pytest.mark.slow
def test_long():
    test_quick()
"""


def kill_group(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.delenv(machine_lock.VARIABLE)
    with contextlib.ExitStack() as stack:

        def start_python(code, wait_s=0):
            setup = (
                "import os, subprocess, sys; from tests import machine_lock as lock; "
                f"lock.PATH = {str(tmp_path / 'lock')!r}; lock.WAIT_S_MAX = {wait_s}; "
            )
            process = subprocess.Popen(
                [sys.executable, "-c", f"{setup}setup = {setup!r}; {code}"],
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                process_group=0,
            )
            stack.enter_context(process)
            stack.callback(kill_group, process)
            return process

        yield start_python


def hold(start, code=HOLD):
    holder = start(f"lock.acquire(); {code}")
    assert holder.stdout.readline() == "\n"
    return holder


@pytest.mark.slow
@pytest.mark.smoke
def test_a_second_run_waits_until_the_holder_is_killed_although_an_orphan_remains(start):
    holder = hold(start, f"os.fork(); {HOLD}")
    second = start("lock.acquire()", wait_s=600)
    assert f"pid {holder.pid} " in second.stdout.readline()
    assert second.poll() is None
    holder.kill()
    assert second.wait() == 0


def test_the_wait_has_a_limit_and_the_lock_survives_an_exec(start):
    holder = hold(start, f"os.execl(sys.executable, sys.executable, '-c', {HOLD!r})")
    second = start("lock.acquire()")
    output = second.stdout.read()
    assert output.startswith("timed out")
    assert f"pid {holder.pid} " in output
    assert second.wait() == 1


def test_a_child_neither_waits_nor_releases_the_lock(start):
    hold(start, f"subprocess.check_call([sys.executable, '-c', setup + 'lock.acquire()']); {HOLD}")
    assert start("lock.acquire()").wait() == 1


def test_other_users_can_open_the_file(start, tmp_path):
    assert start("os.umask(0o077); lock.acquire()").wait() == 0
    assert (tmp_path / "lock").stat().st_mode & 0o777 == 0o666


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "is_held", "waits"),
    [
        ([], True, True),
        (["-n1"], True, True),
        (["-n1"], False, False),
        (["-n1", "-m", "not slow"], True, False),
        (["-k", "quick"], True, False),
    ],
)
def test_pytest_waits_only_with_slow_tests(start, tmp_path, flags, is_held, waits):
    (tmp_path / "test_sample.py").write_text(TESTS)
    if is_held:
        hold(start)
    arguments = ["-c", "pyproject.toml", "-p", "tests.conftest", str(tmp_path), *flags]
    run = start(f"import pytest; sys.exit(pytest.main({arguments}))")
    output = run.stdout.read()
    assert (run.wait() != 0, "is held by" in output) == (waits, waits), output


def test_every_suite_and_benchmark_takes_the_lock():
    programs = [path for path in ROOT.glob("bench/**/*.py") if "if __name__" in path.read_text()]
    programs += ROOT.glob("tests/*/__main__.py")
    unlocked = [path for path in programs if "machine_lock.acquire()" not in path.read_text()]
    assert [path for path in unlocked if path.stem not in NOT_BENCHMARKS] == []
