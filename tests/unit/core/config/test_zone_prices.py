"""Prices, and the budget for copies between zones."""

import pytest

from kvorum.core.config.zone_prices import CopyBudget, ZonePrices
from kvorum.core.errors import InvalidArgumentError

# Recomputing 1 GB costs 0.001, so a restored byte earns a hundredth of a byte.
PRICES = ZonePrices(cross_zone_price=0.01, gpu_price=3.6, prefill_bytes_per_s=1e9)


def test_fetching_is_cheaper_only_below_the_recompute_price():
    assert PRICES.recompute_price == pytest.approx(0.001)
    assert not PRICES.is_fetch_cheaper
    assert ZonePrices(cross_zone_price=0.0001).is_fetch_cheaper


def test_policy_round_trip_ignores_later_keys():
    assert ZonePrices.decode(PRICES.encode().replace(b"{", b'{"later": 1, ')) == PRICES


@pytest.mark.parametrize(
    "value", [b"[]", b"{", b'{"gpu_price": NaN}', b'{"gpu_price": "1"}', b'{"copy_share": 2}']
)
def test_invalid_price_policy_is_rejected(value):
    with pytest.raises(InvalidArgumentError):
        ZonePrices.decode(value)


def test_copies_spend_a_share_of_the_saving():
    budget = CopyBudget(1_000)
    assert not budget.allows(1, is_pinned=False)
    budget.earn(10_050, PRICES)
    budget.earn(10_050, PRICES)
    assert [budget.allows(size, is_pinned=False) for size in (100, 101)] == [True, False]
    budget.earn(10**12, PRICES)
    assert [budget.allows(size, is_pinned=False) for size in (1_000, 1_001)] == [True, False]


def test_pins_overdraw_up_to_the_limit():
    budget = CopyBudget(1_000)
    budget.spend(600)
    assert [budget.allows(size, is_pinned=True) for size in (400, 401)] == [True, False]


def test_free_copies_neither_earn_nor_spend():
    budget = CopyBudget(1_000)
    budget.earn(10**9, ZonePrices())
    assert budget.allows(5_000, is_pinned=False)
    budget.spend(5_000)
    budget.earn(10**9, PRICES)
    assert not budget.allows(1, is_pinned=False)
    assert budget.allows(1_000, is_pinned=True)
