"""Which hits after a delete the workload of host nodes counts as violations."""

import pytest

from kvorum.cli.chaos.timeline import Outage
from kvorum.cli.chaos.workloads.hosts import Deletion

OUTAGES = [Outage(frozenset({"away"}), 100, 130)]


@pytest.mark.parametrize(
    ("deletion", "at_s", "holder", "is_allowed"),
    [
        pytest.param(Deletion(50, 51), 50.5, "connected", True, id="during the delete"),
        pytest.param(Deletion(101, 102), 103, "connected", False, id="connected"),
        pytest.param(Deletion(101, 102), 109, "away", True, id="within the lease"),
        pytest.param(Deletion(101, 104), 111, "away", False, id="after the lease"),
        pytest.param(Deletion(128, 129), 131, "away", False, id="after the return"),
        pytest.param(Deletion(98, 99), 101, "away", False, id="deleted before the outage"),
        pytest.param(Deletion(50, 53), 55, "connected", True, id="the members stopped waiting"),
        pytest.param(Deletion(50, 53), 64, "connected", False, id="a lease after that"),
    ],
)
def test_only_a_lease_allows_a_hit_after_a_delete(deletion, at_s, holder, is_allowed):
    assert deletion.allows_hit(at_s, [holder], OUTAGES) == is_allowed
