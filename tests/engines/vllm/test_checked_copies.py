"""Reports of copies to the host cache that arrive before the output of their step."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from kvorum.client.engines.vllm.provenance.steps import Steps
from kvorum.client.engines.vllm.tier.checked_copies import PendingCopies

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@dataclass
class Report:
    """The fields that vLLM 0.36 has for them."""

    completed_jobs: dict
    failed_jobs: set
    fatal_jobs: set


def test_a_delayed_report_still_says_that_its_copy_has_failed():
    steps, step = Steps(), object()
    steps.plan(step)
    copies = PendingCopies(steps, workers=1)
    copies.plan({7: SimpleNamespace(req_id="request")})
    assert copies.confirm(Report({7: 1}, {7}, {7})).completed_jobs == {}
    steps.accept(step)
    nothing = Report({}, set(), set())
    assert copies.confirm(nothing) == Report({7: 1}, {7}, {7})
    assert copies.confirm(nothing) == nothing
