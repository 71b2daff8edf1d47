"""Conformance suite for offload engines.

For an installed engine:

    python -m kvorum.offload.conformance NAME

Or from pytest, one test per case:

    @pytest.mark.parametrize("case", conformance.CASES, ids=str)
    def test_conformance(case):
        case.run(MyEngine)
"""

from kvorum.offload.conformance.case import Case, ConformanceError, Outcome
from kvorum.offload.conformance.suite import CASES, run

__all__ = ["CASES", "Case", "ConformanceError", "Outcome", "run"]
