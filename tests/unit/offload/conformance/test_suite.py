"""The conformance suite passes what is right, and tells what is wrong apart."""

from __future__ import annotations

import pytest

from kvorum.offload import FallbackEngine, OffloadSettings, SoftwareEngine
from kvorum.offload.conformance import CASES, Case, run
from kvorum.offload.conformance.case import CaseOutcome, Factory
from kvorum.offload.isal import IsalEngine
from tests.unit.offload import engines

GOOD: list[Factory] = [SoftwareEngine, IsalEngine, lambda: FallbackEngine(OffloadSettings())]


@pytest.mark.parametrize("factory", GOOD, ids=["software", "isal", "fallback"])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_conformance(case: Case, factory: Factory) -> None:
    case.run(factory)


def failures(factory: Factory) -> set[str]:
    return {each.case for each in run(factory) if each.ending is CaseOutcome.FAILED}


def test_an_engine_that_lies_fails_where_answers_are_compared() -> None:
    found = failures(engines.Lying)
    assert {"checksums_of_known_data", "round_trips", "threads_do_not_mix"} <= found
    assert "limits_are_enforced" not in found


def test_an_engine_that_takes_everything_for_good_is_found_out() -> None:
    assert "malformed_data_is_refused" in failures(engines.Trusting)


def test_an_engine_without_an_end_is_found_out() -> None:
    class Endless(engines.Stub):
        def close(self) -> None:
            return

    assert failures(Endless) == {"the_end_is_final"}
