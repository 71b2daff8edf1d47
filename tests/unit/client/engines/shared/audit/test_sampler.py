"""What audits cost, and when they fail."""

import random

import pytest

from kvorum.client.engines.shared.audit.sampler import AuditMode, AuditPolicy

RIGHT, WRONG = False, True


def audited_hits(policy, result, hits):
    numbers = []
    for number in range(hits):
        if policy.admit(128):
            policy.observe_result(differs=result)
            numbers.append(number)
        policy.observe_hit(32_768)
    return numbers


@pytest.mark.parametrize("result", [RIGHT, WRONG])
def test_audits_never_cost_more_than_a_hundredth(result):
    generator, policy = random.Random(0), AuditPolicy(AuditMode.REPORT)
    restored = computed = 0
    for _ in range(5_000):
        tokens = 128 * generator.choice((1, 2, 8, 64))
        cost = generator.choice((128, tokens))
        if policy.admit_whole(tokens):
            computed += tokens
            tokens = 0
        elif policy.admit(cost, is_marked=True):
            policy.observe_result(differs=result)
            computed += cost
            tokens -= cost
        assert computed <= restored / 100
        policy.observe_hit(tokens)
        restored += tokens
    assert computed > restored / 200


def test_few_long_hits_are_audited_unless_one_differs():
    assert audited_hits(AuditPolicy(AuditMode.STOP), RIGHT, 50) == [16, 32, 48]
    assert audited_hits(AuditPolicy(AuditMode.REPORT), WRONG, 50) == [16, 17, 18, 34]


@pytest.mark.parametrize(("period", "has_failed"), [(4, True), (5, False)])
def test_only_repeated_differences_are_a_failure(period, has_failed):
    policy = AuditPolicy(AuditMode.STOP)
    for number in range(21):
        policy.observe_result(differs=RIGHT if number % period else WRONG)
    assert policy.has_failed == has_failed


def test_whole_audits_reach_long_prompts_among_short_ones_and_stay_rare():
    generator, policy, audited = random.Random(0), AuditPolicy(AuditMode.STOP), []
    for _ in range(20_000):
        tokens = 32_768 if generator.random() < 0.1 else 512
        if policy.admit_whole(tokens):
            audited.append(tokens)
        else:
            policy.observe_hit(tokens - 128 * policy.admit(128))
    assert audited.count(32_768) >= 5
    assert len(audited) < 20_000 / 100


def test_an_audit_waits_a_while_for_a_hit_that_has_not_matched_before():
    policy, numbers = AuditPolicy(AuditMode.STOP), []
    for number in range(60):
        if policy.admit(128, is_new=lambda: number == 20):  # noqa: B023  # called at once
            numbers.append(number)
        policy.observe_hit(32_768)
    assert numbers == [20, 52]


def test_the_doctor_chooses_its_audits():
    policy = AuditPolicy(AuditMode.DOCTOR)
    assert policy.admit(4_096, is_marked=True)
    assert audited_hits(policy, RIGHT, 500) == []
    assert not policy.admit_whole(128)
