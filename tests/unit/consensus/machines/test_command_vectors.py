"""The logs of `tests/vectors/machines.json`, on which replicas of every release must agree."""

from __future__ import annotations

import importlib.util
import json
import struct
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.command import Kind
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.machine import ShardMachine
from tests.unit.consensus.machines.proposing import restored

FOLDER = Path(__file__).parents[3] / "vectors"
VECTORS: list[dict[str, Any]] = json.loads((FOLDER / "machines.json").read_text(encoding="utf-8"))
MACHINES: dict[str, type[Machine]] = {one.name: one for one in (ShardMachine, ControlMachine)}


def maker() -> ModuleType:
    spec = importlib.util.spec_from_file_location("make_machines", FOLDER / "make_machines.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    "vector",
    VECTORS,
    ids=[
        "shard",
        "control",
        "retirement",
        "billing",
        "audit",
        "host leases",
        "host logs",
        "level",
        "restored billing",
    ],
)
def test_vector_log_yields_the_recorded_results_and_digest(vector: dict[str, Any]) -> None:
    machine = MACHINES[vector["machine"]]()
    results = {
        entry["name"]: machine.apply(entry["index"], bytes.fromhex(entry["command"])).hex()
        for entry in vector["log"]
    }
    assert results == {entry["name"]: entry["result"] for entry in vector["log"]}
    assert machine.digest().hex() == vector["digest"]
    assert restored(machine).digest().hex() == vector["digest"]


def test_encoders_reproduce_the_vectors() -> None:
    assert json.loads(json.dumps(maker().vectors())) == VECTORS


def test_vectors_cover_every_command_kind() -> None:
    kinds = {bytes.fromhex(entry["command"])[1] for one in VECTORS for entry in one["log"]}
    assert kinds == {int(kind) for kind in Kind}


def test_command_header_matches_the_documented_layout() -> None:
    (entry,) = (one for one in VECTORS[0]["log"] if one["name"] == "commit")
    command = bytes.fromhex(entry["command"])
    assert struct.unpack_from("<BBH16sQQQQI", command) == (
        1, 16, 0, bytes(range(1, 17)), 2, 1, 1_500, 6_000, len(command) - 56,
    )  # fmt: skip
