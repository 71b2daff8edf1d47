"""Prices: the schedule against a token-by-token sum, and the spellings of amounts."""

import decimal
from decimal import Decimal
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.pricing import PriceList, format_amount, parse_price


@pytest.mark.parametrize(
    ("cached", "free", "cost"),
    [
        (0, 0, "0"),
        (1, 0, "0.5"),
        (1024, 0, "512"),
        (1025, 0, "512.45"),
        (1152, 0, "569.6"),
        (2048, 0, "793.6"),
        (2049, 0, "793.7"),
        (2048, 1024, "281.6"),
        (512, 1024, "0"),
    ],
)
def test_default_schedule_gives_the_expected_costs(cached, free, cost):
    assert str(PriceList(list_price=Decimal(1)).cached_cost(cached, free)) == cost


@given(
    base=st.integers(0, 20),
    step=st.integers(1, 7),
    stepped=st.integers(0, 30),
    cached=st.integers(0, 80),
    free=st.integers(0, 80),
)
def test_the_cost_is_the_sum_over_the_tokens(base, step, stepped, cached, free):
    prices = PriceList(
        Decimal("0.37"), base, Decimal("0.25"), step, Decimal("0.02"), base + stepped
    )
    steps = [-(-min(max(at + 1 - base, 0), stepped) // step) for at in range(free, cached)]
    expected = sum(Fraction("0.37") * (Fraction("0.75") - Fraction("0.02") * one) for one in steps)
    assert Fraction(prices.cached_cost(cached, free)) == expected


def test_the_callers_decimal_context_does_not_round():
    with decimal.localcontext(prec=2):
        prices = PriceList("123456789.000000000000000000000001")
        assert format_amount(prices.cached_cost(2048)) == "97975307750.4000000000000000000007936"


@pytest.mark.parametrize(
    "text",
    [
        "0.0000025",
        "2.5E-6",
        " .0000025/token ",
        "$2.50/1M",
        "2.5/m",
        "2.5/MTok",
        "2.5 per million tokens",
        "2.5 / 1,000,000",
        "€0.0025/1k",
    ],
)
def test_price_is_parsed_in_every_accepted_form(text):
    assert parse_price(text) == Decimal("0.0000025")


@pytest.mark.parametrize(
    "text", ["", "NaN", "inf", "-1", "-0", "2,50", "1/", "1/2", "1e10", "1e-25", "1e99", "1" * 200]
)
def test_invalid_prices_are_refused(text):
    with pytest.raises(InvalidArgumentError):
        parse_price(text)


@pytest.mark.parametrize(
    "fields",
    [
        {"list_price": Decimal("NaN")},
        {"base_discount": "50"},
        {"base_discount": Decimal("-0.1")},
        {"step_discount": "7%"},
        {"step_tokens": 0},
        {"base_tokens": 4096},
        {"base_tokens": 1.5},
    ],
)
def test_invalid_schedules_are_refused(fields):
    with pytest.raises(InvalidArgumentError):
        PriceList(**fields)


def test_negative_counts_are_refused():
    with pytest.raises(InvalidArgumentError):
        PriceList().cached_cost(-1)
