"""A leak fails the test that caused it, and no other."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import socket, subprocess, sys, threading
import pytest
from tests import leaks

leaks.THREAD_EXIT_S = 0
kept = []

def child():
    return subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)

@pytest.fixture(scope="module")
def shared():
    with child() as process:
        yield process

def test_socket_in_a_cycle():
    cycle = [socket.socket()]
    cycle.append(cycle)

def test_thread():
    kept.append(threading.Timer(600, print))
    kept[0].start()

def test_shared_fixture(shared):
    kept.pop().cancel()

def test_clean_beside_a_shared_fixture():
    pass

def test_process():
    kept.append(child())

def test_clean():
    kept.pop().communicate(b"\\n")
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_only_the_leaking_tests_fail(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest"]
    output = subprocess.run(
        [*command, tmp_path], cwd=Path(__file__).parents[1], capture_output=True, check=False
    ).stdout.decode()
    failed = re.findall(r"^ERROR \S*::(\w+)", output, re.MULTILINE)
    assert failed == ["test_socket_in_a_cycle", "test_thread", "test_process"], output
