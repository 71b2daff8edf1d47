"""The ordered list of conformance cases."""

from __future__ import annotations

from typing import Final

from kvorum.offload.conformance import lifecycle_cases, result_cases
from kvorum.offload.conformance.case import Case, CaseOutcome, Factory, Outcome

CASES: Final = tuple(
    Case(check.__name__, check)
    for check in (
        lifecycle_cases.capabilities_hold,
        result_cases.checksums_of_known_data,
        result_cases.round_trips,
        result_cases.formats_are_public,
        result_cases.malformed_data_is_refused,
        result_cases.damaged_data_does_no_harm,
        result_cases.inputs_stay_as_they_are,
        lifecycle_cases.empty_batches_are_nothing,
        lifecycle_cases.limits_are_enforced,
        lifecycle_cases.misuse_is_refused,
        lifecycle_cases.futures_tell_the_same,
        lifecycle_cases.cancelling_leaves_it_usable,
        lifecycle_cases.threads_do_not_mix,
        lifecycle_cases.overload_is_told,
        lifecycle_cases.the_end_is_final,
    )
)
"""Every `Case` of the suite."""


def run(factory: Factory) -> list[Outcome]:
    """Run every case against a fresh engine and return the results."""
    return [_run(case, factory) for case in CASES]


def _run(case: Case, factory: Factory) -> Outcome:
    try:
        case.run(factory)
    except Exception as error:  # noqa: BLE001  # any error fails the case
        return Outcome(case.name, CaseOutcome.FAILED, f"{type(error).__name__}: {error}")
    return Outcome(case.name, CaseOutcome.PASSED)
