"""The bounds around the groups, and around the map that they agree on, are the documented ones."""

from __future__ import annotations

import re
from pathlib import Path
from types import ModuleType

import pytest

from kvorum.client.cluster import refresher
from kvorum.node.groups import control_client, control_view, host, housekeeping, replica
from kvorum.node.groups import replica as session
from kvorum.node.service import cluster, named_values
from kvorum.node.strong import named_values as naming

SECTIONS = [
    (
        "Around the groups",
        (
            control_client,
            control_view,
            host,
            housekeeping,
            naming,
            replica,
            session,
            control_view,
            named_values,
        ),
        14,
    ),
    ("Watching the cluster map", (cluster, refresher), 3),
]


@pytest.mark.parametrize(("title", "modules", "count"), SECTIONS)
def test_the_document_of_limits_says_what_the_code_says(
    title: str, modules: tuple[ModuleType, ...], count: int
) -> None:
    text = (Path(__file__).parents[4] / "docs/limits.md").read_text(encoding="utf-8")
    section = text.partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    written = {
        name: float(value.replace(",", ""))
        for name, value in re.findall(r"^\| `(\w+)` \| ([\d.,]+) \|", section, re.MULTILINE)
    }
    real: dict[str, float] = {}
    for module in modules:
        real.update({name: getattr(module, name) for name in vars(module) if name in written})
    assert written == real
    assert len(written) == count
