"""The package's metadata, the workflows and the changelog agree with each other."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from tests.engines.__main__ import ENGINES
from tests.test_environments import NEWEST_PYTHON, OLDEST_PYTHON

ROOT = Path(__file__).parents[1]
WORKFLOWS = {
    path.stem: yaml.safe_load(path.read_text(encoding="utf-8"))
    for path in ROOT.glob(".github/workflows/*.yml")
}
NIGHTLY_JOBS = WORKFLOWS["nightly"]["jobs"]["test"]["strategy"]["matrix"]["include"]


def test_ci_wheels_and_classifiers_cover_the_same_pythons():
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    oldest = int(OLDEST_PYTHON.removeprefix("3."))
    newest = int(NEWEST_PYTHON.removeprefix("3."))
    minors = range(oldest, newest + 1)
    versions = [f"3.{minor}" for minor in minors]
    classifiers = "\n".join(pyproject["project"]["classifiers"])
    assert re.findall(r"Python :: (3\.\d+)", classifiers) == versions
    assert WORKFLOWS["ci"]["jobs"]["test"]["strategy"]["matrix"]["python"] == versions
    assert pyproject["tool"]["cibuildwheel"]["build"] == [f"cp3{n}-manylinux*" for n in minors]


def test_workflows_call_targets_that_exist():
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    called = {job["target"] for job in NIGHTLY_JOBS}
    for workflow in WORKFLOWS.values():
        for job in workflow["jobs"].values():
            for step in job.get("steps", []):
                for names in re.findall(r"\bmake ([a-z0-9 -]+)", step.get("run", "")):
                    called.update(names.split())
    assert "dist" in called
    assert called - targets == set()


def test_the_nightly_workflow_checks_every_engine():
    engines = [job["engine"] for job in NIGHTLY_JOBS if job["target"] == "test-engines"]
    assert engines == list(ENGINES)


@pytest.fixture
def run_ci(tmp_path):
    """Return the status and the commands of `.ci/run`, whose programs only print their call."""
    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    for program in (tmp_path / "make", tmp_path / ".ci/install-packages"):
        program.write_text('#!/bin/sh\necho "called ${0##*/}" "$@"; test "$1" != "$FAILING"')
        program.chmod(0o755)

    def run(*parts, failing="nothing"):
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILING": failing}
        command = [tmp_path / ".ci/run", *parts]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        return done.returncode, re.findall(r"^called (.*)", done.stdout, re.MULTILINE)

    return run


def test_ci_runs_the_quick_tests_before_it_installs_other_python_packages(run_ci):
    status, commands = run_ci()
    assert (status, commands[:2]) == (0, ["install-packages", "make test"])


def test_ci_stops_at_a_failure_and_refuses_an_unknown_part(run_ci):
    assert run_ci("test", "smoke", failing="test") == (1, ["make test"])
    assert run_ci("test", "smoek") == (2, [])


def test_the_jobs_of_the_workflow_run_each_part_of_ci_once(run_ci):
    jobs = WORKFLOWS["ci"]["jobs"]
    assert jobs["test"]["steps"][-1]["run"] == ".ci/run test"
    assert jobs["parts"]["steps"][-1]["run"].endswith(".ci/run packages ${{ matrix.part }}")
    assert run_ci("packages", "test", *jobs["parts"]["strategy"]["matrix"]["part"]) == run_ci()


def test_each_release_in_the_changelog_opens_with_highlights():
    """The release workflow publishes them as the release's notes."""
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    releases = re.split(r"^## (?!Unreleased)", text, flags=re.MULTILINE)[1:]
    assert releases
    for release in releases:
        opening = release.partition("\n### ")[0]
        assert "\n- " in opening, opening
