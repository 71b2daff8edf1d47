"""Retries: what is sent beyond the first requests stays within its budget, and who has to pay.

The last test has real clients work on nodes of limited speed in virtual time; see `crowd`.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client import ClientSettings
from kvorum.client.ops.planner import RequestBudget
from kvorum.core.errors import (
    DrainingError,
    InternalError,
    KvorumError,
    OverloadedError,
    PermissionDeniedError,
    UnavailableError,
)
from tests.unit.client.crowd import Crowd, Life
from tests.unit.client.virtual import run

SETTINGS = ClientSettings(transport="grpc", lookup_budget_s=0.05, hedge_burst=4, retry_burst=4)
"""Small bursts, because a second is short."""
SPARE = 100
"""Prompts a second and client that two nodes of three can serve."""
OVERLOAD = 300
"""Prompts of which three nodes can hardly serve all, and two cannot."""


@given(
    st.lists(st.booleans(), max_size=400),
    st.sampled_from([0.0, 0.01, 0.05, 0.2]),
    st.integers(0, 5),
)
def test_what_is_spent_is_at_most_the_share_and_the_burst(
    wishes: list[bool], share: float, burst: int
) -> None:
    budget = RequestBudget(share, burst)
    spent = 0
    for first, wants in enumerate(wishes, start=1):
        budget.earn()
        spent += wants and budget.spend()
        assert spent <= share * first + burst + 1e-9


def test_the_budget_comes_back() -> None:
    budget = RequestBudget(0.25, 1)
    assert budget.spend()
    assert not budget.spend()
    for _ in range(4):
        budget.earn()
    assert budget.spend()


@pytest.mark.parametrize(
    ("error", "rich", "poor"),
    [
        (OverloadedError("busy"), True, False),
        (DrainingError("ends"), True, True),
        (UnavailableError("dead"), True, True),
        (InternalError("defect"), True, True),
        (PermissionDeniedError("no"), False, False),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, KvorumError) else "",
)
def test_only_what_adds_to_a_load_is_paid_for(
    error: KvorumError, rich: bool, poor: bool
) -> None:  # parameters of the test
    budget = RequestBudget(0.05, 1)
    assert budget.allows(error) is rich
    budget.spend()
    assert budget.allows(error) is poor


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prompts_s", "life", "found_min"), [(SPARE, Life.STOPPED, 0.95), (OVERLOAD, Life.DEAD, 0.4)]
)
def test_survivors_of_a_zone_get_its_share_and_little_more(
    prompts_s: int, life: Life, found_min: float
) -> None:
    """Half as much more is the lost zone's share. What is refused is not asked for ever again."""

    async def lose_a_zone() -> None:
        crowd = Crowd(seed=1, settings=SETTINGS)
        for client in crowd.clients:
            await client.connect()
        await crowd.load(prompts_s, 0.5)  # spends the bursts
        before = await crowd.load(prompts_s, 1.0)
        crowd.nodes["a"].life = life
        crowd.asked = crowd.found = 0
        after = await crowd.load(prompts_s, 1.0)
        await crowd.close()
        assert after["b"] + after["c"] <= 1.6 * (before["b"] + before["c"])
        assert crowd.found >= found_min * crowd.asked

    run(lose_a_zone())
