"""The steps that precede a host's lease, and the time from which the lease runs."""

from types import SimpleNamespace

import pytest

from kvorum.consensus.machines.control.host_leases import (
    BARRIER_SHARED_S,
    LeaseRequest,
    Lessor,
    Step,
)
from kvorum.consensus.machines.control.host_logs import Enroll, HostLogs, RosterEntry, encode_body
from kvorum.placement.hosts.changes import Poll, Position

HOST = RosterEntry("gpu", 1, has_drives=True)
POLL = Poll(Position(1, 0), has_lapsed=False)
BARRIER_S = 100.0
REQUEST = LeaseRequest(HOST, POLL, revision=3, received_s=BARRIER_S + 0.25)


@pytest.fixture
def replica():
    logs = HostLogs(lambda *_: True)
    logs.record_hosts(None, encode_body(1, [Enroll(HOST)]))
    return SimpleNamespace(revision=3, host_logs=logs)


@pytest.fixture
def lessor():
    lessor = Lessor()
    with lessor.barrier(BARRIER_S):
        pass
    return lessor


def test_a_lease_runs_from_a_shared_barrier_that_began_before_the_poll(lessor, replica):
    assert list(lessor.steps(replica, REQUEST, REQUEST.received_s)) == []
    assert lessor.page(replica, REQUEST).barrier_s == -0.25


@pytest.mark.parametrize(
    ("changed", "age_s"),
    [
        pytest.param({}, BARRIER_SHARED_S, id="old barrier"),
        pytest.param({"poll": POLL._replace(has_lapsed=True)}, 0, id="lapsed lease"),
        pytest.param({"poll": POLL._replace(position=Position(1, 1))}, 0, id="later position"),
        pytest.param({"revision": 4}, 0, id="later revision"),
    ],
)
def test_a_poll_needs_a_new_barrier(lessor, replica, changed, age_s):
    steps = lessor.steps(replica, REQUEST._replace(**changed), BARRIER_S + age_s)
    assert list(steps) == [Step.PASS_BARRIER]


def test_a_failed_barrier_does_not_count(lessor):
    with pytest.raises(TimeoutError), lessor.barrier(BARRIER_S + 1):
        raise TimeoutError
    assert lessor.barrier_s == BARRIER_S


def test_each_run_of_a_host_is_enrolled(lessor, replica):
    request = REQUEST._replace(host=HOST._replace(incarnation=2))
    steps = lessor.steps(replica, request, BARRIER_S)
    assert list(steps) == [Step.ENROLL, Step.PASS_BARRIER]


def test_a_host_is_enrolled_again_if_the_barrier_shows_that_it_was_forgotten(lessor, replica):
    steps = lessor.steps(replica, REQUEST, BARRIER_S + 60)
    assert next(steps) is Step.PASS_BARRIER
    replica.host_logs.roster.clear()
    assert Step.ENROLL in steps


def test_a_revision_that_the_replica_still_lacks_is_from_another_history(lessor, replica):
    assert lessor.page(replica, REQUEST._replace(revision=4)) is None
