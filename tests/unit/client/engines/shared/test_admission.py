"""Which saves are admitted at a measured store rate."""

from kvorum.client.engines.shared.admission import BACKLOG_S_MAX, SaveAdmission


def test_only_the_capacity_limits_saves_before_the_first_measurement():
    admission = SaveAdmission()
    assert admission.admits(40, backlog=60, capacity=100)
    assert not admission.admits(41, backlog=60, capacity=100)


def test_the_backlog_is_limited_to_what_the_measured_rate_stores_in_time():
    admission = SaveAdmission()
    admission.observe(20, 2.0)
    limit = int(10 * BACKLOG_S_MAX)
    assert admission.admits(500, backlog=limit, capacity=1_000)
    assert not admission.admits(1, backlog=limit + 1, capacity=1_000)


def test_one_save_at_a_time_runs_after_failures_until_the_rate_recovers():
    admission = SaveAdmission()
    admission.observe(0, 10.0)
    assert not admission.admits(1, backlog=1, capacity=100)
    assert admission.admits(1_000, backlog=0, capacity=100)
    for _ in range(20):
        admission.observe(10, 0.1)
    assert admission.admits(1, backlog=99, capacity=100)


def test_a_queue_is_cut_at_the_first_prompt_that_is_not_admitted():
    admission = SaveAdmission()
    assert admission.count_admitted([500, 1], capacity=100) == 1
    assert admission.count_admitted([40, 40, 40, 1], capacity=100) == 2
    assert admission.count_admitted([40, 40], capacity=100) == 2
