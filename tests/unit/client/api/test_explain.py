"""The cause of a miss, given what the members of the shard report."""

from __future__ import annotations

import pytest

from kvorum.client import MissReason
from kvorum.client.api.explain import ReplicaView, diagnose


def view(reason="NEVER_STORED", *, is_home=True, **facts):
    return ReplicaView("node", "zone", is_home, reason and MissReason[reason], **facts)


@pytest.mark.parametrize(
    ("replicas", "strong", "expected"),
    [
        ([view(), view(), view("NODE_DOWN", is_home=False)], False, ("NEVER_STORED", True)),
        ([view(restarted=True), view("EVICTED")], False, ("EVICTED", True)),
        ([view("EVICTED"), view("INVALIDATED")], False, ("INVALIDATED", True)),
        ([view(restarted=True), view()], False, ("NEVER_STORED", True)),
        ([view(restarted=True), view(is_home=False)], False, ("RESTARTED", False)),
        ([view(restarted=True), view(forgot=True)], False, ("FORGOTTEN", False)),
        ([view("NODE_DOWN"), view()], False, ("NEVER_STORED", False)),
        ([view("TIMEOUT"), view("NODE_DOWN"), view(is_home=False)], False, ("NODE_DOWN", True)),
        ([view(), view(None, is_home=False)], False, ("MISPLACED", True)),
        ([view(restarted=True, generation=1)], True, ("NEVER_STORED", False)),
        ([view(generation=2)], True, ("INVALIDATED", False)),
    ],
)
def test_diagnose_derives_the_miss_cause_from_replica_views(replicas, strong, expected):
    assert diagnose(replicas, strong=strong) == expected
