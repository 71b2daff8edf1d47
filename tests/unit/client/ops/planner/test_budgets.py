"""`RequestBudget`: retries stay within the budget, and which errors are charged to it.

The last test runs real clients against nodes of limited speed in virtual time; see `loaded`.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.client import ClientSettings
from kvorum.client.ops.planner.budgets import RequestBudget
from kvorum.core.errors import (
    DrainingError,
    InternalError,
    KvorumError,
    OverloadedError,
    PermissionDeniedError,
    UnavailableError,
)
from tests.unit.client.loaded_cluster import Life, LoadedCluster
from tests.unit.client.virtual import run

SETTINGS = ClientSettings(transport="grpc", lookup_budget_s=0.05, hedge_burst=4, retry_burst=4)
"""Small bursts, because a second is short."""
SPARE = 100
"""Prompts per second and client that two of the three nodes can serve."""
OVERLOAD = 300
"""A rate that three nodes can barely serve and two cannot."""


@given(
    st.lists(st.booleans(), max_size=400),
    st.sampled_from([0.0, 0.01, 0.05, 0.2]),
    st.integers(0, 5),
)
def test_spending_is_bounded_by_share_plus_burst(
    wishes: list[bool], share: float, burst: int
) -> None:
    budget = RequestBudget(share, burst)
    spent = 0
    for first, wants in enumerate(wishes, start=1):
        budget.earn()
        spent += wants and budget.spend()
        assert spent <= share * first + burst + 1e-9


def test_first_requests_refill_the_budget() -> None:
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
def test_only_retries_after_overload_need_budget(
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
def test_zone_loss_adds_little_more_than_its_share_to_surviving_nodes(
    prompts_s: int, life: Life, found_min: float
) -> None:
    """The lost zone's share adds 50 %. Rejected requests are not retried without limit."""

    async def lose_a_zone() -> None:
        loaded = LoadedCluster(seed=1, settings=SETTINGS)
        for client in loaded.clients:
            await client.connect()
        await loaded.load(prompts_s, 0.5)  # spends the bursts
        before = await loaded.load(prompts_s, 1.0)
        loaded.nodes["a"].life = life
        loaded.requested = loaded.found = 0
        after = await loaded.load(prompts_s, 1.0)
        await loaded.close()
        assert after["b"] + after["c"] <= 1.6 * (before["b"] + before["c"])
        assert loaded.found >= found_min * loaded.requested

    run(lose_a_zone())
