"""Lifetimes stay between the clocks, and grow with everything that speaks for another use."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.engine.eviction.adaptive_ttl import STATES, AccessPattern, TtlBounds, TtlPredictor

HOUR = 3_600_000
BOUNDS = TtlBounds(idle_ms=600_000, absolute_ms=HOUR)


@given(st.integers(0, STATES - 1), st.integers(0, 10**6), st.floats(0, 1))
def test_no_life_outlasts_either_clock(state: int, uses: int, related: float) -> None:
    pattern = AccessPattern(state, uses, related)
    predictor = TtlPredictor()
    assert BOUNDS.idle_ms <= predictor.idle_ms(pattern, BOUNDS) <= HOUR


def test_what_comes_back_is_kept_longer_than_what_does_not() -> None:
    predictor = TtlPredictor()
    for _ in range(100):
        predictor.ended(AccessPattern())
        predictor.used(AccessPattern(state=3), 10_000, BOUNDS)
    assert predictor.idle_ms(AccessPattern(), BOUNDS) < BOUNDS.idle_ms + HOUR // 10
    assert predictor.idle_ms(AccessPattern(state=3), BOUNDS) > HOUR * 9 // 10


def test_frequency_and_used_neighbours_speak_for_a_block() -> None:
    predictor = TtlPredictor()
    plain = predictor.idle_ms(AccessPattern(), BOUNDS)
    assert predictor.idle_ms(AccessPattern(uses=8), BOUNDS) > plain
    assert predictor.idle_ms(AccessPattern(related=0.5), BOUNDS) > plain


def test_a_use_moves_the_chain_by_how_long_the_pause_was() -> None:
    predictor = TtlPredictor()
    pauses = (10_000, 500_000, 900_000)
    assert [predictor.used(AccessPattern(), pause, BOUNDS).state for pause in pauses] == [3, 2, 1]


def test_a_lookup_and_its_read_are_one_use() -> None:
    predictor = TtlPredictor()
    before = predictor.idle_ms(AccessPattern(state=2), BOUNDS)
    assert predictor.used(AccessPattern(state=2, uses=3), 1_000, BOUNDS) == AccessPattern(
        state=2, uses=3
    )
    assert predictor.idle_ms(AccessPattern(state=2), BOUNDS) == before


def test_a_clock_that_does_not_run_ends_nothing() -> None:
    predictor = TtlPredictor()
    assert predictor.idle_ms(AccessPattern(), TtlBounds(0, 0)) == 0
    assert predictor.idle_ms(AccessPattern(), TtlBounds(0, HOUR)) == 0
