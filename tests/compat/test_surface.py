"""Names, signatures, flags, settings, metrics and Helm values of every release keep working."""

import functools
from pathlib import Path

import pytest

from tests.compat.surface import SNAPSHOTS, breaking_changes, describe_name, read_snapshot
from tests.integration.support.release import RELEASES

HERE = Path(__file__).parent
API = {release: read_snapshot(HERE / f"v{release}/api.txt") for release in RELEASES}
NEEDS_TORCH = {
    f"kvorum.client.engines.{name}" for name in ("transformers", "calibrate", "identity")
}


@functools.cache
def current_snapshot(file):
    return SNAPSHOTS[file]()


@pytest.mark.parametrize(
    ("release", "module"),
    [
        pytest.param(
            release, module, marks=[pytest.mark.slow, pytest.mark.smoke] * (module in NEEDS_TORCH)
        )
        for release, names in API.items()
        for module in sorted({name.partition(":")[0] for name in names})
    ],
)
def test_python_api(release, module):
    if module in NEEDS_TORCH:
        pytest.importorskip("transformers")
    released = {name: line for name, line in API[release].items() if name.startswith(f"{module}:")}
    changes = breaking_changes(released, {name: describe_name(name) for name in released})
    assert not changes, "\n".join(changes)


@pytest.mark.parametrize(
    ("release", "file"),
    [(r, file) for r in RELEASES for file in SNAPSHOTS if r != "0.1.0" or file == "cli.txt"],
)
def test_snapshot(release, file):
    changes = breaking_changes(read_snapshot(HERE / f"v{release}" / file), current_snapshot(file))
    assert not changes, "\n".join(changes)


def test_breaking_changes_are_detected():
    released = {"f": ["0=a", "!a"], "g": [], "relaxed": ["a=", "!a"]}
    current = {"f": ["0=b", "!b"], "relaxed": ["a=", "b="], "added": []}
    assert breaking_changes(released, current) == ["f lost 0=a", "f requires b", "g was removed"]
