"""TtlPredictor: idle TTLs stay within their bounds, and grow with evidence of reuse."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.engine.eviction.adaptive_ttl import STATES, AccessPattern, TtlBounds, TtlPredictor

HOUR = 3_600_000
BOUNDS = TtlBounds(idle_ms=600_000, absolute_ms=HOUR)


@given(st.integers(0, STATES - 1), st.integers(0, 10**6), st.floats(0, 1))
def test_predicted_ttl_lies_between_the_idle_and_absolute_ttls(
    state: int, uses: int, related: float
) -> None:
    pattern = AccessPattern(state, uses, related)
    predictor = TtlPredictor()
    assert BOUNDS.idle_ms <= predictor.idle_ms(pattern, BOUNDS) <= HOUR


def test_reused_state_gets_a_longer_ttl_than_an_unused_one() -> None:
    predictor = TtlPredictor()
    for _ in range(100):
        predictor.ended(AccessPattern())
        predictor.used(AccessPattern(state=3), 10_000, BOUNDS)
    assert predictor.idle_ms(AccessPattern(), BOUNDS) < BOUNDS.idle_ms + HOUR // 10
    assert predictor.idle_ms(AccessPattern(state=3), BOUNDS) > HOUR * 9 // 10


def test_frequency_and_used_neighbours_extend_the_ttl() -> None:
    predictor = TtlPredictor()
    plain = predictor.idle_ms(AccessPattern(), BOUNDS)
    assert predictor.idle_ms(AccessPattern(uses=8), BOUNDS) > plain
    assert predictor.idle_ms(AccessPattern(related=0.5), BOUNDS) > plain


def test_next_state_depends_on_the_time_since_the_last_use() -> None:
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


def test_predicted_ttl_is_zero_without_an_idle_ttl() -> None:
    predictor = TtlPredictor()
    assert predictor.idle_ms(AccessPattern(), TtlBounds(0, 0)) == 0
    assert predictor.idle_ms(AccessPattern(), TtlBounds(0, HOUR)) == 0
