"""Consistency levels and tiers: accepted values and their wire numbers."""

from __future__ import annotations

import pytest

from kvorum.client import Consistency, NamespacePolicy, Tier
from kvorum.client.config.policy import check_consistency
from kvorum.core.errors import InvalidArgumentError
from kvorum.v1 import common_pb2


def test_strings_are_accepted_for_consistency_and_tier() -> None:
    assert check_consistency("replica") is Consistency.REPLICA
    assert Consistency.REPLICA.number == common_pb2.READ_CONSISTENCY_REPLICA
    assert NamespacePolicy(tier="strong").to_message().tier == common_pb2.TIER_STRONG
    assert NamespacePolicy().to_message().tier == common_pb2.TIER_EVENTUAL
    assert NamespacePolicy(tier="strong").tier is Tier.STRONG


def test_consistency_wire_numbers_are_unique() -> None:
    assert len({one.number for one in Consistency}) == len(Consistency)


@pytest.mark.parametrize("value", ["", "stale", None, 2])
def test_unknown_consistency_or_tier_is_rejected(value: object) -> None:
    with pytest.raises(InvalidArgumentError) as refused:
        check_consistency(value)  # type: ignore[arg-type]
    assert refused.value.field == "consistency"
    with pytest.raises(InvalidArgumentError) as refused:
        NamespacePolicy(tier=value)  # type: ignore[arg-type]
    assert refused.value.field == "policy.tier"
