"""Names, signatures, settings and flags of release 0.1.0 keep working."""

from pathlib import Path

import pytest

from tests.compat.surface import breaking_changes, describe_commands, describe_name, read_snapshot

RELEASE = Path(__file__).parent / "v0.1.0"
API = read_snapshot(RELEASE / "api.txt")
NEEDS_TORCH = {"kvorum.client.engines.transformers", "kvorum.client.engines.calibrate"}


@pytest.mark.parametrize(
    "module",
    [
        pytest.param(name, marks=[pytest.mark.slow, pytest.mark.smoke] * (name in NEEDS_TORCH))
        for name in sorted({name.partition(":")[0] for name in API})
    ],
)
def test_python_api(module):
    if module in NEEDS_TORCH:
        pytest.importorskip("transformers")
    released = {name: API[name] for name in API if name.startswith(f"{module}:")}
    changes = breaking_changes(released, {name: describe_name(name) for name in released})
    assert not changes, "\n".join(changes)


def test_commands_and_flags():
    assert breaking_changes(read_snapshot(RELEASE / "cli.txt"), describe_commands()) == []


def test_breaking_changes_are_detected():
    released = {"f": ["0=a", "!a"], "g": [], "relaxed": ["a=", "!a"]}
    current = {"f": ["0=b", "!b"], "relaxed": ["a=", "b="], "added": []}
    assert breaking_changes(released, current) == ["f lost 0=a", "f requires b", "g was removed"]
