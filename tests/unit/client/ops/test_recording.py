"""`BlockRecorder` records stores and fetches with their versions and outcomes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from kvorum.client.history.files import read_histories
from kvorum.client.history.operation import Kind, Operation, Outcome
from kvorum.client.ops.recording import BlockRecorder
from kvorum.client.types.results import Hit, LocatedBlock, StoredBlock, StoreOutcome, StoreResult
from kvorum.core.errors import OutcomeUnknownError, UnavailableError
from tests.unit.client.samples import build

FINGERPRINT = build()
KEYS = [bytes([at]) * 64 for at in range(4)]
DATA = memoryview(b"bytes")


def recorded(path: Path, *, strong: bool, results: list[StoredBlock]) -> list[Operation]:
    recording = BlockRecorder(str(path), FINGERPRINT, 0)
    chain = SimpleNamespace(keys=KEYS)
    meta = cast("Any", SimpleNamespace(strong=strong, chain=lambda *_: chain))
    call = cast(
        "Any",
        SimpleNamespace(
            history_ops={}, overwrite=False, extras=None, tokens=None, first_block=0,
            remaining=lambda: range(len(results)), source=SimpleNamespace(runs=lambda _: [DATA]),
        ),
    )  # fmt: skip
    recording.begin_store(meta, call)
    recording.record_store(call, StoreResult(tuple(results)))
    recording.close()
    found = read_histories([path]).by_key
    return [found[f"{key.hex()}/0"][0] for key in KEYS[: len(results)]]


def results() -> list[StoredBlock]:
    return [
        StoredBlock(0, StoreOutcome.STORED, version=7, group=7),
        StoredBlock(1, StoreOutcome.ALREADY_STORED, version=5, group=5),
        StoredBlock(2, StoreOutcome.REFUSED, UnavailableError("no leader")),
        StoredBlock(3, StoreOutcome.REFUSED, OutcomeUnknownError("no answer")),
    ]


def test_strong_store_is_recorded_with_outcome_and_version(tmp_path: Path) -> None:
    lines = recorded(tmp_path / "h", strong=True, results=results())
    assert [(line.tier, line.outcome, line.version) for line in lines] == [
        ("strong", Outcome.OK, 7),
        ("strong", Outcome.FAIL, 5),
        ("strong", Outcome.FAIL, None),
        ("strong", Outcome.UNKNOWN, None),
    ]


def test_eventual_store_is_recorded_as_unknown_unless_stored(tmp_path: Path) -> None:
    plain = [one._replace(version=0) for one in results()]
    lines = recorded(tmp_path / "h", strong=False, results=plain)
    assert [line.tier for line in lines] == ["eventual"] * 4
    assert [line.outcome for line in lines] == [Outcome.OK] + [Outcome.UNKNOWN] * 3


def test_replica_reads_are_not_recorded(tmp_path: Path) -> None:
    hit = Hit(16, (LocatedBlock(0, KEYS[0], 1, 9, 5, 1, ("n",)),), consistency="linearizable")
    recording = BlockRecorder(str(tmp_path / "h"), FINGERPRINT, 0)
    fetched = cast("Any", SimpleNamespace(blocks=[DATA]))
    for found in (hit, replace(hit, consistency="replica")):
        call = cast("Any", SimpleNamespace(hit=found, layers=None, started_ns=1))
        recording.record_fetch(call, fetched)
    recording.close()
    (line,) = read_histories([tmp_path / "h"]).by_key[f"{KEYS[0].hex()}/0"]
    assert (line.op, line.tier, line.version) == (Kind.GET, "strong", 9)
