"""Rounds: subjects alternate, the warm-up round is discarded, and a failed subject is dropped.

Method: fake workers that record their commands, without any process.
"""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.tools.bench.results import MIB, Cell, Load, Op
from kvorum.tools.bench.runner import BenchPlan, measure
from kvorum.tools.bench.worker_pool import Subject, SubjectError

CELL = Cell(size_bytes=MIB, count=1)
COMMANDS: list[tuple[str, str]] = []


class FakeWorker:
    def __init__(self, subject: str, fails_at: str = "") -> None:
        self._subject = subject
        self._fails_at = fails_at
        self._ordered: list[str] = []

    def send(self, do: str, **_: Any) -> None:
        COMMANDS.append((self._subject, do))
        self._ordered += [do] * (2 if do == "load" else 1)  # it responds at its start and end

    def receive(self) -> Any:
        do = self._ordered.pop(0)
        if do == self._fails_at:
            raise SubjectError("broken")
        return {"taken_ns": [1_000, 2_000], "begin_ns": 0, "end_ns": 3_000, "cpu_ns": 1}

    def call(self, do: str, **arguments: Any) -> Any:
        self.send(do, **arguments)
        return self.receive()


def subject(system: str, path: str = "tcp", fails_at: str = "") -> Subject:
    workers: Any = [FakeWorker(system, fails_at) for _ in range(2)]
    return Subject(system, path, (), workers)


@pytest.fixture(autouse=True)
def _clear_commands() -> None:
    COMMANDS.clear()


def never(failed: Subject, error: SubjectError) -> None:
    raise AssertionError(failed, error)


def test_subjects_take_turns_and_the_first_round_does_not_count() -> None:
    plan = BenchPlan(cells=[CELL], lookups=[], rounds=2)
    lines: list[str] = []
    samples = measure([subject("a"), subject("b")], plan, lines.append, never)
    assert [len(taken) for taken in samples.by_key.values()] == [2] * 4
    puts = [source for source, command in COMMANDS if command == "put"]
    assert puts == ["a", "b", "b", "a", "a", "b"]
    assert lines[-1] == "round 2 of 2"


def test_every_round_compares_bytes_with_what_was_put() -> None:
    measure([subject("a")], BenchPlan(cells=[CELL], lookups=[], rounds=1), lambda _: None, never)
    steps = [command for _, command in COMMANDS]
    assert steps == ["open", "put", "locate", "get", "check", "release"] * 2


def test_failed_subject_is_dropped_and_the_others_continue() -> None:
    failed: list[str] = []
    subjects = [subject("a", fails_at="get"), subject("b")]
    samples = measure(
        subjects,
        BenchPlan(cells=[CELL], lookups=[1], rounds=1),
        lambda _: None,
        lambda source, _: failed.append(source.system),
    )
    assert failed == ["a"]
    assert {key.system for key in samples.by_key} == {"b"}


def test_unchecked_cell_measures_only_kvorum_view_gets() -> None:
    plan = BenchPlan(cells=[Cell(size_bytes=MIB, count=1, crc=False)], lookups=[], rounds=1)
    subjects = [subject("kvorum"), subject("kvorum", "shm_view")]
    samples = measure(subjects, plan, lambda _: None, never)
    assert [(key.path, key.op) for key in samples.by_key] == [("shm_view", Op.GET)]


def test_lookups_are_measured_alone_and_beside_a_bulk_load() -> None:
    plan = BenchPlan(cells=[], lookups=[1, 2], rounds=1)
    samples = measure([subject("a")], plan, lambda _: None, never)
    assert [(key.clients, key.load) for key in samples.by_key] == [
        (1, Load.NONE),
        (2, Load.NONE),
        (1, Load.BULK),
    ]


def test_control_load_is_recorded_in_every_row() -> None:
    plan = BenchPlan(cells=[CELL], lookups=[1], rounds=1, load=Load.CONTROL)
    samples = measure([subject("a")], plan, lambda _: None, never)
    assert {key.load for key in samples.by_key} == {Load.CONTROL}
    assert len(samples.by_key) == 3


def test_a_full_arena_is_filled_after_the_other_cells_and_never_released() -> None:
    small = Cell(size_bytes=MIB // 16, count=1)
    plan = BenchPlan(cells=[small, CELL], lookups=[], rounds=2, evicts=True)
    subjects = [subject("kvorum"), subject("baseline"), subject("redis")]
    samples = measure(subjects, plan, lambda _: None, never)
    full = {key: taken for key, taken in samples.by_key.items() if key.op is Op.PUT_FULL}
    assert {(key.system, key.size_bytes, len(taken)) for key, taken in full.items()} == {
        ("kvorum", MIB, 2),
        ("baseline", MIB, 2),
    }
    steps = [command for source, command in COMMANDS if source == "kvorum"]
    last = steps[steps.index("renew") - 1 :]
    assert set(last) == {"put", "renew"}
    assert (last.count("put") - plan.rounds) * CELL.calls * MIB > plan.memory_bytes
