"""A baseline's interpreter: how it is named, and which code its workers import."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.tools.bench import results
from kvorum.tools.bench.installation import Installation
from kvorum.tools.errors import UsageError


def test_an_environment_and_its_interpreter_are_the_same_installation(tmp_path, monkeypatch):
    python = tmp_path / "venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.symlink_to(sys.executable)
    monkeypatch.chdir(tmp_path)
    assert Installation.at(Path("venv")).python == Installation.at(python).python == python


def test_a_directory_without_an_interpreter_is_a_usage_error(tmp_path):
    with pytest.raises(UsageError, match="not an executable"):
        Installation.at(tmp_path)


def test_a_worker_has_the_other_client_and_this_benchmark(tmp_path):
    other = tmp_path / "other"
    (other / "kvorum").mkdir(parents=True)
    (other / "kvorum" / "client.py").touch()
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH=$PYTHONPATH:{other} exec {sys.executable} -S "$@"\n')
    python.chmod(0o755)
    script = tmp_path / "script.py"
    script.write_text(
        "import kvorum.client\nfrom kvorum.tools.bench import results\n"
        "print(kvorum.client.__file__, results.__file__)"
    )
    output = subprocess.check_output(Installation.at(python).script(script), text=True, timeout=60)
    assert output.split() == [str(other / "kvorum" / "client.py"), results.__file__]
