"""The linearizability checker, on valid and invalid histories."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.client.history import Kind, Operation, Outcome, check
from kvorum.client.history.check import NEVER_WRITTEN, UNEXPLAINED
from kvorum.client.history.linearizability import STALE, VERSIONS
from tests.unit.client.history.atomic import made
from tests.unit.client.history.exhaustive import holds
from tests.unit.client.history.lines import history

BAD = {
    "stale read": (STALE, "a 0-1 put A\n a 2-3 put B\n b 4-5 get A"),
    "read of nothing after a write": (STALE, "a 0-1 put A\n b 2-3 get -"),
    "lost write": (STALE, "a 0-1 put A\n b 2-3 get A\n b 4-5 get -"),
    "new value, then the old one": (
        STALE,
        "a 0-1 put A\n b 2-9 put B\n c 3-4 get B\n d 5-6 get A",
    ),
    "two readers disagree on the order": (
        STALE,
        "a 0-9 put A\n b 0-9 put B\n c 10-11 get A\n d 12-13 get B\n c 14-15 get A",
    ),
    "split brain": (
        STALE,
        "a 0-1 put A\n b 2-3 put B\n c 4-5 get A\n d 6-7 get B\n c 8-9 get A",
    ),
    "read from the future": (NEVER_WRITTEN, "b 0-1 get A\n a 2-3 put A"),
    "value out of nowhere": (NEVER_WRITTEN, "a 0-1 put A\n b 2-3 get X"),
    "value of a refused write": (NEVER_WRITTEN, "a 0-1 put A !\n b 2-3 get A"),
    "a late write that was seen, then not": (
        STALE,
        "a 0- put A\n b 1-2 put B\n c 3-4 get A\n c 5-6 get B\n c 7-8 get A",
    ),
    "one version for two values": (VERSIONS, "a 0-1 put A v1\n b 2-3 put B v1"),
    "one version for two values at one time": (VERSIONS, "a 0-9 put A v1\n b 0-9 put B v1"),
    "two versions for one value": (VERSIONS, "a 0-1 put A v1\n b 2-3 get A v2"),
    "versions run backwards": (VERSIONS, "a 0-1 put A v2\n b 2-3 put B v1"),
    "duplicate apply": (
        UNEXPLAINED,
        "a 0-1 put_if_version A @0 v1\n b 2-3 put B v2\n c 4-5 put A v3\n c 6-7 get B v2",
    ),
    "both of two compare-and-sets win": (
        UNEXPLAINED,
        "a 0-1 put A v1\n a 2-9 put_if_version B @1 v2\n b 2-9 put_if_version C @1 v3",
    ),
    "both of two if-absent win": (
        UNEXPLAINED,
        "a 0-9 put_if_absent A v1\n b 0-9 put_if_absent B v2",
    ),
    "if-absent refused where nothing is": (UNEXPLAINED, "a 0-1 put_if_absent A ! v4"),
    "compare-and-set refused for the version that is there": (
        UNEXPLAINED,
        "a 0-1 put A v1\n a 2-3 put_if_version B @1 ! v1",
    ),
    "compare-and-set of what was replaced": (
        UNEXPLAINED,
        "a 0-1 put A v1\n a 2-3 put B v2\n b 4-5 put_if_version C @1 v3",
    ),
    "deleted, then there": (UNEXPLAINED, "a 0-1 put A v1\n a 2-3 delete v2\n b 4-5 get A v1"),
    "there, then never deleted": (UNEXPLAINED, "a 0-1 put A v1\n b 2-3 get -\n c 4-5 delete v2"),
    "deleted by condition twice": (
        UNEXPLAINED,
        "a 0-1 put A v1\n a 2-3 delete_if_version @1 v2\n b 4-5 delete_if_version @1 v3",
    ),
    "an unknown write that took effect twice": (
        UNEXPLAINED,
        "a 0- put_if_version A @0\n b 1-2 get A v1\n b 3-4 put_if_version B @1 v2\nc 5-6 get A v3",
    ),
}
GOOD = {
    "nothing": "",
    "one after the other": "a 0-1 put A v1\n b 2-3 get A v1\n a 4-5 put B v2\n b 6-7 get B v2",
    "reads during a write see either": (
        "a 0-1 put A\n a 2-9 put B\n b 3-4 get A\n c 3-4 get B\n c 5-6 get B"
    ),
    "a timeout that never took effect": "a 0-1 put A\n b 2- put B\n a 3-4 get A\n a 90-91 get A",
    "a timeout that took effect late": (
        "a 0-1 put A\n b 2- put B\n a 3-4 get A\n a 50-51 put C\n a 60-61 get C\n a 90-91 get B"
    ),
    "an unknown outcome that came back": "a 0-1 put A ?\n b 50-51 get A",
    "a read that timed out": "a 0-1 put A\n b 2- get B",
    "a refused write that was not seen": "a 0-1 put A\n b 2-3 put B !\n a 4-5 get A",
    "of two if-absent one wins": "a 0-9 put_if_absent A v1\n b 0-9 put_if_absent B ! v1",
    "a chain of compare-and-sets": (
        "a 0-1 put_if_version A @0 v1\n b 2-3 put_if_version B @1 v5\n"
        "c 2-4 put_if_version C @1 ! v5\n a 5-6 get B v5"
    ),
    "an unknown compare-and-set explains another's refusal": (
        "a 0-1 put A v1\n b 2- put_if_version B @1\n c 3-4 put_if_version C @1 ! v2"
    ),
    "an unknown delete explains an absence": "a 0-1 put A v1\n b 2- delete\n c 9-10 get -",
    "one of two unknown deletes": (
        "a 0-1 put A\n b 2- delete\n b 3- delete\n c 4-5 get -\n a 6-7 put A\n c 8-9 get -"
    ),
    "of two unknown deletes the one that fits": (
        "a 0-1 put A v1\n b 2- delete\n b 3- delete_if_version @1\n c 4-5 get -\n"
        " a 6-7 put B v2\n c 8-9 get -"
    ),
    "the same value from a writer that was lost": (
        "a 0-1 put A v1\n b 2- put A\n c 3-4 get A v1\n d 5-6 put_if_version B @1 v2"
    ),
    "a read that ends as the write begins": "b 0-2 get A\n a 2-3 put A",
    "zones that touch": "a 0-5 put A\n c 15-20 put B\n b 20-25 get A\n d 40-41 get B",
    "the same value again and again": "a 0-1 put A\n a 2-3 put B\n a 4-5 put A\n b 6-7 get A",
    "moments that touch are at the same time": "a 0-5 put A\n b 5-6 get -",
}


def problems(text: str, tier: str = "strong") -> list[str]:
    report = check({"k": history(text, tier)})
    assert not report.gave_up
    return [violation.kind for violation in report.violations]


@pytest.mark.parametrize("name", BAD)
def test_invalid_history_is_reported_with_its_violation_kind(name: str) -> None:
    kind, text = BAD[name]
    assert problems(text) == [kind]
    assert not check({"k": history(text)}).ok


@pytest.mark.parametrize("name", GOOD)
def test_a_good_history_passes(name: str) -> None:
    assert problems(GOOD[name]) == []


@pytest.mark.parametrize("name", [*BAD, *GOOD])
def test_exhaustive_checker_agrees_on_the_examples(name: str) -> None:
    text = BAD[name][1] if name in BAD else GOOD[name]
    informative = [one for one in history(text) if _is_informative(one)]
    assert holds(informative) is (name in GOOD)


def _is_informative(one: Operation) -> bool:
    if one.outcome is Outcome.FAIL:
        return one.version is not None and one.op is not Kind.PUT
    return one.op is not Kind.GET or one.outcome is Outcome.OK


def test_eventual_key_may_be_stale_but_never_returns_an_unwritten_value() -> None:
    assert problems("a 0-1 put A\n a 2-3 put B\n b 4-5 get A\n b 6-7 get -", "eventual") == []
    assert problems("a 0-1 put A\n a 2-3 put B\n b 4-5 get AB", "eventual") == [NEVER_WRITTEN]
    assert problems("b 0-1 get A\n a 2-3 put A", "eventual") == [NEVER_WRITTEN]


def test_violation_lists_the_conflicting_operations() -> None:
    (violation,) = check({"k": history(BAD["stale read"][1])}).violations
    shown = {(one["op"], one["digest"]) for one in violation.as_json()["operations"]}
    assert shown == {("put", "A"), ("put", "B"), ("get", "A")}


def test_undecided_key_fails_the_check() -> None:
    hard = history("a 0-1 put_if_absent A v1\n b 2-3 get A v1")
    report = check({"k": hard}, steps_max=1)
    assert not report.ok
    assert report.gave_up == ["k"]
    assert report.violations == []
    assert not check({}, undecided=["gone"]).ok


# ---------------------------------------------------------------- histories of a real register


SMALL = st.tuples(st.integers(0, 2**32), st.integers(1, 6), st.integers(1, 4), st.booleans())


@pytest.mark.slow
@pytest.mark.smoke
@settings(max_examples=300, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 60), st.integers(1, 6), st.booleans())
def test_history_of_an_atomic_register_always_passes(
    seed: int, count: int, clients: int, plain: bool
) -> None:
    report = check({"k": made(seed, count, clients, plain=plain)})
    assert report.ok, report.as_json()


@pytest.mark.slow
@settings(max_examples=600, deadline=None)
@given(SMALL, st.data())
def test_mutated_history_gets_the_verdict_of_the_exhaustive_checker(
    shape: tuple[int, int, int, bool], data: st.DataObject
) -> None:
    seed, count, clients, plain = shape
    operations = made(seed, count, clients, plain=plain)
    victim = data.draw(st.integers(0, len(operations) - 1))
    operations[victim] = _mutated(operations[victim], operations, data)
    informative = [one for one in operations if _is_informative(one)]
    report = check({"k": operations})
    assert not report.gave_up
    assert report.ok is holds(informative), [str(one) for one in informative]


def _mutated(one: Operation, operations: list[Operation], data: st.DataObject) -> Operation:
    values = [other.digest for other in operations]
    what = data.draw(st.sampled_from(["digest", "version", "times", "if_version", "ended"]))
    if what == "digest" and one.op is Kind.GET:
        digest = data.draw(st.sampled_from([*values, None]))
        return msgspec.structs.replace(one, digest=digest, version=one.version or None)
    if what == "version" and one.version is not None:
        return msgspec.structs.replace(one, version=data.draw(st.integers(1, 9)))
    if what == "if_version" and one.if_version is not None:
        return msgspec.structs.replace(one, if_version=data.draw(st.integers(0, 9)))
    if what == "times" and one.complete_ns is not None:
        begin = data.draw(st.integers(0, 400))
        return msgspec.structs.replace(
            one, invoke_ns=begin, complete_ns=begin + data.draw(st.integers(0, 40))
        )
    if what == "ended" and one.outcome is Outcome.UNKNOWN:
        return msgspec.structs.replace(one, outcome=Outcome.OK, complete_ns=one.invoke_ns + 100)
    return one


@pytest.mark.slow
@pytest.mark.release
def test_a_hundred_thousand_operations_are_checked() -> None:
    keys = {
        f"k{number}": made(number, 1_000, 8, plain=number % 2 == 0, lost=0.02, silent=0.0)
        for number in range(100)
    }
    report = check(keys)
    assert report.ok
    assert (report.keys, report.operations) == (100, 100_000)
