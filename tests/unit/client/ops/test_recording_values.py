"""`NamedValueRecorder` records operations on named values with their outcomes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum.client.history.files import Recorder, read_histories, value_digest
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.client.ops.recording import NamedValueRecorder
from kvorum.client.types.results import NamedValue, NamedWrite
from kvorum.core.errors import KvorumError, OutcomeUnknownError, UnavailableError
from kvorum.v1 import named_pb2

PLAIN = named_pb2.NAMED_CONDITION_UNSPECIFIED
IF_ABSENT = named_pb2.NAMED_CONDITION_IF_ABSENT
IF_VERSION = named_pb2.NAMED_CONDITION_IF_VERSION
DIGEST = value_digest([memoryview(b"value")])


def recorded(path: Path, work: Callable[[NamedValueRecorder], object]) -> list[Operation]:
    with Recorder(path, "me") as recorder:
        work(NamedValueRecorder(recorder, "ns"))
    found = read_histories([path]).by_key
    assert set(found) <= {"ns/name"}
    return list(found.get("ns/name", ()))


def put(
    condition: named_pb2.NamedCondition.ValueType,
    result: NamedWrite | BaseException,
    if_version: int = 0,
    *,
    expires: bool = False,
) -> Callable[[NamedValueRecorder], object]:
    def work(recording: NamedValueRecorder) -> None:
        with recording.record_put(
            "name", b"value", condition, if_version, expires=expires
        ) as written:
            if isinstance(result, BaseException):
                raise result
            assert written(result) is result

    return work


@pytest.mark.parametrize(
    ("condition", "if_version", "kind"),
    [
        (PLAIN, 0, Kind.PUT),
        (IF_ABSENT, 0, Kind.PUT_IF_ABSENT),
        (IF_VERSION, 4, Kind.PUT_IF_VERSION),
    ],
)
@pytest.mark.parametrize("applied", [True, False])
def test_write_is_recorded_with_its_condition_and_version(
    tmp_path: Path,
    condition: named_pb2.NamedCondition.ValueType,
    if_version: int,
    kind: Kind,
    applied: bool,
) -> None:
    (one,) = recorded(tmp_path / "h", put(condition, NamedWrite(applied, 7), if_version))
    assert (one.op, one.digest, one.version, one.tier) == (kind, DIGEST, 7, STRONG)
    assert one.if_version == (if_version or None)
    assert one.outcome is (Outcome.OK if applied else Outcome.FAIL)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (UnavailableError("no leader"), Outcome.FAIL),
        (OutcomeUnknownError("no answer"), Outcome.UNKNOWN),
        (KeyboardInterrupt(), Outcome.UNKNOWN),
    ],
)
def test_only_a_definite_error_is_recorded_as_failed(
    tmp_path: Path, error: BaseException, outcome: Outcome
) -> None:
    def work(recording: NamedValueRecorder) -> None:
        with pytest.raises(type(error)):
            put(PLAIN, error)(recording)
        with pytest.raises(type(error)), recording.record_delete("name", 0):
            raise error

    lines = recorded(tmp_path / "h", work)
    assert [line.op for line in lines] == [Kind.PUT, Kind.DELETE]
    assert {(line.outcome, line.complete_ns is None) for line in lines} == {
        (outcome, outcome is Outcome.UNKNOWN)
    }


def test_expiring_value_is_recorded_as_eventual(tmp_path: Path) -> None:
    (one,) = recorded(tmp_path / "h", put(PLAIN, NamedWrite(True, 1), expires=True))
    assert one.tier == EVENTUAL


def test_reads_and_deletions_are_recorded(tmp_path: Path) -> None:
    def work(recording: NamedValueRecorder) -> None:
        begun = recording.now_ns()
        recording.read("name", None, begun)
        recording.read("name", NamedValue("name", b"value", 3), begun)
        with recording.record_delete("name", 3) as written:
            written(NamedWrite(True, 0))
        with recording.record_delete("name", 0) as written:
            written(NamedWrite(False, 0))

    lines = recorded(tmp_path / "h", work)
    assert [(line.op, line.outcome, line.digest, line.version) for line in lines] == [
        (Kind.GET, Outcome.OK, None, None),
        (Kind.GET, Outcome.OK, DIGEST, 3),
        (Kind.DELETE_IF_VERSION, Outcome.OK, None, None),
        (Kind.DELETE, Outcome.FAIL, None, 0),
    ]


def test_calls_pass_through_without_a_recorder() -> None:
    recording = NamedValueRecorder(None, "ns")
    assert recording.now_ns() == 0
    value = NamedValue("name", b"value", 1)
    assert recording.read("name", value, 0) is value
    put(PLAIN, NamedWrite(True, 1))(recording)
    with pytest.raises(KvorumError):
        put(PLAIN, UnavailableError("no leader"))(recording)
