"""A namespace's new policy must be valid for its existing tier."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.engine.events.base import Policy
from kvorum.node.member.service.namespaces import next_policy
from kvorum.v1 import common_pb2, namespace_pb2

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
