"""The package works once installed: from each kind of artifact, and at both ends of its versions.

The tests install the project into new virtual environments, which needs a package index.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.release]

ROOT = Path(__file__).parents[1]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PROJECT = PYPROJECT["project"]
THIS_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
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
    "tests/integration/localities/test_codecs.py",
    # These assert the transport, because a broken one falls back to gRPC.
    "tests/integration/client/test_environments.py",
    "tests/integration/node/test_tls.py",
    "tests/integration/test_cold_stores.py::test_store_satisfies_the_cold_store_contract",
)


def run(*command: str | Path) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(command, cwd=ROOT, check=False)


def make_environment(version: str, directory: Path) -> Path:
    """Create an environment with pip and return its interpreter; skip if there is no way to."""
    is_running = version == THIS_PYTHON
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


def user_variables(**changes: str) -> dict[str, str]:
    """Return the environment without what would select the checkout or a data path."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("KVORUM_", "PYTHON", "MAKE", "MFLAGS"))
    }
    return inherited | changes


def make_dist(directory: Path, **changes: str) -> subprocess.CompletedProcess[str]:
    path = f"{ROOT / '.venv/k8s/bin'}{os.pathsep}{os.environ['PATH']}"
    if not any(shutil.which(name, path=path) for name in ("helm", "micromamba", "mamba", "conda")):
        pytest.skip("`make dist` needs helm, or micromamba, mamba or conda to install it")
    command = ["make", "dist", f"DIST={directory}"]
    env = user_variables(**changes)
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("dist")
    done = make_dist(directory)
    assert done.returncode == 0, done.stdout + done.stderr
    return directory


def install_and_check(requirement: str | Path, directory: Path, *, has_compiler: bool) -> None:
    """Install with pip, then store and fetch over TLS with the C module, outside the checkout."""
    python = make_environment(THIS_PYTHON, directory / "env")
    env = user_variables()
    if not has_compiler:
        env |= {"PATH": str(python.parent), "CC": "no-such-compiler"}
    check = shutil.copy(ROOT / "tests/check_install.py", directory)
    install = [python, "-m", "pip", "install", "--quiet", "--no-compile", requirement]
    subprocess.run(install, cwd=directory, env=env, check=True)
    subprocess.run([python, check], cwd=directory, env=env, check=True)
    shutil.rmtree(directory / "env")


def test_make_dist_builds_the_sdist_the_wheel_and_the_chart(dist: Path) -> None:
    chart = ROOT / "deploy/helm/kvorum"
    assert sorted(path.suffix for path in dist.iterdir()) == [".gz", ".tgz", ".whl"]
    with tarfile.open(dist / f"kvorum-{PROJECT['version']}.tar.gz") as sdist:
        assert [name for name in sdist.getnames() if name.endswith(".so")] == []
    with tarfile.open(next(dist.glob("*.tgz"))) as packaged:
        files = {str(path.relative_to(chart.parent)) for path in chart.rglob("*") if path.is_file()}
        assert set(packaged.getnames()) == files


def test_make_dist_fails_if_the_c_module_does_not_build(tmp_path: Path) -> None:
    done = make_dist(tmp_path, CC="false")
    assert done.returncode != 0
    assert "false exited with status 1" in done.stdout + done.stderr
    assert list(tmp_path.glob("*.whl")) == []


def test_the_wheel_uses_native_tls_without_a_compiler(dist: Path, tmp_path: Path) -> None:
    install_and_check(next(dist.glob("*.whl")), tmp_path, has_compiler=False)


def test_an_install_from_git_uses_native_tls(tmp_path: Path) -> None:
    """It installs the last commit, without changes that are not committed."""
    if not (ROOT / ".git").exists():
        pytest.skip("needs a clone")
    install_and_check(f"git+{ROOT.as_uri()}", tmp_path, has_compiler=True)


def test_a_manylinux_wheel_uses_the_openssl_of_its_host(dist: Path, tmp_path: Path) -> None:
    """Repairs this host's wheel with the command that a release runs in its containers."""
    python = make_environment(THIS_PYTHON, tmp_path / "tools")
    run(python, "-m", "pip", "install", "--quiet", "auditwheel", "patchelf").check_returncode()
    template = PYPROJECT["tool"]["cibuildwheel"]["repair-wheel-command"]
    paths = {"dest_dir": tmp_path, "wheel": next(dist.glob("*.whl"))}
    repair = [word.format(**paths) for word in shlex.split(template)]
    subprocess.run(repair, env=user_variables(PATH=str(python.parent)), check=True)
    (wheel,) = tmp_path.glob("*manylinux*.whl")
    with zipfile.ZipFile(wheel) as archive:
        libraries = [name for name in archive.namelist() if ".so" in Path(name).suffixes]
    assert [Path(name).name.partition(".")[0] for name in libraries] == ["_native"]
    install_and_check(wheel, tmp_path, has_compiler=False)
