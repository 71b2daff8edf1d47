"""The installed package works at both ends of the versions that pyproject.toml allows.

Each test installs the project into a new virtual environment, which needs a package index, and
runs a selection of tests there.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.release]

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
OLDEST_PYTHON = PROJECT["requires-python"].removeprefix(">=")
NEWEST_PYTHON = "3.15"
EXTRAS = ("etcd", "isal", "object-store", "redis")
TOOLS = (
    *("hypothesis", "psutil", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "trustme"),
    *("flask", "flask-cors", "moto[s3]"),  # a much smaller install than moto[server]
)
SELECTION = (
    "tests/native/test_stream.py",
    "tests/unit/cli/test_main_flags.py",
    "tests/unit/core/codecs/test_exponent_pairs.py",
    "tests/unit/offload/test_software.py",
    "tests/integration/cli/test_files.py::test_get_returns_the_bytes_of_a_stored_file",
    "tests/integration/cli/test_up.py::test_bad_flags_are_refused",
    "tests/integration/client/test_codecs.py",
    # These assert the transport, because a broken one falls back to gRPC.
    "tests/integration/client/test_environments.py",
    "tests/integration/node/test_tls.py",
    "tests/integration/test_cold_stores.py::test_store_satisfies_the_cold_store_contract",
)


def run(*command: str | Path) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(command, cwd=ROOT, check=False)


def make_environment(version: str, directory: Path) -> Path:
    """Create an environment with pip and return its interpreter; skip if there is no way to."""
    is_running = sys.version.startswith(f"{version}.")
    conda_packages = ("--override-channels", "-c", "conda-forge", f"python={version}", "pip")
    for program, *arguments in (
        (sys.executable if is_running else f"python{version}", "-m", "venv"),
        ("uv", "venv", "--seed", "--python", version),
        ("micromamba", "create", "--quiet", "--yes", *conda_packages, "--prefix"),
    ):
        if shutil.which(program) and run(program, *arguments, directory).returncode == 0:
            return directory / "bin" / "python"
        shutil.rmtree(directory, ignore_errors=True)
    pytest.skip(f"no usable python{version} on PATH, and neither uv nor micromamba installed one")


def install_and_test(version: str, directory: Path, *pins: str) -> None:
    python = make_environment(version, directory / "env")
    install = ("pip", "install", "--quiet", "--no-compile", f".[{','.join(EXTRAS)}]")
    run(python, "-m", *install, *TOOLS, *pins).check_returncode()
    run(python, "-m", "pytest", "-q", "-p", "no:cacheprovider", *SELECTION).check_returncode()
    shutil.rmtree(directory / "env")


def test_the_oldest_python_with_every_dependency_at_its_floor(tmp_path: Path) -> None:
    extras = [each for name in EXTRAS for each in PROJECT["optional-dependencies"][name]]
    pins = [each.replace(">=", "==", 1) for each in PROJECT["dependencies"] + extras]
    assert all("==" in pin for pin in pins), "every dependency needs a floor"
    install_and_test(OLDEST_PYTHON, tmp_path, *pins)


def test_the_newest_python_with_the_newest_dependencies(tmp_path: Path) -> None:
    install_and_test(NEWEST_PYTHON, tmp_path)
