"""Installation with and without a compiler, and the switch between the two data paths."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile

import pytest

from kvorum import native
from native.build import HERE, MODULE


def version(**variables):
    command = [
        sys.executable,
        "-c",
        "from kvorum.cli.main import main; main()",
        "version",
        "--json",
    ]
    return json.loads(subprocess.check_output(command, env=os.environ | variables))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("compiler", "data_path"),
    [("cc", "native"), ("no-such-compiler", "python"), ("false", "python")],
)
@pytest.mark.release
def test_a_wheel_builds_and_reports_its_data_path(tmp_path, compiler, data_path):
    if data_path == "native" and not native.ENABLED:
        pytest.skip(native.DESCRIPTION)
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", tmp_path, HERE.parent]
    subprocess.run(build, env=os.environ | {"CC": compiler, "KVORUM_NATIVE": ""}, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")
        assert (MODULE in archive.namelist()) == (data_path == "native")
    assert wheel.name.endswith("-py3-none-any.whl") == (data_path == "python")
    found = version(PYTHONPATH=str(tmp_path / "site"), KVORUM_NATIVE="")
    assert found["data_path"] == data_path
    assert ("OpenSSL" if data_path == "native" else "not built") in found["native"]
    if data_path == "python":
        env = os.environ | {"PYTHONPATH": str(tmp_path / "site"), "KVORUM_NATIVE": "required"}
        command = [sys.executable, "-c", "import kvorum.native"]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        assert "native module is unavailable: not built" in done.stderr


@pytest.mark.slow
@pytest.mark.release
def test_a_required_module_fails_the_build(tmp_path):
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", tmp_path, HERE.parent]
    env = os.environ | {"CC": "false", "KVORUM_NATIVE": "required"}
    done = subprocess.run(build, env=env, capture_output=True, text=True, check=False)
    assert done.returncode
    assert "false exited with status 1" in done.stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_a_variable_selects_python():
    assert version(KVORUM_NATIVE="Off")["data_path"] == "python"


@pytest.mark.slow
@pytest.mark.release
def test_the_python_data_path_passes_the_transport_tests():
    suites = ["tests/unit/node/bulk", "tests/unit/client/transport/bulk", "tests/unit/v1"]
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-m", "not slow", *suites]
    env = os.environ | {"KVORUM_NATIVE": "0"}
    assert subprocess.run(command, env=env, cwd=HERE.parent, check=False).returncode == 0
