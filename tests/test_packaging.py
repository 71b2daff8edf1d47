"""The package's metadata, the workflows and the changelog agree with each other."""

import re
import tomllib
from pathlib import Path

import yaml

from tests.test_environments import NEWEST_PYTHON, OLDEST_PYTHON

ROOT = Path(__file__).parents[1]
WORKFLOWS = {
    path.stem: yaml.safe_load(path.read_text(encoding="utf-8"))
    for path in ROOT.glob(".github/workflows/*.yml")
}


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
    called = set(WORKFLOWS["nightly"]["jobs"]["test"]["strategy"]["matrix"]["target"])
    for workflow in WORKFLOWS.values():
        for job in workflow["jobs"].values():
            for step in job.get("steps", []):
                for names in re.findall(r"\bmake ([a-z0-9 -]+)", step.get("run", "")):
                    called.update(names.split())
    assert "test" in called
    assert called - targets == set()


def test_ci_runs_the_quick_tests_before_it_installs_anything_else():
    script = (ROOT / ".ci/run").read_text(encoding="utf-8")
    assert re.findall(r"^make .*", script, re.MULTILINE)[0] == "make test"


def test_each_release_in_the_changelog_opens_with_highlights():
    """The release workflow publishes them as the release's notes."""
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    releases = re.split(r"^## (?!Unreleased)", text, flags=re.MULTILINE)[1:]
    assert releases
    for release in releases:
        opening = release.partition("\n### ")[0]
        assert "\n- " in opening, opening
