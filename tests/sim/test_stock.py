"""The stock library must fail in the simulator; otherwise a clean run would prove nothing."""

import pytest

from tests.sim.engines import Choice, simulate

pytestmark = pytest.mark.slow

STOCK = Choice(is_stock=True)


def test_known_stock_defects_are_found_within_a_few_seeds() -> None:
    """A deposed leader's tail is committed by a snapshot's chunk; an old snapshot goes back."""
    found: set[str] = set()
    for seed in range(40):
        report = simulate(seed, STOCK)
        found |= {violation.kind for violation in report.violations}
        if report.violations:
            assert any("VIOLATION" in line for line in report.trace)
        if found >= {"divergence", "applied-again"}:
            return
    pytest.fail(f"only {found}")


def test_a_seed_replays_its_run() -> None:
    first, second = simulate(3, STOCK), simulate(3, STOCK)
    assert first == second
    assert first.digest != simulate(4, STOCK).digest
