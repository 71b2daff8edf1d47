"""Shared fixtures end after their last user, and the quick tests start only one cluster."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

TESTS = """
import pytest
from kvorum.cli import LocalCluster, LocalSettings

events = []

@pytest.fixture(scope="session")
def server():
    events.append("start")
    yield
    events.append("stop")

@pytest.fixture
def connection(server):
    yield
    events.append("disconnect")

def test_first_user(server):
    pass

def test_between_users():
    assert events == ["start"]

def test_last_user(connection):
    assert events == ["start"]

def test_after_the_last_user():
    assert events == ["start", "disconnect", "stop"]

@pytest.fixture(scope="session")
def shared_nodes():
    with LocalCluster(LocalSettings(zones=1, memory_bytes=16 << 20)):
        yield

def test_second_cluster(shared_nodes):
    test_own_cluster()

def test_own_cluster():
    with pytest.raises(pytest.fail.Exception, match="mark it `slow`"):
        with LocalCluster(LocalSettings(zones=1)):
            pass
"""


def test_the_sample_tests_pass(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest"]
    done = subprocess.run(
        [*command, tmp_path], cwd=Path(__file__).parents[1], capture_output=True, check=False
    )
    assert (done.returncode, b"6 passed" in done.stdout) == (0, True), done.stdout.decode()
