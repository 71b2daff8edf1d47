"""The image's inputs, the check of its base, and `make image` with stand-ins for the builders.

`python -m tests.k8s --scenario host-nodes` builds and runs the image itself.
"""

from __future__ import annotations

import os
import re
import runpy
import shutil
import ssl
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

from tests.k8s.image_build import sources_digest

ROOT = Path(__file__).parents[1]
CHECK_BASE = "deploy/docker/check_base.py"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
OPTIMIZED = "'--enable-optimizations' '--with-lto'"
BUILDER = """#!/bin/sh
[ "$1" = info ] && {{ echo 'no engine' >&2; exit {info_code}; }}
echo "${{0##*/}} $*"
for flag; do
  case $flag in --secret=id=pip-conf,*) /bin/cat "${{flag#*src=}}";; esac
done
exit {build_code}
"""


def test_the_image_is_built_from_every_source_root_and_nothing_else():
    included = re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    packages = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    files = ["LICENSE", "README.md", "pyproject.toml", "requirements.lock"]
    assert included == [*files, *packages, "native/build.py", "native/src", CHECK_BASE]


def test_the_extras_of_the_image_are_pinned_and_have_no_torch():
    (extras,) = re.findall(r"ARG EXTRAS=(.+)", (ROOT / "deploy/docker/Dockerfile").read_text())
    optional = PROJECT["project"]["optional-dependencies"]
    needed = {re.split(r"[^\w-]", one)[0] for name in extras.split(",") for one in optional[name]}
    pinned = re.findall(r"^(\S+)==", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    assert "lightkube" in needed
    assert needed <= set(pinned) - {"torch"}


@pytest.fixture
def check_base(monkeypatch, tmp_path):
    """Return a function that checks a base whose headers and python.o are in `tmp_path`."""
    (tmp_path / "Python.h").touch()

    def check(options, openssl=(3, 5, 0, 1, 0)):
        variables = {"CONFIG_ARGS": options, "INCLUDEPY": tmp_path, "LIBPL": tmp_path}
        with monkeypatch.context() as patch:
            patch.setattr(ssl, "OPENSSL_VERSION_INFO", openssl)
            patch.setattr(sysconfig, "get_config_var", variables.get)
            runpy.run_path(str(ROOT / CHECK_BASE))

    return check


def test_a_base_needs_a_recent_openssl_and_an_optimized_python_with_headers(check_base, tmp_path):
    check_base(OPTIMIZED)
    check_base(OPTIMIZED, openssl=(4, 0, 0, 0, 0))
    with pytest.raises(SystemExit, match=r"expected OpenSSL 3\.5"):
        check_base(OPTIMIZED, openssl=(3, 0, 0, 19, 0))
    with pytest.raises(SystemExit, match="without --with-lto"):
        check_base("'--enable-optimizations'")
    (tmp_path / "Python.h").unlink()
    with pytest.raises(SystemExit, match="install python3-dev"):
        check_base(OPTIMIZED)


def test_debians_python_is_judged_by_the_flags_of_its_compiler(check_base, tmp_path):
    (tmp_path / "python.o").write_bytes(b"\0GNU C11 14.2.0 -O3 -flto -fprofile-use\0")
    check_base("'--enable-shared'")
    (tmp_path / "python.o").write_bytes(b"\0GNU C11 14.2.0 -O3 -flto\0")
    with pytest.raises(SystemExit, match="without --enable-optimizations"):
        check_base("'--enable-shared'")


def add_builder(directory, name, *, info_code=0, build_code=0):
    (directory / name).write_text(BUILDER.format(info_code=info_code, build_code=build_code))
    (directory / name).chmod(0o755)


def make_image(directory, *variables, **environment):
    """Run `make image` with only the programs in `directory`."""
    return subprocess.run(
        [shutil.which("make"), "image", f"PYTHON={sys.executable}", *variables],
        cwd=ROOT,
        env={"PATH": str(directory), "PIP_CONFIG_FILE": os.devnull, **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.smoke
def test_make_image_skips_a_docker_without_an_engine(tmp_path):
    add_builder(tmp_path, "docker", info_code=1)
    add_builder(tmp_path, "buildah")
    done = make_image(tmp_path, "IMAGE=example/kvorum:1", "BASE=other", "ARGS=--no-cache")
    command = done.stdout.splitlines()[0]
    assert command.startswith("buildah build "), done.stderr
    assert command.endswith(f" --tag=example/kvorum:1 --build-arg=BASE=other --no-cache {ROOT}")


def test_make_image_says_why_each_builder_is_unusable(tmp_path):
    add_builder(tmp_path, "docker", info_code=1)
    done = make_image(tmp_path)
    assert done.returncode
    assert "docker: no engine\n  podman: not on PATH\n  buildah: not on PATH" in done.stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_make_image_fails_with_the_chosen_builder(tmp_path):
    add_builder(tmp_path, "docker")
    add_builder(tmp_path, "podman", build_code=1)
    done = make_image(tmp_path, "BUILDER=podman")
    assert done.returncode
    assert done.stdout.startswith("podman build ")
    assert "BASE" not in done.stdout


@pytest.mark.slow
@pytest.mark.smoke
def test_make_image_passes_the_index_of_pip_as_a_secret(tmp_path):
    add_builder(tmp_path, "docker")
    (tmp_path / "pip.conf").write_text(
        "[global]\nindex-url = https://overridden.example\nfind-links = /wheels\n"
        f"extra-index-url = file:///simple https://extra.example\ncert = {tmp_path}/ca.pem\n"
    )
    index = "https://user:password@index.example/simple"
    done = make_image(tmp_path, PIP_CONFIG_FILE=str(tmp_path / "pip.conf"), PIP_INDEX_URL=index)
    command, *lines = done.stdout.splitlines()
    assert "password" not in command
    assert f"--secret=id=pip-ca,src={tmp_path}/ca.pem" in command
    assert lines == [
        "[global]",
        f"index-url = {index}",
        "extra-index-url = https://extra.example",
        "cert = /run/secrets/pip-ca",
    ]


def test_the_scenarios_image_is_rebuilt_when_a_source_changes(tmp_path):
    (tmp_path / ".dockerignore").write_text("*\n!core\n!README.md\n")
    (tmp_path / "core").mkdir()
    (tmp_path / "deploy/docker").mkdir(parents=True)
    for name, is_source in {
        "README.md": True,
        "core/keys.py": True,
        "deploy/docker/Dockerfile": True,
        "core/keys.pyc": False,
        "CHANGELOG.md": False,
    }.items():
        before = sources_digest(tmp_path)
        (tmp_path / name).write_text("changed")
        assert (sources_digest(tmp_path) != before) == is_source, name
