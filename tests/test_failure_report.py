"""Failing tests and programs print the load, and the logs of their own nodes only."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests import failure_report

pytestmark = pytest.mark.slow

TESTS = """
import pytest
from kvorum.cli import LocalCluster, LocalSettings

pytestmark = pytest.mark.slow

def cluster(**settings):
    return LocalCluster(LocalSettings(zones=1, memory_bytes=16 << 20, **settings))

@pytest.fixture
def broken():
    with cluster():
        raise RuntimeError

@pytest.fixture(scope="module")
def shared():
    with cluster():
        yield
    raise RuntimeError

def test_own():
    with cluster(hosts=1) as running:
        running.add_edge()
        assert False

def test_setup(broken): ...

def test_command(tmp_path):
    (tmp_path / "other.log").write_text("ready early \\n" + "\\n" * 100 + "ready other ")
    assert False

def test_passing(shared): ...

def test_shared(shared):
    assert False

def test_teardown(shared): ...
"""


def test_each_failure_shows_its_nodes(tmp_path):
    (tmp_path / "test_sample.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest"]
    output = subprocess.run(
        [*command, "-n1", tmp_path], cwd=Path(__file__).parents[1], capture_output=True, check=False
    ).stdout.decode()
    parts = re.split(r"(?m)^_+ .*test_(\w+) _+$", output)
    reports = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert {name: re.findall(r"(?m)^ready (\S+) ", text) for name, text in reports.items()} == {
        "own": ["kvorum-a-0", "host-0", "kvorum-edge-0"],
        "setup": ["kvorum-a-0"],
        "command": ["other"],
        "shared": ["kvorum-a-0"],
        "teardown": ["kvorum-a-0"],
    }, output
    assert all("load over" in text for text in reports.values())


@pytest.mark.parametrize(
    ("end", "is_reported"), [(SystemExit(0), False), (SystemExit(1), True), (KeyError(), True)]
)
def test_a_program_reports_only_a_failure(capsys, end, is_reported):
    settings = LocalSettings(zones=1, memory_bytes=16 << 20)
    with pytest.raises(type(end)), failure_report.on_failure(), LocalCluster(settings):
        raise end
    assert ("ready kvorum-a-0 " in capsys.readouterr().err) == is_reported
