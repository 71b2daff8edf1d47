"""For how long a host may still serve, by the leases that a member has granted it."""

import pytest

from kvorum.core.limits import HOST_LEASE_S_DEFAULT, HOST_LEASE_S_MAX
from kvorum.placement.hosts.grants import Grants, Scope

CHAT = Scope("alpha", "chat")
HOUR = {("alpha", "chat"): 3_600.0}


@pytest.fixture
def grants():
    grants = Grants(started_s=0.0)
    grants.initial_leases = {}
    grants.renew("gpu", 1, HOUR, 100.0, is_current=True)
    return grants


@pytest.mark.parametrize(
    ("scope", "left_s"),
    [
        (CHAT, 3_595),
        (Scope("alpha"), 3_595),
        (Scope(), 3_595),
        (Scope("alpha", "code"), 5),
        (Scope("beta"), 5),
    ],
)
def test_only_the_leases_in_scope_count(grants, scope, left_s):
    assert grants.left_s("gpu", scope, 105.0) == left_s


def test_a_longer_lease_stands_until_the_host_has_applied_its_end(grants):
    grants.renew("gpu", 1, {}, 102.0, is_current=False)
    grants.renew("gpu", 1, {}, 104.0, is_current=False)
    assert grants.left_s("gpu", CHAT, 104.0) == 3_600
    grants.renew("gpu", 1, {}, 106.0, is_current=True)
    assert grants.left_s("gpu", CHAT, 106.0) == HOST_LEASE_S_DEFAULT
    assert grants.left_s("gpu", CHAT, 200.0) == 0


def test_a_host_that_has_left_has_no_lease_unless_it_has_started_again(grants):
    grants.end("gpu", 1)
    assert grants.left_s("gpu", CHAT, 101.0) == 0
    assert grants.left_elsewhere_s("gpu", 1, CHAT) == 0
    assert grants.left_elsewhere_s("gpu", 2, CHAT) == HOST_LEASE_S_MAX


def test_an_earlier_run_of_the_member_may_have_renewed_a_lease_until_this_one_started():
    grants = Grants(started_s=50.0)
    assert grants.left_s("gpu", CHAT, 60.0) == HOST_LEASE_S_MAX
    grants.initial_leases = HOUR
    assert grants.left_s("gpu", CHAT, 60.0) == 3_590
    grants.renew("gpu", 1, {}, 70.0, is_current=False)
    assert grants.left_s("gpu", CHAT, 70.0) == 3_600


def test_a_member_that_cannot_be_asked_may_have_renewed_the_lease_just_now(grants):
    assert grants.left_elsewhere_s("gpu", 1, CHAT) == 3_600
    assert grants.left_elsewhere_s("other", 1, CHAT) == HOST_LEASE_S_MAX
