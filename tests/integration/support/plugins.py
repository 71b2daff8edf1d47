"""Makes plug-ins discoverable by their entry points, as an installer would."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest


def install(
    entry_points: Mapping[str, Mapping[str, str]],
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
    source: Path,
) -> None:
    """Register entry points, by group and name, whose modules are in `source`.

    This process and those that it starts see them until the test ends.
    """
    metadata = directory / "plugin-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: plugin\nVersion: 1\n")
    lines = []
    for group, points in entry_points.items():
        lines += [f"[{group}]", *(f"{name} = {value}" for name, value in points.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines) + "\n")
    for path in (directory, source):
        monkeypatch.syspath_prepend(path)
        monkeypatch.setenv("PYTHONPATH", str(path), prepend=os.pathsep)
