"""The names, flags, settings, metrics and Helm values in the last release's docs keep working."""

from pathlib import Path

import pytest

from tests.compat.surface import SNAPSHOTS, breaking_changes, describe_name, read_snapshot
from tests.integration.support.release import NEWEST

PINNED = Path(__file__).with_name(f"v{NEWEST}")
API = read_snapshot(PINNED / "api.txt")
NEEDS_TORCH = {
    f"kvorum.client.engines.{name}" for name in ("transformers", "calibrate", "identity")
}


def module_of(name):
    return name.partition(":")[0]


@pytest.mark.parametrize(
    "module",
    [
        pytest.param(module, marks=[pytest.mark.slow, pytest.mark.smoke] * (module in NEEDS_TORCH))
        for module in sorted(set(map(module_of, API)))
    ],
)
def test_python_api(module):
    if module in NEEDS_TORCH:
        pytest.importorskip("transformers")
    released = {name: line for name, line in API.items() if module_of(name) == module}
    changes = breaking_changes(released, {name: describe_name(name) for name in released})
    assert not changes, "\n".join(changes)


@pytest.mark.parametrize("file", SNAPSHOTS)
def test_snapshot(file):
    changes = breaking_changes(read_snapshot(PINNED / file), SNAPSHOTS[file]())
    assert not changes, "\n".join(changes)


def test_breaking_changes_are_detected():
    released = {"f": ["0=a", "!a"], "g": [], "relaxed": ["a=", "!a"]}
    current = {"f": ["0=b", "!b"], "relaxed": ["a=", "b="], "added": []}
    assert breaking_changes(released, current) == ["f lost 0=a", "f requires b", "g was removed"]
