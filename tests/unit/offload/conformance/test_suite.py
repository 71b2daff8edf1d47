"""The conformance suite passes correct engines and identifies faulty ones."""

from __future__ import annotations

import pytest

from kvorum.offload import FallbackEngine, OffloadSettings, SoftwareEngine
from kvorum.offload.conformance import CASES, Case, run
from kvorum.offload.conformance.case import CaseOutcome, Factory
from kvorum.offload.isal import IsalEngine
from tests.unit.offload import engines

GOOD: list[Factory] = [SoftwareEngine, IsalEngine, lambda: FallbackEngine(OffloadSettings())]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("factory", GOOD, ids=["software", "isal", "fallback"])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_built_in_engines_pass_the_conformance_suite(case: Case, factory: Factory) -> None:
    case.run(factory)


def failures(factory: Factory) -> set[str]:
    return {each.case for each in run(factory) if each.ending is CaseOutcome.FAILED}


def test_engine_with_wrong_results_fails_the_comparison_cases() -> None:
    found = failures(engines.WrongResults)
    assert {"checksums_of_known_data", "round_trips", "threads_do_not_mix"} <= found
    assert "limits_are_enforced" not in found


@pytest.mark.slow
@pytest.mark.smoke
def test_engine_that_accepts_malformed_data_fails() -> None:
    assert "malformed_data_is_refused" in failures(engines.AcceptingMalformedData)


@pytest.mark.slow
@pytest.mark.smoke
def test_engine_that_ignores_close_fails() -> None:
    class IgnoresClose(engines.Stub):
        def close(self) -> None:
            return

    assert failures(IgnoresClose) == {"the_end_is_final"}
