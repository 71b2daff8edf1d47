"""Every bound, kind and outcome of the machines is documented as it is."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvorum.client.history import files, linearizability
from kvorum.consensus.machines import Kind, Outcome, change_feed, command, sessions, snapshot
from kvorum.consensus.machines import command as clock
from kvorum.consensus.machines.control import commands, migrations, namespaces, nodes
from kvorum.consensus.machines.control import machine as values
from kvorum.consensus.machines.shard import (
    machine,
    manifests,
    named_values,
    slot_export,
    slot_ownership,
)
from kvorum.placement import moves as steps

CONSISTENCY = (Path(__file__).parents[4] / "docs" / "consistency.md").read_text(encoding="utf-8")
TEXT = (Path(__file__).parents[4] / "docs" / "limits.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| `(\w+)` \| ([\d,]+) \| [^|]+ \|$", re.MULTILINE)
SECTIONS = {
    "What the groups agree on": [
        command, clock, sessions, manifests, machine, named_values, change_feed, namespaces, values,
        commands, nodes, snapshot, migrations, steps, slot_export, machine, slot_ownership,
    ],
    "Histories": [files, files, linearizability],
}  # fmt: skip
FORMAT = {"NUMBER_MAX", "NUMBERS_MAX", "GENERATIONS_MAX"}  # what fits its field


@pytest.mark.parametrize("title", SECTIONS)
def test_bounds_are_those_of_the_code(title: str) -> None:
    section = TEXT.partition(f"## {title}\n")[2].partition("\n## ")[0]
    written = {name: int(value.replace(",", "")) for name, value in ROW.findall(section)}
    modules = SECTIONS[title]
    real = {
        name: value
        for module in modules
        for name, value in vars(module).items()
        if re.search(r"_MAX$", name) and not name.startswith("_") and name not in FORMAT
    }
    assert {name: value for name, value in written.items() if name.endswith("_MAX")} == real
    others = {
        name: value
        for module in modules
        for name, value in vars(module).items()
        if name in written and not name.endswith("_MAX")
    }
    assert others == {name: value for name, value in written.items() if not name.endswith("_MAX")}


def test_kinds_outcomes_and_steps_are_those_of_the_code() -> None:
    rows = re.findall(r"^\| `([A-Z_]+)` \| (\d+) \|", CONSISTENCY, re.MULTILINE)
    assert [(name, int(number)) for name, number in rows] == [
        *((kind.name, kind.value) for kind in Kind),
        *((outcome.name, outcome.value) for outcome in Outcome),
        *((step.name, step.value) for step in steps.MoveStep),
    ]
