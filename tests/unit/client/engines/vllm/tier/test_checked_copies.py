"""Reports of copies to the host cache that are early, or have non-finite KV."""

from dataclasses import dataclass
from types import SimpleNamespace

from kvorum.client.engines.vllm.provenance.steps import Steps
from kvorum.client.engines.vllm.tier.checked_copies import PendingCopies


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


def test_non_finite_kv_discards_that_copy_and_the_later_ones_of_its_request():
    copies, owners = PendingCopies(Steps(), workers=1), {1: "bad", 2: "bad", 3: "good", 4: "bad"}
    contexts = {job_id: SimpleNamespace(req_id=owner) for job_id, owner in owners.items()}
    copies.plan(contexts)
    assert copies.refuse(2) == "bad"
    kept = []
    for job_id, context in contexts.items():
        copies.confirm(Report({job_id: 1}, set(), set()))
        kept.append(copies.complete_store(lambda *_, success: success, [], context))
    assert kept == [True, False, True, False]
