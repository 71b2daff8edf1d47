"""From when the workload of host nodes counts a hit of a removed version as a violation."""

import math

import pytest

from kvorum.cli.chaos.timeline import Outage
from kvorum.cli.chaos.workloads.hosts import Deletion, Overwrite

OUTAGES = [
    Outage(frozenset({"away"}), 100, 130),
    Outage(frozenset({"member"}), 132, 140),
    Outage(frozenset({"away"}), 200),
]


@pytest.mark.parametrize(("unconfirmed", "deadline_s"), [({"away"}, 112), ({"other"}, 102)])
def test_only_a_host_that_a_delete_names_has_a_lease(unconfirmed, deadline_s):
    assert Deletion(102, unconfirmed).deadline_s("away", OUTAGES) == deadline_s


@pytest.mark.parametrize(
    ("end_s", "writer", "is_durable", "deadline_s"),
    [
        pytest.param(50, "away", False, 65, id="long before an outage"),
        pytest.param(101, "connected", True, 116, id="only the reader is away"),
        pytest.param(99, "away", True, 155, id="the writer and then the members are away"),
        pytest.param(99, "away", False, math.inf, id="a writer without drives may lose it"),
        pytest.param(150, "away", False, 165, id="after an outage"),
        pytest.param(201, "away", True, math.inf, id="the writer is still away"),
    ],
)
def test_an_overwrite_applies_a_lease_after_it_can_be_logged(end_s, writer, is_durable, deadline_s):
    overwrite = Overwrite(end_s, frozenset({writer, "member"}), is_durable)
    assert overwrite.deadline_s("away", OUTAGES) == deadline_s
