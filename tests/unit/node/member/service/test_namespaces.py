"""A namespace's new policy must be valid for its existing tier, and for the members' releases."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.node.engine.events.base import Policy
from kvorum.node.member.service.namespaces import NamespaceService, next_policy
from kvorum.v1 import common_pb2, namespace_pb2
from tests.unit.node.member.groups.test_audit import FakeNode

STRONG = Policy(3, tier=common_pb2.TIER_STRONG)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"idle_ttl_ms": 5}, "policy.idle_ttl_ms"),
        ({"replicas": 1, "locality": namespace_pb2.LOCALITY_WRITER}, "policy.locality"),
        ({"host_lease_ms": 9_999}, "policy.host_lease_ms"),
        ({"tier": common_pb2.TIER_EVENTUAL}, "policy.tier"),
    ],
)
def test_policy_that_conflicts_with_the_tier_is_refused(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidArgumentError) as error:
        next_policy(namespace_pb2.NamespacePolicy(**fields), STRONG, 3)
    assert (error.value.field, bool(error.value.limit or error.value.hint)) == (field, True)


def test_policy_change_keeps_the_tier() -> None:
    policy = next_policy(namespace_pb2.NamespacePolicy(replicas=2, ttl_ms=7), STRONG, 3)
    assert policy == Policy(2, ttl_ms=7, tier=common_pb2.TIER_STRONG)


async def test_a_member_of_0_5_0_allows_only_the_default_host_lease(monkeypatch) -> None:
    monkeypatch.setattr("kvorum.node.member.service.namespaces.remaining_s", lambda: 10.0)
    node = FakeNode()
    node.groups = SimpleNamespace(view=SimpleNamespace(host_leases_ms={}))
    service = NamespaceService(node, node.membership, 0, auto_host_lease_s=3_600)

    def selected_ms(wanted_ms):
        message = namespace_pb2.NamespacePolicy(host_lease_ms=wanted_ms)
        return service._host_lease_ms(Policy(2, on_hosts=True), message, None)

    assert await selected_ms(0) == 3_600_000
    node.membership.record_address("k-b-0", "127.0.0.1:1", has_audit=False)
    assert await selected_ms(0) == await selected_ms(10_000) == 0
    with pytest.raises(UnavailableError, match="k-b-0 must be upgraded"):
        await selected_ms(60_000)
