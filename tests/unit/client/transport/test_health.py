"""`HealthTracker`: other threads may add nodes while one thread iterates over them."""

from __future__ import annotations

import math

import pytest

from kvorum.client import ClientSettings
from kvorum.client.monitoring.stats import ClientStats
from kvorum.client.transport.health import HealthTracker
from kvorum.core import error_fields
from kvorum.core.errors import UnavailableError
from kvorum.core.pacing.circuit_breaker import CircuitBreaker


@pytest.fixture
def health(monkeypatch: pytest.MonkeyPatch) -> HealthTracker:
    """Return a tracker of two nodes that gains a node whenever a breaker is inspected."""
    made = HealthTracker(ClientSettings(), ClientStats())
    made.of("a")
    made.of("b")

    def add_node(_: CircuitBreaker) -> float:
        made.of(f"n-{len(made._nodes)}")
        return math.inf

    monkeypatch.setattr(CircuitBreaker, "probe_at", property(add_node))
    return made


def test_probe_at_tolerates_a_node_added_during_iteration(
    health: HealthTracker,
) -> None:
    assert health.probe_at() == math.inf


def test_probes_due_tolerates_a_node_added_during_iteration(
    health: HealthTracker,
) -> None:
    assert health.probes_due(0.0) == []


def test_pins_that_the_members_fail_do_not_stop_the_hits_of_their_host():
    health = HealthTracker(ClientSettings(), ClientStats())
    for _ in range(100):
        health.record_failure("host", UnavailableError("no member", field=error_fields.PIN), 0.0)
        health.record_failure("member", UnavailableError("refused"), 0.0)
    assert (health.allows("host"), health.allows("member")) == (True, False)
